//! Outages in a healthy fleet: nobody is worse off than necessary (R10, E3, E5).

use super::{Fleet, node::Node};
use crate::{
    error::service::{FailureKind, StoreError},
    simulation::model::{
        harness::seconds,
        script::{Fault, Rule},
        scripted_service::ServiceOp,
    },
    util::mutex::lock,
};

/// By then, in milliseconds, an instance that cannot read has given up its shards: after a minute of errors and the
/// time for its deliveries in flight.
const GAVE_UP_AFTER: u64 = 150_000;

/// No record of a healthy instance waits for longer than this, in milliseconds: for the time to live of a lease. This
/// holds for quick workers. Shards are merged page by page, so with slow ones a record waits for the handling of what
/// the shards that moved have not read yet.
const LONGEST_WAIT: u64 = 10_000;

impl Fleet {
    /// Takes the lease table away from all instances for up to a minute. No shard moves, and no record comes again.
    pub(super) fn lose_the_table(&mut self) {
        let (takes, repeats) = self.moves();
        let fault = self.rng.pick(&[Fault::Fail(StoreError::new("scripted")), Fault::Hang]).clone();
        for node in &self.nodes {
            node.table.script.plan(Rule::everything(), fault.clone());
        }
        let time = self.rng.below(60_000);
        self.put_for(time);
        self.nodes.iter_mut().for_each(Node::heal);
        self.put_for(60_000);
        self.until_all_is_done();
        assert_eq!(self.moves(), (takes, repeats), "the table was away for {time} ms");
        assert!(self.is_even(), "{:?}", self.shares());
    }

    /// Cuts one instance off from Kinesis. Its shards move once to the others, whose records never wait for it, and
    /// back when it can read again.
    pub(super) fn cut_one_off(&mut self) {
        // The last instance has room for every shard.
        let sick = self.rng.index(self.nodes.len() - 1);
        let shares = self.shares();
        let moving = shares[sick].0;
        if shares.iter().map(|(share, _)| share).sum::<usize>() == moving {
            // Instances without a shard are invisible, so this one would keep its shards.
            return;
        }
        let owner = self.nodes[sick].owner.clone();
        self.note(&format!("{owner} cannot read any more"));
        lock(&self.oracle).workers_are_quick = true;
        let (takes, _) = self.moves();
        let late = Fault::FailAfter(seconds(30), FailureKind::Unreachable);
        let fault = self.rng.pick(&[Fault::Fail(FailureKind::Denied), late]).clone();
        for op in [ServiceOp::GetRecords, ServiceOp::GetShardIterator, ServiceOp::ListShards] {
            self.nodes[sick].service.script.plan(Rule::on(op).always(), fault.clone());
        }
        let its_own = lock(&self.oracle).held_by(&owner);
        let begun = self.clock.millis();
        self.put_for(GAVE_UP_AFTER);
        let gave_up = self.clock.millis();
        self.put_for(300_000);
        let mut oracle = lock(&self.oracle);
        oracle.workers_are_quick = false;
        let waits = (oracle.longest_wait(begun, &its_own), oracle.longest_wait(gave_up, &[]));
        assert!(waits.0.max(waits.1) <= LONGEST_WAIT, "records waited for {waits:?} ms because of {owner}");
        drop(oracle);
        // Each of its shards moves once, and once more if the others share them unevenly.
        assert!(self.moves().0 - takes <= 2 * moving, "{} takes because of {owner}", self.moves().0 - takes);
        self.nodes[sick].heal();
        self.until_all_is_done();
        self.until("the instance has its share again", |fleet| fleet.is_even());
    }

    /// How often leases were taken, and how often records came again.
    fn moves(&self) -> (usize, usize) {
        let counts = lock(&self.oracle).counts;
        (counts.takes, counts.repeats)
    }

    /// Lets this many milliseconds pass, with a record in each second.
    fn put_for(&mut self, time: u64) {
        for _ in 0..time / 1_000 {
            self.churn.put_one(&mut self.rng);
            self.pass(1_000);
        }
    }
}

//! The end of a fleet: everything is read, the shares are even, nothing moves, all instances close.

use std::collections::BTreeSet;

use super::{Fleet, Leaving, STEP, STUCK_AFTER, node::Node};
use crate::{simulation::random::oracle::Counts, types::close_report::CloseReport, util::mutex::lock};

/// The timeout of a call on Kinesis, in milliseconds.
const LONGEST_CALL: u64 = 30_000;

/// How long it can take to leave an iterator that leads nowhere, in milliseconds (R8): after the empty pages of a gap
/// it gets a second minute, on a clock that may be a tenth slower.
const DEAD_END: u64 = 145_000;

impl Fleet {
    /// Ends all faults; workers stop giving records back. Returns how long it takes until all work is done.
    pub(super) fn recover(&mut self) -> u64 {
        self.note("the faults are over");
        self.churn.heal();
        self.rows.spoilt().mend_all();
        self.lag = self.lag.min(50);
        lock(&self.oracle).end_faults();
        self.nodes.iter_mut().for_each(Node::heal);
        self.leaving.iter_mut().for_each(|(node, _)| node.heal());
        let refusing = std::mem::take(&mut self.refusing);
        self.restart(&refusing, "it refuses aggregates");
        self.until_all_is_done()
    }

    /// Lets time pass until every record is settled and covered. Returns how long that takes. It may take as long as
    /// the records need, while the work that is left changes.
    pub(super) fn until_all_is_done(&mut self) -> u64 {
        let begun = self.clock.millis();
        let (mut missing, mut since) = (Vec::new(), begun);
        loop {
            let left = lock(&self.oracle).missing();
            if left.is_empty() {
                break;
            }
            if left != missing {
                (missing, since) = (left, self.clock.millis());
            }
            assert!(self.clock.millis() < since + STUCK_AFTER.max(DEAD_END), "stuck: {missing:?}");
            self.restart_stalled();
            self.make_room();
            self.pass(500);
        }
        self.clock.millis() - begun
    }

    /// Kills the instances that have ignored an error, as an operator would restart them (L12).
    fn restart_stalled(&mut self) {
        let stalled = std::mem::take(&mut lock(&self.oracle).stalled_owners);
        self.restart(&stalled, "it has stalled");
    }

    /// Replaces the instances that have ended at a refused aggregate, as a supervisor would.
    pub(super) fn restart_refused(&mut self) {
        let ended = std::mem::take(&mut lock(&self.oracle).refused_owners);
        self.restart(&ended, "it has refused an aggregate");
    }

    fn restart(&mut self, owners: &BTreeSet<String>, reason: &str) {
        let killed: Vec<Node> = self.nodes.extract_if(.., |node| owners.contains(&node.owner)).collect();
        for node in killed {
            self.note(&format!("{} is replaced, because {reason}", node.owner));
            self.gone.insert(node.owner.clone());
            drop(node);
            self.join();
        }
    }

    /// How many shards each instance reads, and how many it may read.
    pub(super) fn shares(&self) -> Vec<(usize, usize)> {
        let oracle = lock(&self.oracle);
        let shares = oracle.shares();
        let share = |node: &Node| (shares.get(node.owner.as_str()).copied().unwrap_or_default(), node.most);
        self.nodes.iter().map(share).collect()
    }

    /// Whether the shares of all instances with room differ by at most one, and no move is pending.
    pub(super) fn is_even(&self) -> bool {
        let shares = self.shares();
        let oracle = lock(&self.oracle);
        let open = oracle.open_shards().len();
        let richest = shares.iter().map(|(share, _)| *share).max().unwrap_or_default();
        shares.iter().map(|(share, _)| share).sum::<usize>() == open
            && self.nodes.iter().zip(&shares).all(|(node, (share, _))| node.holds() == *share)
            && shares.iter().all(|(share, most)| share >= most || richest <= share + 1)
            && oracle.requests().is_empty()
    }

    /// How long it takes until the shares are even. They must stay so for longer than other instances may take to see
    /// the lease of a stopped instance expire. A call from the time of the faults may still time out, and its reader
    /// then gives up. So that time counts only once all such calls are over.
    pub(super) fn settle(&mut self) -> u64 {
        let (begun, expiry) = (self.clock.millis(), self.consumers.longest_ttl() + 5_000);
        let (calls_end, mut even_since) = (begun + LONGEST_CALL, None);
        while even_since.is_none_or(|since| self.clock.millis() < calls_end.max(since) + expiry) {
            assert!(self.clock.millis() < begun + STUCK_AFTER, "not even: {:?}", self.shares());
            self.make_room();
            self.pass(500);
            even_since = if self.is_even() { even_since.or(Some(self.clock.millis())) } else { None };
        }
        even_since.unwrap_or_default() - begun
    }

    /// Lets this much time pass and checks that no shard moves.
    pub(super) fn rest(&mut self, time: u64) {
        let moves = |fleet: &Self| Counts { swept: 0, writes: 0, ..lock(&fleet.oracle).counts };
        let before = moves(self);
        self.longest = 1_000;
        self.pass(time);
        self.longest = STEP;
        assert_eq!(moves(self), before);
        assert!(self.is_even(), "{:?}", self.shares());
    }

    /// Adds one more instance while records arrive. Exactly as many shards move to it as make the shares even, and none
    /// of their records is delivered twice.
    pub(super) fn add_newcomer(&mut self) -> u64 {
        let mut shares: Vec<usize> = self.shares().into_iter().map(|(share, _)| share).collect();
        let mut moves = 0;
        while let Some(richest) = shares.iter_mut().max().filter(|richest| **richest >= moves + 2) {
            (*richest, moves) = (*richest - 1, moves + 1);
        }
        let before = lock(&self.oracle).counts;
        self.join_unbounded();
        let (begun, mut even_at) = (self.clock.millis(), None);
        for _ in 0..10 {
            self.churn.put(&mut self.rng);
            self.pass(500);
            even_at = even_at.or_else(|| self.is_even().then(|| self.clock.millis()));
        }
        self.until("the newcomer has its share", |fleet| {
            even_at = even_at.or_else(|| fleet.is_even().then(|| fleet.clock.millis()));
            even_at.is_some()
        });
        self.until_all_is_done();
        let took = even_at.unwrap_or_default() - begun;
        let after = lock(&self.oracle).counts;
        let expected = Counts {
            takes: before.takes + moves,
            hand_overs: before.hand_overs + moves,
            asks: before.asks + moves,
            ..before
        };
        let unlike =
            |counts: Counts| Counts { records: 0, deliveries: 0, passed_over: 0, writes: 0, swept: 0, ..counts };
        assert_eq!(unlike(after), unlike(expected), "{:?}", self.shares());
        took
    }

    /// Closes all instances in good order and checks that every lease is free.
    pub(super) fn close(&mut self) {
        let now = self.clock.millis();
        self.until("those who leave are gone", |fleet| fleet.leaving.is_empty());
        self.until("everybody has subscribed", |fleet| fleet.nodes.iter().all(Node::has_subscribed));
        self.reports.clear();
        for node in std::mem::take(&mut self.nodes) {
            let closing = node.close().expect("it has subscribed");
            self.leaving.push((node, Leaving::Closes(closing, now + STUCK_AFTER)));
        }
        self.until("everybody closes", |fleet| fleet.leaving.is_empty());
        let nothing_left = |report: &CloseReport| report.is_clean() && report.given_back.is_empty();
        assert!(self.reports.iter().all(nothing_left), "{:?}", self.reports);
        let oracle = lock(&self.oracle);
        assert!(oracle.owned().is_empty(), "{:?}", oracle.owned());
    }
}

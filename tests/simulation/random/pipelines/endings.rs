//! The end of a run: the faults are over, everything arrives, and a restart repeats nothing that it must not.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
};

use futures::FutureExt;

use super::{
    fleet::Fleet,
    item::STREAMS,
    node::Node,
    obstruction, ordeal,
    plan::{Leases, Obstruction, Setting, Sink},
    world::World,
};
use crate::{LeaseStore, simulation::model::harness::millis, util::mutex::lock};

/// Without faults, nothing makes no progress for longer than this, in milliseconds: a lease expires, a call times out,
/// a reader that gave up is replaced, and a dead letter is retried.
const STUCK_AFTER: u64 = 150_000;

/// How long health tolerates a record that has never failed, before a sink without positions.
const UNSETTLED: u64 = 300_000;

/// How long an operator watches a stall before repairing the program.
const REPAIR_AFTER: u64 = 30_000;

/// The longest `checkpoint_interval` that is drawn, and a read of the leases.
const CHECKPOINTS_WITHIN: u64 = 26_000;

/// More than the checkpoints and the writes of any run.
const MOST_STEPS: usize = 10_000_000;

impl Fleet {
    pub(super) fn finish(&mut self) {
        self.note("the faults are over");
        self.world.faults_are_over.store(true, Ordering::Relaxed);
        self.world.outages.end();
        self.nodes.iter_mut().chain(self.leaving.iter_mut().map(|(node, _)| node)).for_each(Node::heal);
        if self.world.plan.source.needs_dead_letters() || self.world.plan.has(Setting::RefuseAggregates) {
            self.note("the settings are corrected");
            self.close();
        }
        self.until_all_has_arrived();
        if self.world.plan.has(Setting::Bounded) {
            self.until_complete();
        } else {
            if let Some(obstruction) = self.world.plan.obstruction {
                // An obstruction comes with steady traffic, with which a limited service could not keep up.
                *lock(&self.world.limiter) = None;
                self.until_healthy();
                if matches!(obstruction, Obstruction::Holds { .. }) && !self.world.plan.resumes() {
                    // No alarm is allowed then. An earlier owner reports its last failure until the checkpoint moves.
                    self.pass(CHECKPOINTS_WITHIN);
                    self.until_healthy();
                }
                obstruction::play(self, obstruction);
                self.until_all_has_arrived();
                self.until_healthy();
            }
            ordeal::play(self);
            // A position that lies before the last rows shows only at the next start.
            self.close();
            self.trickle();
            self.until_all_has_arrived();
        }
        self.close();
    }

    /// Lets time pass until each bounded read is complete. A relay that needs more than 4 s for a record ends the read
    /// early (B6), and can take many starts to repeat what it could not acknowledge. Its checkpoints must advance.
    /// After an early end it still sends its backlog (P6), so each item counts as progress once for each checkpoint.
    fn until_complete(&mut self) {
        let is_relay = matches!(self.world.plan.sink, Sink::Relay(_));
        let leases = Arc::clone(&self.leases);
        let mut checkpoints = BTreeSet::new();
        let mut writes = BTreeSet::new();
        self.until_none_is_left(|world| {
            let left = world.streams.len() - lock(&world.complete).len();
            if left == 0 || !is_relay {
                return (left, "streams whose bounded read is not complete".to_owned());
            }
            for row in STREAMS.iter().flat_map(|stream| leases.leases("test", stream).now_or_never().unwrap().unwrap())
            {
                checkpoints.insert((row.key, row.checkpoint.map(|checkpoint| checkpoint.to_string())));
            }
            writes.extend(world.oracle().last_arrived().map(|item| (checkpoints.len(), item)));
            let steps = checkpoints.len() + writes.len();
            (MOST_STEPS - steps, "checkpoints and writes at most, of an incomplete bounded read".to_owned())
        });
    }

    /// Lets time pass until the condition holds.
    fn until(&mut self, failure: &str, mut is_so: impl FnMut(&mut Self) -> bool) {
        let begun = self.world.clock.millis();
        while !is_so(self) {
            assert!(self.world.clock.millis() < begun + STUCK_AFTER, "stuck: {failure}; {}", self.describe());
            self.pass(1_000);
        }
    }

    /// Lets time pass until the sinks hold all that was put so far. That may take as long as items keep arriving.
    pub(super) fn until_all_has_arrived(&mut self) {
        self.pass(1);
        let before = self.world.clock.millis();
        self.until_none_is_left(|world| {
            let missing = world.missing(before);
            // A slow sink may need minutes for the history, which is not owed but comes first.
            let history = if missing.is_empty() { 0 } else { world.oracle().unwritten_history() };
            // So does the backlog that has piled up while a chunk was filled.
            let is_repaired = world.is_repaired.load(Ordering::Relaxed) && !missing.is_empty();
            let left = if is_repaired { world.missing(u64::MAX).len() } else { missing.len() };
            (left + history, format!("items, of which {history} are history; first {:?}", missing.first()))
        });
    }

    /// Lets time pass while a number of things falls to 0. A chunk that cannot fill may stop that, once it is reported.
    fn until_none_is_left(&mut self, mut count: impl FnMut(&World) -> (usize, String)) {
        let (mut least, mut since) = (usize::MAX, self.world.clock.millis());
        let (begun, mut letters) = (since, 0);
        loop {
            let ((left, what), now) = (count(&self.world), self.world.clock.millis());
            if left == 0 {
                return;
            }
            if left < least {
                (least, since) = (left, now);
            }
            // Without leases, a start gives up again what lies behind the last position of a custom sink (Z1).
            let given_up = self.world.oracle().given_up_since(begun);
            if given_up > letters && self.world.plan.starts.leases != Leases::Kept {
                (letters, since) = (given_up, now);
            }
            let (has_chunks, resumes) = (self.world.needs_traffic(), self.world.plan.resumes());
            let limit = STUCK_AFTER + if has_chunks && !resumes { UNSETTLED } else { 0 };
            assert!(now < since + limit, "missing: {left} {what}; {}", self.describe());
            if has_chunks && now >= since + REPAIR_AFTER && self.reports_a_stall() {
                self.note("the program is repaired");
                self.world.is_repaired.store(true, Ordering::Relaxed);
                self.close();
                (least, since) = (usize::MAX, self.world.clock.millis());
            }
            self.keep_one_running();
            if has_chunks {
                self.trickle();
            }
            self.pass(1_000);
        }
    }

    /// A job fails instead, if its chunk goes out only at its end, and has a record that needs more attempts (B6).
    fn reports_a_stall(&self) -> bool {
        let is_logged = |text| !self.logs.with(text).is_empty();
        self.world.has_incomplete_job.load(Ordering::Relaxed)
            || !self.is_healthy()
                && (is_logged("the shard is stalled") || is_logged("a record is not settled for long"))
    }

    /// Whether a record is unsettled that was delivered by this time. The sinks may have all its items already.
    fn has_unsettled_from(&self, time: u64) -> bool {
        // The clocks of the processes are up to 5 % slow.
        let age = millis((self.world.clock.millis() - time) * 9 / 10);
        let shards = self.stats().into_iter().flat_map(|stats| stats.shards);
        shards.filter_map(|shard| shard.oldest).any(|(_, oldest)| oldest >= age)
    }

    /// Waits for the last retries, and checks that no alarm outlasts its cause. A chunk may rightly keep one on.
    fn until_healthy(&mut self) {
        // Earlier traffic may have left a backlog, for which a slow relay needs more than the limit below.
        if !self.world.needs_traffic() {
            self.until_all_has_arrived();
        }
        let begun = self.world.clock.millis();
        self.until("health does not become ok", |fleet| {
            fleet.keep_one_running();
            // A slow sink would never catch up with steady traffic.
            if fleet.world.needs_traffic() || fleet.world.missing(u64::MAX).is_empty() {
                fleet.trickle();
            }
            let has_caught_up = !fleet.has_unsettled_from(begun) && fleet.world.missing(begun).is_empty();
            fleet.world.needs_traffic() || fleet.is_healthy() && has_caught_up
        });
    }

    pub(super) fn close(&mut self) {
        self.note("all close");
        for node in std::mem::take(&mut self.nodes) {
            node.close();
            self.leaving.push((node, None));
        }
        self.until("a pipeline does not end at a close", |fleet| fleet.leaving.is_empty());
    }

    /// Tells items that are lost from those that are stuck.
    pub(super) fn describe(&self) -> String {
        let stats = self.stats();
        let in_flight: usize = stats.iter().flat_map(|stats| &stats.shards).map(|shard| shard.in_flight).sum();
        let health: Vec<_> = stats.iter().map(|stats| stats.health().to_string()).collect();
        format!("{in_flight} records in flight, health {health:?}")
    }
}

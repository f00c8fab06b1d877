//! The end of a run: the faults are over, everything arrives, and a restart repeats nothing that it must not.

use std::sync::atomic::Ordering;

use super::{fleet::Fleet, node::Node, plan::Setting};
use crate::{HealthLimits, SubscriptionStats, simulation::model::harness::seconds, util::mutex::lock};

/// Without faults, nothing makes no progress for longer than this, in milliseconds: a lease expires, a call times out,
/// a reader that gave up is replaced, and a dead letter is retried.
const STUCK_AFTER: u64 = 150_000;

impl Fleet {
    pub(super) fn finish(&mut self) {
        self.note("the faults are over");
        self.world.faults_are_over.store(true, Ordering::Relaxed);
        self.world.down_until.fetch_min(self.world.clock.millis(), Ordering::Relaxed);
        self.nodes.iter_mut().chain(self.leaving.iter_mut().map(|(node, _)| node)).for_each(Node::heal);
        self.until_all_has_arrived();
        if self.world.plan.has(Setting::Bounded) {
            self.until("the bounded read is never complete", |fleet| {
                fleet.keep_one_running();
                lock(&fleet.world.complete).len() == fleet.world.streams.len()
            });
        } else {
            // Without a limit on attempts and age, nothing moves while the sink is full.
            let source = &self.world.plan.source;
            if source.max_attempts.is_none() && source.too_old.is_none() && self.rng.one_in(6) {
                self.stall();
            }
            // A position that lies before the last rows shows only at the next start.
            self.close();
            self.trickle();
            self.until_all_has_arrived();
        }
        self.close();
    }

    fn keep_one_running(&mut self) {
        if self.nodes.is_empty() {
            self.join();
        }
    }

    /// Lets time pass until the condition holds.
    fn until(&mut self, failure: &str, mut is_so: impl FnMut(&mut Self) -> bool) {
        let begun = self.world.clock.millis();
        while !is_so(self) {
            assert!(self.world.clock.millis() < begun + STUCK_AFTER, "stuck: {failure}");
            self.pass(1_000);
        }
    }

    /// Lets time pass until the sinks hold all that was put so far. That may take as long as items keep arriving.
    fn until_all_has_arrived(&mut self) {
        self.pass(1);
        let before = self.world.clock.millis();
        let (mut left, mut since) = (usize::MAX, before);
        loop {
            let (missing, now) = (self.world.missing(before), self.world.clock.millis());
            let Some(first) = missing.first() else { return };
            if missing.len() < left {
                (left, since) = (missing.len(), now);
            }
            assert!(now < since + STUCK_AFTER, "missing: {left} items, first {first:?}; {}", self.describe());
            self.keep_one_running();
            if self.world.plan.needs_traffic() {
                self.trickle();
            }
            self.pass(1_000);
        }
    }

    /// Makes the sink refuse the rows of one shard, or of all, for a minute. Beyond its limits, health is never ok
    /// (L8).
    fn stall(&mut self) {
        let mut shards: Vec<_> = self.world.streams.iter().flat_map(|content| lock(content).open_shards()).collect();
        if self.rng.one_in(2) {
            shards.truncate(1);
        }
        self.note(&format!("the sink is full for the shards {shards:?}"));
        self.world.down_until.fetch_max(1, Ordering::Relaxed);
        *lock(&self.world.full) = shards;
        self.keep_one_running();
        let (begun, limits) = (self.world.clock.millis(), HealthLimits::default().unsettled(seconds(15)));
        for round in 0..30 {
            self.trickle();
            self.pass(2_000);
            // A process that starts again has no health yet.
            let stats = self.stats();
            let is_ok = stats.len() == self.nodes.len() * self.world.streams.len()
                && stats.iter().all(|stats| stats.health_within(&limits).is_ok());
            let waits = round >= 25 && !self.world.missing(begun + 10_000).is_empty();
            assert!(!(waits && is_ok), "health: ok, although rows have waited for {} s", 2 * round - 10);
        }
        self.note("the sink has room again");
        lock(&self.world.full).clear();
        self.until_all_has_arrived();
    }

    fn close(&mut self) {
        self.note("all close");
        for node in std::mem::take(&mut self.nodes) {
            node.close();
            self.leaving.push((node, None));
        }
        self.until("a pipeline does not end at a close", |fleet| fleet.leaving.is_empty());
    }

    fn stats(&self) -> Vec<SubscriptionStats> {
        let of_node = |node: &Node| {
            let _entered = node.host.runtime.enter();
            node.program.handles().iter().map(|handles| handles.stats.snapshot()).collect::<Vec<_>>()
        };
        self.nodes.iter().flat_map(of_node).collect()
    }

    /// Tells items that are lost from those that are stuck.
    fn describe(&self) -> String {
        let stats = self.stats();
        let in_flight: usize = stats.iter().flat_map(|stats| &stats.shards).map(|shard| shard.in_flight).sum();
        let health: Vec<_> = stats.iter().map(|stats| stats.health().as_str()).collect();
        format!("{in_flight} records in flight, health {health:?}")
    }
}

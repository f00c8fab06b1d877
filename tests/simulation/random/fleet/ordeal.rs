//! An outage of the sink never makes dead letters, and a bad record never stalls a fleet (B3).

use super::{Fleet, Leaving, STEP, STUCK_AFTER};
use crate::{simulation::random::oracle::Ordeal, util::mutex::lock};

impl Fleet {
    /// Ends shards with bad records, while an outage of any length, splits and deploys come in any order. The closed
    /// shards must end although no record follows.
    pub(super) fn outlast_the_sink(&mut self) {
        let before = lock(&self.oracle).lengths();
        (0..20).for_each(|_| self.churn.put_one(&mut self.rng));
        let good = lock(&self.oracle).lengths();
        let more = if self.consumers.has_dead_letters { *self.rng.pick(&[0, 1, 4, 25]) } else { 0 };
        (0..more).for_each(|_| self.churn.put_one(&mut self.rng));
        // A shard without a good record may have none that could serve as a probe.
        let ends = lock(&self.oracle).lengths().into_iter().filter(|(shard, _)| good[shard] > before[shard]);
        let bad = ends.map(|(shard, end)| (shard.clone(), good[&shard]..end)).collect();
        self.note(&format!("these records are bad: {bad:?}"));
        lock(&self.oracle).ordeal = Some(Ordeal { down_until: 0, bad });
        let outage_at = self.rng.below(6);
        for event in 0..6 {
            if event == outage_at {
                let longest = if self.rng.one_in(50) { 3_600_000 } else { *self.rng.pick(&[10_000, 60_000, 300_000]) };
                let until = self.clock.millis() + self.rng.below(longest);
                self.note(&format!("the sink is down until {until} ms"));
                lock(&self.oracle).ordeal.as_mut().unwrap().down_until = until;
            } else if self.rng.one_in(2) {
                self.churn.reshard(&mut self.rng);
            } else {
                self.deploy_one();
            }
            let pause = if self.rng.one_in(3) { self.rng.below(300) } else { self.rng.below(15_000) };
            self.pass(pause);
        }
        self.churn.heal();
        self.longest = 500;
        while lock(&self.oracle).is_down() {
            self.pass(5_000);
        }
        self.longest = STEP;
        let mut left = lock(&self.oracle).left_in_closed_shards();
        while left > 0 {
            self.make_room();
            self.until("a closed shard advances", |fleet| lock(&fleet.oracle).left_in_closed_shards() < left);
            left = lock(&self.oracle).left_in_closed_shards();
        }
        // The bad records of open shards may wait for the next record. The sink takes them from now on.
        lock(&self.oracle).ordeal = None;
        self.until_all_is_done();
    }

    /// Replaces one instance.
    fn deploy_one(&mut self) {
        let index = self.rng.index(self.nodes.len());
        if let Some(closing) = self.nodes[index].close() {
            let node = self.nodes.remove(index);
            self.note(&format!("{} closes", node.owner));
            self.gone.insert(node.owner.clone());
            self.leaving.push((node, Leaving::Closes(closing, self.clock.millis() + STUCK_AFTER)));
            self.join_unbounded();
        }
    }
}

//! An outage of the sink never makes dead letters, and a bad record never stalls a fleet (B3).

use super::{Fleet, Leaving, STEP, STUCK_AFTER};
use crate::util::mutex::lock;

impl Fleet {
    /// Ends shards with bad records, while an outage of any length, splits and deploys come in any order. A child may
    /// begin with bad records. All must be given up, although no record may follow.
    pub(super) fn outlast_the_sink(&mut self) {
        let good = *self.rng.pick(&[0, 20, 20]);
        (0..good).for_each(|_| self.churn.put_one(&mut self.rng));
        let most = *self.rng.pick(&[1, 4, 40]);
        self.may_put_bad(most);
        let outage_at = self.rng.below(6);
        for event in 0..6 {
            if event == outage_at {
                let longest = if self.rng.one_in(50) { 3_600_000 } else { *self.rng.pick(&[10_000, 60_000, 300_000]) };
                lock(&self.oracle).begin_outage(self.rng.below(longest));
                // The workers succeed for some of these without a call.
                let good = *self.rng.pick(&[0, 12]);
                (0..good).for_each(|_| self.churn.put_one(&mut self.rng));
            } else if self.rng.one_in(2) {
                self.churn.reshard(&mut self.rng);
                self.may_put_bad(2);
            } else {
                self.deploy_one();
            }
            let pause = if self.rng.one_in(3) { self.rng.below(300) } else { self.rng.below(15_000) };
            self.pass(pause);
        }
        self.churn.heal();
        self.longest = 500;
        while lock(&self.oracle).outages.is_down() {
            self.pass(5_000);
        }
        self.longest = STEP;
        // The oracle knows the time of a write only to within a step, so no lease may expire after one in a long step.
        self.pass(self.consumers.longest_ttl());
        self.until_all_is_done();
        self.until("the leases of killed instances are taken", |fleet| {
            lock(&fleet.oracle).owned().iter().all(|(_, owner)| fleet.nodes.iter().any(|node| node.owner == *owner))
        });
    }

    /// Without dead letters, a bad record rightly stalls its shard.
    fn may_put_bad(&mut self, most: u64) {
        if self.consumers.has_dead_letters && !self.rng.one_in(4) {
            self.churn.put_bad(&mut self.rng, most);
        }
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

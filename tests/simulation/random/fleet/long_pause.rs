//! The whole fleet is down for longer than the retention, and the stream is resharded meanwhile (H6).

use super::Fleet;
use crate::util::mutex::lock;

impl Fleet {
    /// Call this while no instance runs. The next start reports each lost shard, and the one after it reports none.
    pub(super) fn pause_beyond_the_retention(&mut self) {
        for _ in 0..=self.rng.index(4) {
            self.churn.put(&mut self.rng);
            self.churn.reshard(&mut self.rng);
        }
        self.churn.expire_closed_shards();
        self.churn.heal();
        for _ in 0..2 {
            self.churn.put(&mut self.rng);
            for _ in 0..=self.rng.index(3) {
                self.join();
                let pause = self.rng.below(8_000);
                self.pass(pause);
            }
            self.until_all_is_done();
            self.settle();
            self.close();
            lock(&self.oracle).close_reports_of_gone_shards();
        }
    }
}

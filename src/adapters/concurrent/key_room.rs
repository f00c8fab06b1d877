//! How the shards share `max_waiting`, the places behind busy keys (B10).

use std::collections::HashMap;

use foldhash::fast::RandomState;

use crate::delivery::step::{FlowControlHold, ShardHandle, SharedLimitUsage, StoppedShards};

/// How many records of each shard wait behind work, and the backpressure on the shards that have their share.
#[derive(Debug, Default)]
pub(super) struct KeyRoom {
    /// By the serial number of the shard. No count is zero.
    shards: HashMap<usize, usize, RandomState>,
    total: usize,
    stopped: HashMap<usize, FlowControlHold, RandomState>,
    /// The stopped shards whose count has fallen since the last [`resume`](Self::resume).
    relieved: Vec<usize>,
}

impl KeyRoom {
    pub(super) fn total(&self) -> usize {
        self.total
    }

    #[inline]
    pub(super) fn has_stopped_a_shard(&self) -> bool {
        !self.stopped.is_empty()
    }

    pub(super) fn add(&mut self, shard: usize) {
        *self.shards.entry(shard).or_default() += 1;
        self.total += 1;
    }

    pub(super) fn remove(&mut self, shard: usize) {
        let Some(count) = self.shards.get_mut(&shard) else { return };
        *count -= 1;
        self.total -= 1;
        if *count == 0 {
            self.shards.remove(&shard);
        }
        if self.stopped.contains_key(&shard) && self.relieved.last() != Some(&shard) {
            self.relieved.push(shard);
        }
    }

    /// Stops a shard if it has its share of the `bound`, which so many `shards` share.
    pub(super) fn stop_if_full(&mut self, shard: &ShardHandle, bound: usize, shards: usize, list: &StoppedShards) {
        let serial = shard.key().shard;
        if !self.allows_more(serial, bound, shards) {
            self.stopped.entry(serial).or_default().stop_shard(shard, list);
            list.mark_busy_keys(shard);
        }
    }

    /// Lets the shards go on that have room again because fewer of their own records wait.
    #[inline]
    pub(super) fn resume(&mut self, bound: usize, shards: impl Fn() -> usize) {
        while let Some(shard) = self.relieved.pop() {
            if self.allows_more(shard, bound, shards()) {
                self.stopped.remove(&shard);
            }
        }
    }

    fn allows_more(&self, shard: usize, limit: usize, shards: usize) -> bool {
        let own = self.shards.get(&shard).copied().unwrap_or(0);
        SharedLimitUsage { own, total: self.total, limit }.allows_more(|| shards)
    }
}

//! Shares `max_waiting`, the limit on deliveries that wait for a busy key, among the shards (B10).

use std::collections::HashMap;

use foldhash::fast::RandomState;

use crate::delivery::step::{FlowControlHold, ShardHandle, SharedLimitUsage, StoppedShards};

/// Counts each shard's records that wait behind running work, and applies backpressure to shards that have reached
/// their share of the limit.
#[derive(Debug, Default)]
pub(super) struct KeyWaitLimit {
    /// The counts by shard serial number. A count of zero is removed.
    waiting_by_shard: HashMap<usize, usize, RandomState>,
    total: usize,
    stopped: HashMap<usize, FlowControlHold, RandomState>,
    /// The stopped shards whose count has fallen since the last [`resume`](Self::resume).
    resume_candidates: Vec<usize>,
}

impl KeyWaitLimit {
    pub(super) fn total(&self) -> usize {
        self.total
    }

    #[inline]
    pub(super) fn has_stopped_shards(&self) -> bool {
        !self.stopped.is_empty()
    }

    /// Counts one more record of `shard` that waits for its key, towards the shard's share of `max_waiting`.
    pub(super) fn add(&mut self, shard: usize) {
        *self.waiting_by_shard.entry(shard).or_default() += 1;
        self.total += 1;
    }

    /// Stops counting one record of `shard` that waited for its key. If the shard was stopped for reaching its share of
    /// `max_waiting`, the next [`resume`](Self::resume) checks whether it may continue.
    pub(super) fn remove(&mut self, shard: usize) {
        let Some(count) = self.waiting_by_shard.get_mut(&shard) else { return };
        *count -= 1;
        self.total -= 1;
        if *count == 0 {
            self.waiting_by_shard.remove(&shard);
        }
        if self.stopped.contains_key(&shard) && self.resume_candidates.last() != Some(&shard) {
            self.resume_candidates.push(shard);
        }
    }

    /// Applies backpressure to `shard` if it has reached its share of `max_waiting`, which `shard_count` shards share.
    /// Called after a delivery has had to queue behind a busy key, so that one shard's hot key cannot fill the step.
    pub(super) fn stop_if_full(
        &mut self,
        shard: &ShardHandle,
        max_waiting: usize,
        shard_count: usize,
        stopped_shards: &StoppedShards,
    ) {
        let serial = shard.key().shard;
        if !self.allows_more(serial, max_waiting, shard_count) {
            self.stopped.entry(serial).or_default().stop_shard(shard, stopped_shards);
            stopped_shards.mark_busy_keys(shard);
        }
    }

    /// Lifts the backpressure on stopped shards that are below their share of `max_waiting` again, because fewer of
    /// their records are waiting for a key.
    #[inline]
    pub(super) fn resume(&mut self, max_waiting: usize, shard_count: impl Fn() -> usize) {
        while let Some(shard) = self.resume_candidates.pop() {
            if self.allows_more(shard, max_waiting, shard_count()) {
                self.stopped.remove(&shard);
            }
        }
    }

    /// Returns whether `shard` is below its share of `max_waiting`, so that more of its records may wait for a key.
    fn allows_more(&self, shard: usize, max_waiting: usize, shard_count: usize) -> bool {
        let own = self.waiting_by_shard.get(&shard).copied().unwrap_or(0);
        SharedLimitUsage { own, total: self.total, limit: max_waiting }.allows_more(|| shard_count)
    }
}

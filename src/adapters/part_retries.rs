//! The parts that failed in `process` and wait for their next attempt (A9). Giving one back would repeat its whole
//! record, and a record of many parts might never succeed.

use std::collections::BTreeMap;

use tokio::time::{Duration, Instant};

use super::{
    batch::Batch,
    batch_parts::{put_back, tried_again},
};
use crate::{budget::CountedBytes, delivery::Delivery, state::pending_work::PendingWork};

/// See the module. Dropping it gives the parts back.
pub(super) struct PartRetries<T> {
    /// By due time, then by arrival.
    waiting: BTreeMap<(Instant, u64), FailedParts<T>>,
    arrivals: u64,
}

/// Those of one call.
struct FailedParts<T> {
    parts: Batch<T>,
    _bytes: CountedBytes,
    _work: Option<PendingWork>,
}

impl<T> Drop for FailedParts<T> {
    fn drop(&mut self) {
        put_back(std::mem::take(&mut self.parts));
    }
}

impl<T> PartRetries<T> {
    pub(super) fn new() -> Self {
        Self { waiting: BTreeMap::new(), arrivals: 0 }
    }

    /// Keeps parts of one generation for this long.
    pub(super) fn add(&mut self, mut parts: Batch<T>, pause: Duration) {
        parts.deliveries.iter_mut().for_each(Delivery::step_back);
        let Some((first, others)) = parts.deliveries.split_first() else { return };
        let (mut bytes, work) = (first.shard_state().returned_bytes.count_bytes(first.bytes()), first.begin_work());
        for part in others {
            bytes.add(part.bytes());
        }
        self.arrivals += 1;
        self.waiting.insert((Instant::now() + pause, self.arrivals), FailedParts { parts, _bytes: bytes, _work: work });
    }

    pub(super) fn due_at(&self) -> Option<Instant> {
        self.waiting.first_key_value().map(|((at, _), _)| *at)
    }

    /// Gives the parts that are due to `retry`, at their next attempt.
    pub(super) fn take_due(&mut self, now: Instant, mut retry: impl FnMut(Delivery<T>)) {
        while let Some(first) = self.waiting.first_entry().filter(|first| first.key().0 <= now) {
            // It keeps a bounded read open until the parts are in a batch.
            let mut failed = first.remove();
            if failed.parts.assignment().redelivers() {
                tried_again(std::mem::take(&mut failed.parts), true).into_iter().for_each(&mut retry);
            }
        }
    }

    /// Gives back the parts of shards that are leaving.
    pub(super) fn give_back_recalled(&mut self) {
        self.waiting.retain(|_, failed| failed.parts.assignment().redelivers());
    }

    pub(super) fn clear(&mut self) {
        self.waiting.clear();
    }
}

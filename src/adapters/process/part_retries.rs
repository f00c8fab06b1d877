//! The parts that failed in `process` and wait for their next attempt (A9). A nack of one would repeat its whole
//! record, and a record of many parts might never succeed.

use std::collections::BTreeMap;

use tokio::time::{Duration, Instant};

use super::batch_parts::tried_again;
use crate::{
    adapters::batches::batch::Batch,
    delivery::{Delivery, step::Buffered},
};

/// The failed parts of one `process`. Dropping it nacks the parts.
pub(super) struct PartRetries<T> {
    /// By due time, then by arrival.
    waiting: BTreeMap<(Instant, u64), FailedParts<T>>,
    arrivals: u64,
}

/// The parts that failed in one call, which therefore belong to one generation.
type FailedParts<T> = Buffered<Vec<Delivery<T>>>;

fn is_redelivered<T>(failed: &FailedParts<T>) -> bool {
    failed.records.first().is_some_and(|first| first.handle().assignment().redelivers())
}

impl<T> PartRetries<T> {
    pub(super) fn new() -> Self {
        Self { waiting: BTreeMap::new(), arrivals: 0 }
    }

    /// Keeps parts of one generation for this long.
    pub(super) fn add(&mut self, parts: Batch<T>, pause: Duration) {
        let Some(first) = parts.deliveries.first() else { return };
        let mut failed = FailedParts::default();
        failed.hold.keep_read_open(first.handle());
        for mut part in parts {
            // The part has to pass the last resequencer again.
            part.arrive(part.stage().previous());
            failed.push(part);
        }
        self.arrivals += 1;
        self.waiting.insert((Instant::now() + pause, self.arrivals), failed);
    }

    pub(super) fn due_at(&self) -> Option<Instant> {
        self.waiting.first_key_value().map(|((at, _), _)| *at)
    }

    /// Gives the parts that are due to `retry`, at their next attempt.
    pub(super) fn take_due(&mut self, now: Instant, mut retry: impl FnMut(Delivery<T>)) {
        while let Some(first) = self.waiting.first_entry().filter(|first| first.key().0 <= now) {
            // `failed` keeps a bounded read open until the parts are in a batch.
            let mut failed = first.remove();
            if is_redelivered(&failed) {
                tried_again(Batch::of(failed.take()), true).into_iter().for_each(&mut retry);
            }
        }
    }

    /// Nacks the parts of shards that are leaving.
    pub(super) fn nack_leaving(&mut self) {
        self.waiting.retain(|_, failed| is_redelivered(failed));
    }

    pub(super) fn clear(&mut self) {
        self.waiting.clear();
    }
}

//! The records that have made the function of a fold panic (A15).
//!
//! A panic may leave the value of its fold half changed, so the fold is discarded. If it holds other records, their
//! shard is read again, which starts the count of attempts anew. So from then on, each attempt of the record is first
//! made on a value of its own, where a panic spoils nothing and is an ordinary failure.

use std::collections::HashMap;

use crate::{
    config::redelivery::NackReason, delivery::Delivery, types::extended_sequence_number::ExtendedSequenceNumber,
};

/// How many records are remembered. One that is forgotten costs its shard another reading.
const MAX_TRACKED_RECORDS: usize = 10_000;

/// What is done with a record before it goes into a fold.
#[derive(Debug)]
pub(super) enum PanicGuardAction<'a> {
    TryInIsolation,
    /// The record passes alone, and has spoilt a fold as often as it has attempts.
    Reject(&'a NackReason),
}

/// By the serial number of the shard: how many folds each record has spoilt, and the last reason.
#[derive(Debug, Default)]
pub(super) struct FoldPanics(HashMap<(usize, ExtendedSequenceNumber), (u32, NackReason)>);

impl FoldPanics {
    #[inline]
    pub(super) fn action_for<T>(&self, delivery: &Delivery<T>) -> Option<PanicGuardAction<'_>> {
        if self.0.is_empty() {
            return None;
        }
        let (panic_count, reason) = self.0.get(&key(delivery))?;
        // Only an attempt alone counts towards a broken process, so each record gets one.
        let max_panics = delivery.handle().settings().retries.max_attempts.unwrap_or(u32::MAX).max(2);
        Some(if *panic_count < max_panics {
            PanicGuardAction::TryInIsolation
        } else {
            PanicGuardAction::Reject(reason)
        })
    }

    /// Notes that a delivery has spoilt its fold.
    pub(super) fn record_panic<T>(&mut self, delivery: &Delivery<T>, reason: NackReason) {
        if self.0.len() >= MAX_TRACKED_RECORDS {
            self.0.clear();
        }
        let previous_count = self.0.get(&key(delivery)).map_or(0, |(panic_count, _)| *panic_count);
        self.0.insert(key(delivery), (previous_count + 1, reason));
    }
}

fn key<T>(delivery: &Delivery<T>) -> (usize, ExtendedSequenceNumber) {
    (delivery.handle().key().shard, delivery.extended_sequence_number())
}

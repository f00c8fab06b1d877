//! Tracks the records that have caused a panic in the user's fold function (A15).
//!
//! A panic may leave the fold's value partly updated, so the fold is discarded. If the fold held other records, their
//! shard is read again, which resets the attempt counts. From then on, each attempt at the record is first made on a
//! throwaway value, where a panic corrupts nothing and counts as an ordinary failure.

use std::collections::HashMap;

use crate::{
    config::redelivery::NackReason, delivery::Delivery, types::extended_sequence_number::ExtendedSequenceNumber,
};

/// The maximum number of records to track. Forgetting a record only costs its shard another rewind.
const MAX_TRACKED_RECORDS: usize = 10_000;

/// How to treat a record that has corrupted a fold before.
#[derive(Debug)]
pub(super) enum PanicGuardAction<'a> {
    /// First fold the record into a throwaway value, where a panic corrupts nothing.
    TryInIsolation,
    /// Reject the record. It succeeds in isolation, but has corrupted `max_attempts` folds (at least two).
    Reject(&'a NackReason),
}

/// The number of folds that each record has corrupted, and the reason from its last panic. The key is the shard's
/// serial number and the record's sequence number.
#[derive(Debug, Default)]
pub(super) struct FoldPanics(HashMap<(usize, ExtendedSequenceNumber), (u32, NackReason)>);

impl FoldPanics {
    /// Returns how to treat this delivery before it is folded, or `None` if its record has never corrupted a fold. A
    /// record that has corrupted a fold with a panic is first tried on a throwaway value, and is rejected once it has
    /// corrupted `max_attempts` folds (at least two).
    #[inline]
    pub(super) fn action_for<T>(&self, delivery: &Delivery<T>) -> Option<PanicGuardAction<'_>> {
        if self.0.is_empty() {
            return None;
        }
        let (panic_count, reason) = self.0.get(&key(delivery))?;
        // Allow at least two panics, so that each record is tried in isolation at least once. Only isolated attempts
        // count towards detecting a broken process.
        let max_panics = delivery.handle().settings().retries.max_attempts.unwrap_or(u32::MAX).max(2);
        Some(if *panic_count < max_panics {
            PanicGuardAction::TryInIsolation
        } else {
            PanicGuardAction::Reject(reason)
        })
    }

    /// Records that this delivery has corrupted its fold with a panic. If the table is full, it is cleared first. Later
    /// attempts at the record are then first made on a throwaway value.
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

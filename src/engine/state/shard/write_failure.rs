//! Tracks the failing writes to one shard's lease row (L8).
//!
//! The subscription-wide failure state is cleared by any successful write. That would hide checkpoint writes that fail
//! while renewals succeed, and a row that fails while other rows succeed. This per-shard state is used only for the
//! statistics: it yields no error, and has no effect on the start of a subscription.

use tokio::time::Instant;

use crate::{
    error::{KinesisError, work::Recovery},
    monitoring::status::stats::OngoingFailure,
};

/// A failed take, checkpoint write, renewal or release that no later write has made up for.
#[derive(Debug)]
pub(super) struct LeaseWriteFailure {
    since: Instant,
    last_error: KinesisError,
    needs_person: bool,
}

impl LeaseWriteFailure {
    /// Creates the failure state after `error`. If there is an `earlier` failure, its start time and its `needs_person`
    /// flag carry over.
    pub(super) fn new(earlier: Option<&Self>, error: KinesisError, recovery: Recovery, now: Instant) -> Self {
        Self {
            since: earlier.map_or(now, |earlier| earlier.since),
            last_error: error,
            needs_person: recovery != Recovery::Automatic || earlier.is_some_and(|earlier| earlier.needs_person),
        }
    }

    pub(super) fn ongoing(&self, now: Instant) -> OngoingFailure {
        OngoingFailure { error: self.last_error.clone(), lasted: now - self.since, needs_person: self.needs_person }
    }
}

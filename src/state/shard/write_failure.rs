//! The failing writes to one shard's lease row (L8).
//!
//! The subscription's own record of failing writes ends at any successful write. That would hide checkpoints that fail
//! while renewals succeed, and a row that fails while other rows succeed. This record feeds only the statistics: it
//! yields no error, and has no effect on the start of a subscription.

use tokio::time::Instant;

use crate::{
    error::{KinesisError, work::Recovery},
    status::stats::OngoingFailure,
};

/// A take, a checkpoint, a renewal or a release has failed, and no write has made up for it since.
#[derive(Debug)]
pub(super) struct LeaseWriteFailure {
    since: Instant,
    last_error: KinesisError,
    needs_person: bool,
}

impl LeaseWriteFailure {
    /// The failure after `error`, which continues the `earlier` failure if there is any.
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

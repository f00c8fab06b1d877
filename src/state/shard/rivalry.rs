//! Another program that claims the same shard in the same sink, with leases of its own (Z2): pure, with the time passed
//! in.
//!
//! Two such programs take the claim from each other, and each skips what the other has written. One process that
//! replaces another does so too, for a moment and without harm, so only a rivalry that lasts becomes an error.

use tokio::time::{Duration, Instant};

use crate::{
    config::timing::{FAILURE_MEMORY, RIVAL_MEMORY},
    error::KinesisError,
    state::shard::denial::Denial,
    status::stats::OngoingFailure,
};

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Rivalry {
    /// The epoch of the last claim that the sink has granted, or 0.
    granted: u64,
    /// The epoch of a later claim that the sink has refused.
    refused: Option<u64>,
    last_seen: Option<Instant>,
    denial: Option<Denial>,
}

impl Rivalry {
    pub(super) fn granted(&mut self, epoch: u64) {
        self.granted = epoch;
    }

    pub(super) fn refused(&mut self, epoch: u64) {
        self.refused = (0 < self.granted && self.granted < epoch).then_some(epoch);
    }

    /// Whether the release of this lease proves a rival: the lease was valid throughout, so no peer had a higher epoch.
    pub(super) fn is_proved_by_release(&mut self, epoch: u64) -> bool {
        self.refused.take() == Some(epoch)
    }

    /// Notes a rival. Returns the failure once per `patience`.
    pub(super) fn seen(&mut self, error: KinesisError, patience: Duration, now: Instant) -> Option<OngoingFailure> {
        if self.last_seen.replace(now).is_some_and(|before| now - before >= RIVAL_MEMORY) {
            self.denial = None;
        }
        Denial::note(&mut self.denial, |_| error, patience, now)
    }

    pub(super) fn ongoing(&self, now: Instant) -> Option<OngoingFailure> {
        let is_recent = self.last_seen.is_some_and(|at| now - at < FAILURE_MEMORY);
        Some(self.denial.as_ref().filter(|_| is_recent)?.ongoing(now))
    }
}

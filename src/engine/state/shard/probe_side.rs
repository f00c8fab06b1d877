//! The `Shard` methods for a record that is delivered alone: a probe (A18), or a last attempt (A7).

use tokio::time::Instant;

use crate::engine::state::{progress::tracker::RecordId, shard::inner::Shard};

/// The lease under which a shard can deliver a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProbeLease {
    pub(crate) record_id: RecordId,
    pub(crate) epoch: u64,
}

impl Shard {
    /// Returns the lease for a probe, or `None` if the shard must not deliver now.
    pub(crate) fn probe_lease(&self, now: Instant) -> Option<ProbeLease> {
        let is_paused = self.is_paused();
        self.with_lock(|inner| {
            let generation = inner.tracker.generation();
            let term = inner.delivering_term(generation).filter(|term| !is_paused && term.timer.is_valid_at(now))?;
            Some(ProbeLease { record_id: RecordId::for_probe(generation), epoch: term.held.epoch })
        })
    }

    pub(crate) fn acked_count(&self) -> u64 {
        self.with_lock(|inner| inner.tracker.acked_count())
    }

    /// Returns the number of records that the pipeline holds, apart from those in `AckSet`s.
    pub(crate) fn open_in_flight_count(&self) -> usize {
        self.with_lock(|inner| inner.tracker.open_in_flight_count())
    }

    /// Returns whether the pipeline holds the record, other than in an `AckSet`.
    pub(crate) fn is_in_flight(&self, record_id: RecordId) -> bool {
        let record = self.with_lock(|inner| inner.tracker.unsettled_record(record_id));
        record.is_some_and(|(record, _)| record.stage.is_some() && !record.is_nacked && !record.is_given_up)
    }
}

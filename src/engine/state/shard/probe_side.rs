//! The `Shard` methods for a record that is delivered alone: a probe (A18), or a last attempt (A7).

use tokio::time::Instant;

use crate::engine::state::{
    progress::tracker::{AckFrontier, RecordId},
    shard::inner::Shard,
};

/// The lease under which a shard can deliver a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProbeLease {
    pub(crate) record_id: RecordId,
    pub(crate) epoch: u64,
    /// Once the shard's frontier differs from this one, the probe could overwrite a newer value.
    pub(crate) frontier: AckFrontier,
}

impl Shard {
    /// Returns the lease for a probe, or `None` if the shard must not deliver now.
    pub(crate) fn probe_lease(&self, now: Instant) -> Option<ProbeLease> {
        let is_paused = self.is_paused();
        self.with_lock(|inner| {
            let (generation, frontier) = (inner.tracker.generation(), inner.tracker.ack_frontier());
            let term = inner.delivering_term(generation).filter(|term| !is_paused && term.timer.is_valid_at(now))?;
            Some(ProbeLease { record_id: RecordId::for_probe(generation), epoch: term.held.epoch, frontier })
        })
    }

    pub(crate) fn ack_frontier(&self) -> AckFrontier {
        self.with_lock(|inner| inner.tracker.ack_frontier())
    }

    /// Records that a part of the record has been written, although the record is not settled yet.
    pub(crate) fn on_part_acked(&self, record_id: RecordId, part: u64) {
        self.with_lock(|inner| inner.tracker.mark_acked(record_id, Some(part)));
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

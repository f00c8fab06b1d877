//! The `Shard` methods that tell whether a new record can still test the sink, and which acknowledged record can do so
//! instead (B3).

use tokio::time::Instant;

use crate::{
    engine::state::{
        progress::tracker::{AckFrontier, AckedRecord, RecordId},
        shard::{inner::Shard, lease_term::LeaseTerm},
    },
    position::Checkpoint,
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
    /// Returns whether the shard's failing records keep new records from being tried: the shard has no more records, is
    /// at a bound, or has records that wait behind the failing ones. `may_queue` says whether the last is possible.
    /// `bytes` is the size of the record that has just failed, and does not count as waiting yet.
    pub(crate) fn is_blocked_by_failures(&self, may_queue: bool, bytes: usize) -> bool {
        let is_stopped = self.with_lock(|inner| {
            inner.term.as_ref().is_some_and(LeaseTerm::is_exhausted) || !self.accepts_new_records(&inner.tracker)
        });
        is_stopped || self.returned_bytes.is_full_after(bytes) || may_queue && self.has_untried_records()
    }

    /// Returns whether the pipeline holds records that have not failed.
    pub(crate) fn has_untried_records(&self) -> bool {
        self.with_lock(|inner| inner.tracker.open_count() > inner.watch.failed_records.open_count(&inner.tracker))
    }

    /// Returns the lease for a probe, or `None` if the shard must not deliver now.
    pub(crate) fn probe_lease(&self, now: Instant) -> Option<ProbeLease> {
        let is_paused = self.is_paused();
        self.with_lock(|inner| {
            let (generation, frontier) = (inner.tracker.generation(), inner.tracker.ack_frontier());
            let term = inner.delivering_term(generation).filter(|term| !is_paused && term.timer.is_valid_at(now))?;
            Some(ProbeLease { record_id: RecordId::for_probe(generation), epoch: term.held.epoch, frontier })
        })
    }

    pub(crate) fn newest_ack(&self) -> Option<AckedRecord> {
        self.with_lock(|inner| inner.tracker.newest_ack())
    }

    pub(crate) fn ack_frontier(&self) -> AckFrontier {
        self.with_lock(|inner| inner.tracker.ack_frontier())
    }

    /// Records that a part of the record has been written, although the record is not settled yet.
    pub(crate) fn on_part_acked(&self, record_id: RecordId, part: u64) {
        self.with_lock(|inner| inner.tracker.mark_acked(record_id, Some(part)));
    }

    /// Returns whether any instance may have acknowledged records of this shard, unless the shard has ended.
    pub(crate) fn may_have_acks(&self) -> bool {
        self.with_lock(|inner| {
            let has_checkpoint = matches!(inner.counts.checkpoint, Some((Checkpoint::After(_), _)));
            has_checkpoint || inner.other_owner.is_some() || inner.tracker.newest_ack().is_some()
        })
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

//! The steps of the adapters that put a shard's records in order, or store its position (A12, Z4).

use std::sync::atomic::Ordering::{Acquire, Release};

use crate::{
    state::{
        progress::{
            assignment::Assignment,
            stage::{ResequenceStage, SinkId},
            tracker::{BlockingRecord, PositionLimit, RecordId, RecordPosition},
        },
        shard::inner::{GenerationOver, Shard, ShardInner},
    },
    types::sink_position::SinkPosition,
};

/// Fails unless the records of this generation can still be settled.
#[inline]
fn ensure_not_revoked(inner: &ShardInner, generation: u64) -> Result<(), GenerationOver> {
    if inner.assignment(generation) == Assignment::Revoked { Err(GenerationOver) } else { Ok(()) }
}

impl Shard {
    /// Notes that a whole record has reached a stage. Returns whether all records before it have.
    #[inline]
    pub(crate) fn reach_stage(&self, record_id: RecordId, stage: ResequenceStage) -> Result<bool, GenerationOver> {
        self.with_lock(|inner| {
            ensure_not_revoked(inner, record_id.generation()).map(|()| inner.tracker.reach_stage(record_id, stage))
        })
    }

    /// Notes that a record has to reach the stages after this one again. `is_in_sink`: a part of it is in a fold.
    pub(crate) fn reset_stage(&self, record_id: RecordId, target: ResequenceStage, is_in_sink: bool) {
        self.with_lock(|inner| inner.tracker.reset_stage(record_id, target, is_in_sink));
    }

    /// Whether an earlier attempt of a record has reached the sink. Only the first call after that attempt says so.
    pub(crate) fn take_reached_sink(&self, record_id: RecordId) -> bool {
        self.with_lock(|inner| inner.tracker.take_reached_sink(record_id))
    }

    /// Notes that a part was nacked.
    pub(crate) fn on_part_failed(&self) {
        self.failed_parts.fetch_add(1, Release);
    }

    /// Changes whenever a part has failed.
    pub(crate) fn failed_parts(&self) -> usize {
        self.failed_parts.load(Acquire)
    }

    /// The first record of this generation that is neither settled nor at this stage.
    pub(crate) fn first_gap(
        &self,
        generation: u64,
        stage: ResequenceStage,
    ) -> Result<Option<BlockingRecord>, GenerationOver> {
        self.with_lock(|inner| ensure_not_revoked(inner, generation).map(|()| inner.tracker.first_gap(stage)))
    }

    /// See [`Tracker::position_limit`](crate::state::progress::tracker::Tracker::position_limit). Records that the sink has kept always pass.
    pub(crate) fn position_limit(
        &self,
        generation: u64,
        mut can_pass: impl FnMut(&BlockingRecord) -> bool,
    ) -> Result<PositionLimit, GenerationOver> {
        self.with_lock(|inner| {
            ensure_not_revoked(inner, generation)?;
            let is_kept = |blocker: &BlockingRecord| {
                Some(blocker.record_id) <= inner.position_usage.kept_by_sink
                    && blocker.stage == Some(ResequenceStage::SINK)
            };
            Ok(inner.tracker.position_limit(|blocker| is_kept(blocker) || can_pass(blocker)))
        })
    }

    /// Notes that the sink has answered with success for all up to this record, and settles it later.
    pub(crate) fn mark_kept_by_sink(&self, record_id: RecordId) {
        self.with_lock(|inner| {
            inner.position_usage.kept_by_sink = inner.position_usage.kept_by_sink.max(Some(record_id));
        });
    }

    /// Notes that the sink has failed records up to this one, and has written others of their batch.
    pub(crate) fn mark_failed_in_sink(&self, record_id: RecordId) {
        self.with_lock(|inner| inner.position_usage.failed_in_sink = Some(record_id));
    }

    /// Whether this is the retry of such a record. Only the first call says so.
    pub(crate) fn take_failed_in_sink(&self, record_id: RecordId) -> bool {
        self.with_lock(|inner| inner.position_usage.failed_in_sink.take().is_some_and(|last| record_id <= last))
    }

    /// See [`Tracker::is_unsettled_prefix`](crate::state::progress::tracker::Tracker::is_unsettled_prefix).
    pub(crate) fn is_unsettled_prefix(&self, first: RecordId, last: RecordId, records: usize) -> bool {
        self.with_lock(|inner| inner.tracker.is_unsettled_prefix(first, last, records))
    }

    /// If a bound has stopped the shard, admits this many more records of this generation. False if it has room anyway.
    pub(crate) fn allow_probes(&self, generation: u64, records: usize) -> bool {
        let is_stopped = self.with_lock(|inner| {
            let is_stopped = ensure_not_revoked(inner, generation).is_ok() && !self.accepts_new_records(&inner.tracker);
            if is_stopped {
                inner.tracker.allow_probes(records);
            }
            is_stopped
        });
        if is_stopped {
            self.wake();
        }
        is_stopped
    }

    /// Notes that a sink waits with its position. True if another one does, too.
    pub(crate) fn register_waiting_sink(&self, sink: SinkId) -> bool {
        self.with_lock(|inner| {
            let [before, last] = inner.position_usage.waiting_sinks;
            if last != Some(sink) {
                inner.position_usage.waiting_sinks = [last, Some(sink)];
            }
            last != Some(sink) && before == Some(sink)
        })
    }

    /// Notes that the user took the position of a record that no resequencer has seen. True if a later record has been
    /// settled with its position.
    pub(crate) fn on_position_taken(&self, record_id: RecordId) -> bool {
        self.with_lock(|inner| {
            let later = inner
                .position_usage
                .last_position
                .filter(|taken| taken.shares_generation(record_id) && record_id < *taken);
            inner.position_usage.last_position = inner.position_usage.last_position.max(Some(record_id));
            later.is_some_and(|later| inner.tracker.is_open(record_id) && !inner.tracker.is_open(later))
        })
    }

    /// Notes that the user took the position of a batch before which nothing was missing.
    pub(crate) fn on_exact_position_taken(&self, record_id: RecordId) {
        self.with_lock(|inner| {
            inner.position_usage.last_exact_position = inner.position_usage.last_exact_position.max(Some(record_id));
        });
    }

    pub(crate) fn last_exact_position(&self) -> Option<RecordId> {
        self.with_lock(|inner| inner.position_usage.last_exact_position)
    }

    /// The position of a record that the sink is about to store, although the record itself may have no row.
    pub(crate) fn offer_position(&self, epoch: u64, record: RecordPosition) -> SinkPosition {
        self.with_lock(|inner| inner.mark_written(record.0));
        self.sink_position(epoch, record)
    }

    /// The position of a record of this shard.
    pub(crate) fn sink_position(&self, epoch: u64, (record_id, number): RecordPosition) -> SinkPosition {
        SinkPosition::for_delivery(self.id.clone(), epoch, record_id.ordinal(), number)
    }
}

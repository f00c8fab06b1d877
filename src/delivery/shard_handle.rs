//! `ShardHandle` lets an adapter or a sink query a record's shard and subscription, and report events to them.

use std::sync::{Arc, atomic::Ordering};

use tokio::time::{Duration, Instant};
use tokio_util::task::TaskTracker;

use crate::{
    config::{
        redelivery::{NackReason, missing_sink_check},
        settings::Settings,
    },
    engine::{
        budget::ShardCount,
        state::{
            failures::{
                probes::DeliveryFilter,
                successes::{ObservedSuccess, UserFunction},
            },
            progress::{
                assignment::{Assignment, AssignmentStatus},
                settlement::RecordKey,
                stage::{ResequenceStage, SinkId, StepId},
                tracker::{BlockingRecord, PositionLimit, RecordId},
            },
            shard::{GenerationOver, Shard},
            watchdog::{failed_records::AttemptFailure, subscription_watch::IntendedWaits, waits::WaitingAdapter},
        },
    },
    error::KinesisError,
    types::{
        id::{SequenceNumber, ShardId},
        sink_position::SinkPosition,
    },
    util::{count_guard::CountGuard, mutex::lock},
};

/// A handle to one generation of a shard, tied to one of its records. Unlike an acker, a handle carries no
/// responsibility for settling the record.
#[derive(Clone, Debug)]
pub(crate) struct ShardHandle {
    pub(super) state: Arc<Shard>,
    pub(super) record_id: RecordId,
    pub(super) epoch: u64,
}

/// The serial number of a shard, and one of its generations.
pub(crate) type Generation = (usize, u64);

/// An event that an adapter or a sink reports for the statistics, the log, or later decisions.
#[derive(Clone, Copy, Debug)]
pub(crate) enum StepEvent<'a> {
    /// A handler is called with a batch that starts with the handle's record.
    BatchStarted,
    /// A failed batch is split into halves, to find the bad record.
    BatchHalved,
    /// The sink has refused this many items of one call because it is overloaded (B13).
    Overloaded(usize, &'a NackReason),
    /// The record with this sequence number has reached an order-preserving step after a later record (A16).
    OutOfOrder(&'a SequenceNumber),
    /// The sink has returned success for all records up to the handle's record, but still holds their deliveries and
    /// settles them later (Z4).
    KeptBySink,
    /// The sink has failed records up to the handle's record, but has written other records of the same batch (Z4).
    FailedInSink,
    /// `max_in_flight` is too small for batches of this size to fill (A5).
    MaxInFlightTooSmall(usize),
    /// Batches keep ending early because the key changes (A11).
    SmallGroups,
    /// The number of active keys exceeds this `max_groups` limit (A11).
    TooManyGroups(usize),
    /// A batch was written without a position (Z4).
    NoPosition,
    /// A fold intentionally stays open for up to this long, which does not count towards a stall (L10).
    FoldWait(Duration),
    /// A step with this many slots withholds its last free slot from this shard (B10).
    SlotWithheld(usize),
    /// `split_each` was dropped before the end of its input, while holding back this many parts (B11).
    DroppedParts(usize),
}

impl ShardHandle {
    pub(crate) fn id(&self) -> &ShardId {
        &self.state.id
    }

    /// Returns a key that identifies the record across shards.
    #[inline]
    pub(crate) fn key(&self) -> RecordKey {
        RecordKey { shard: self.state.serial, record_id: self.record_id }
    }

    #[inline]
    pub(crate) fn generation(&self) -> Generation {
        (self.state.serial, self.record_id.generation())
    }

    #[inline]
    pub(crate) fn shares_shard(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.state, &other.state)
    }

    /// Returns `true` if both handles belong to the same generation of the same shard, and therefore always have the
    /// same assignment.
    #[inline]
    pub(crate) fn shares_generation(&self, other: &Self) -> bool {
        self.shares_shard(other) && self.record_id.shares_generation(other.record_id)
    }

    pub(crate) fn assignment(&self) -> Assignment {
        self.state.assignment(self.record_id.generation())
    }

    /// Returns `true` if work must wait for now, because the shard is paused or its lease has expired.
    pub(crate) fn is_suspended(&self) -> bool {
        self.status().is_suspended
    }

    /// Returns both the assignment and whether the shard is suspended, taking the lock only once.
    #[inline]
    pub(crate) fn status(&self) -> AssignmentStatus {
        self.state.assignment_status(self.record_id.generation())
    }

    /// Returns `true` if the shard is not being read until it gets its next turn to catch up (B10).
    pub(crate) fn awaits_turn(&self) -> bool {
        self.state.awaits_turn.load(Ordering::Relaxed)
    }

    /// Returns `true` if any step is keeping the shard from delivering new records.
    #[inline]
    pub(crate) fn has_backpressure(&self) -> bool {
        self.state.backpressure.load(Ordering::Relaxed) > 0
    }

    /// Releases the lease, so that the shard is read again from its checkpoint.
    pub(crate) fn rewind(&self) {
        self.state.rewind(self.record_id.generation(), None);
    }

    /// Returns the first record that is unsettled and has not reached `stage`, if any. Fails if the generation has
    /// ended.
    pub(crate) fn first_gap(&self, stage: ResequenceStage) -> Result<Option<BlockingRecord>, GenerationOver> {
        self.state.first_gap(self.record_id.generation(), stage)
    }

    /// Returns how far a sink position may extend if it may pass the blocking records for which `passes` returns
    /// `true`. Fails if the generation has ended, meaning that the shard was lost or reopened. A fold uses this to
    /// decide whether it is complete.
    pub(crate) fn position_limit(
        &self,
        passes: impl FnMut(&BlockingRecord) -> bool,
    ) -> Result<PositionLimit, GenerationOver> {
        self.state.position_limit(self.record_id.generation(), passes)
    }

    /// Reports to the watchdog that the adapter cannot continue until `record` arrives or is settled. Repeat the call
    /// for as long as the wait lasts.
    pub(crate) fn report_wait(&self, record: &BlockingRecord, waiter: WaitingAdapter, now: Instant) {
        self.state.report_wait(record, waiter, now);
    }

    /// Records that `sink` is waiting for earlier records before it stores a position. Ends the subscription with an
    /// error if another sink is waiting too, because the two would wait for each other (Z4).
    pub(crate) fn register_waiting_sink(&self, sink: SinkId) {
        if self.state.register_waiting_sink(sink) {
            let problem = format!(
                "two sinks wait for each other's records of shard {}; under resume_from, only one `in_order` or \
                 `fold_by_shard` may store its position: give the other sink its own consumer",
                self.id()
            );
            self.fail(KinesisError::invalid("pipeline", problem));
        }
    }

    /// Reports a successful call of `step` to the breaker. That may end a pause (B2).
    #[inline]
    pub(crate) fn on_call_success(&self, step: StepId) {
        self.state.context.on_sink_success(ObservedSuccess::Call(UserFunction::Step(step)));
    }

    /// Returns whether the function of `step` has failed since its last success.
    pub(crate) fn is_failing(&self, step: StepId) -> bool {
        self.state.context.breaker.lock().is_failing(UserFunction::Step(step))
    }

    /// Reports a failed call to the watchdog, for a call that started with this record and does not lead to a nack.
    pub(crate) fn on_call_failure(&self, reason: &NackReason) {
        self.state.on_attempt_failed(self.record_id, &AttemptFailure::without_delay(reason), false);
    }

    /// Checks whether the circuit breaker allows a retry at `now`.
    ///
    /// During an outage, a retry is allowed only as a probe, and uses that probe up. If the retry has to wait, the
    /// error is the time of the next probe (B2).
    pub(crate) fn try_admit_retry(&self, now: Instant) -> Result<(), Instant> {
        let breaker = &self.state.context.breaker;
        match self.state.context.delivery_filter(now) {
            DeliveryFilter { next_probe_at: Some(at), allows_redeliveries: false, .. } => return Err(at),
            DeliveryFilter { next_probe_at: Some(_), .. } => breaker.lock().on_probe_delivered(),
            DeliveryFilter { next_probe_at: None, .. } => {}
        }
        Ok(())
    }

    /// Returns a counter that changes whenever a part of any record in the shard is nacked.
    pub(crate) fn failed_part_count(&self) -> usize {
        self.state.failed_parts.load(Ordering::Acquire)
    }

    /// Returns `true` if the record is being retried after [`StepEvent::FailedInSink`]. The call clears the flag, so
    /// later calls return `false`.
    pub(crate) fn take_failed_in_sink(&self) -> bool {
        self.state.take_failed_in_sink(self.record_id)
    }

    /// Records that the sink has stored `position`. Positions of shards other than this handle's shard are ignored.
    ///
    /// A seek or a reset overrides the sink's position only until the sink stores a newer position, so this may end the
    /// override (Z1).
    pub(crate) fn on_position_stored(&self, position: &SinkPosition) {
        if position.shard() == self.id() {
            self.state.on_sink_position(self.record_id.generation(), position);
        }
    }

    pub(crate) fn report(&self, event: StepEvent<'_>) {
        let (shard, context) = (&self.state, &self.state.context);
        match event {
            StepEvent::BatchStarted => shard.update_counts(|counts| counts.batches += 1),
            StepEvent::BatchHalved => shard.update_counts(|counts| counts.halvings += 1),
            StepEvent::Overloaded(items, reason) => shard.on_overloaded(items, reason),
            StepEvent::OutOfOrder(number) => context.warn_of_overtaken_record(&shard.id, number),
            StepEvent::KeptBySink => shard.mark_kept_by_sink(self.record_id),
            StepEvent::FailedInSink => shard.mark_failed_in_sink(self.record_id),
            StepEvent::MaxInFlightTooSmall(size) => context.warn_of_small_max_in_flight(size),
            StepEvent::SmallGroups => context.warn_of_small_groups(),
            StepEvent::TooManyGroups(max_groups) => context.warn_of_many_groups(max_groups),
            StepEvent::NoPosition => context.warn_of_no_position(&shard.id),
            StepEvent::SlotWithheld(n) => context.warn_of_reserved_slot(&shard.id, n),
            StepEvent::DroppedParts(parts) => context.warn_of_dropped_parts(parts),
            StepEvent::FoldWait(folds) => {
                context.watchdog.register_intended_waits(IntendedWaits { folds, ..IntendedWaits::default() });
            }
        }
    }

    #[inline]
    pub(crate) fn settings(&self) -> &Settings {
        &self.state.context.settings
    }

    pub(crate) fn shard_count(&self) -> &ShardCount {
        &self.state.context.shard_count
    }

    /// Returns `true` if deliveries can still be settled, because the subscription is running or draining.
    pub(crate) fn can_settle(&self) -> bool {
        self.state.context.lifecycle.can_settle()
    }

    /// Returns `true` if the drain of a requested close has timed out, so that no delivery can be settled any more. A
    /// call that runs in a spawned task checks this before each poll and stops, because another instance may own the
    /// shard by then.
    pub(crate) fn is_drain_expired(&self) -> bool {
        let lifecycle = &self.state.context.lifecycle;
        !lifecycle.is_running()
            && !lifecycle.can_settle()
            && lifecycle.close_request().is_some_and(|request| request.deadline <= Instant::now())
    }

    /// Returns the tracker for parallel calls that are being polled. A close waits while any of its tokens exists
    /// (B14).
    pub(crate) fn parallel_polls(&self) -> &TaskTracker {
        &self.state.context.pipeline.parallel_polls
    }

    /// Counts a task that holds a delivery until the guard is dropped, so that an ending waits for it (B9).
    pub(crate) fn count_task(&self) -> CountGuard {
        CountGuard::new(&self.state.context.pipeline.record_tasks, 1)
    }

    /// Returns `true` if the subscription has not been polled since it yielded its last item.
    pub(crate) fn awaits_next_poll(&self) -> bool {
        self.state.context.pipeline.awaits_next_poll.load(Ordering::Relaxed)
    }

    /// Ends the subscription with `error`, unless it is already closing.
    pub(crate) fn fail(&self, error: KinesisError) {
        if self.is_running() {
            self.state.context.fail(error);
        }
    }

    /// Ends the subscription, and returns `true`, if it has no check for a step whose calls can fail. Only that of a
    /// built-in sink can have started without one (B3).
    #[inline]
    pub(crate) fn refuse_without_sink_check(&self) -> bool {
        let is_refused = self.settings().retries.lacks_sink_check();
        if is_refused {
            self.fail(missing_sink_check("the built-in sink cannot judge the failures of `map_retrying` or `handle`"));
        }
        is_refused
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.state.context.fatal_error.get().is_some()
    }

    #[inline]
    pub(crate) fn is_running(&self) -> bool {
        self.state.context.lifecycle.is_running()
    }

    /// Records that the pipeline contains a `split_each`, so that downstream steps list the shards that they stop in
    /// their `StoppedShards`.
    pub(crate) fn mark_has_split_each(&self) {
        self.state.context.pipeline.has_split_each.store(true, Ordering::Relaxed);
    }

    /// Records that an error has overtaken parts of this record, and of earlier records, that `split_each` was holding
    /// back.
    pub(crate) fn mark_overtaken_by_error(&self) {
        *lock(&self.state.last_before_error) = Some(self.record_id);
        self.state.context.pipeline.has_overtaken_parts.store(true, Ordering::Relaxed);
    }

    /// Returns `true` if an error has [overtaken](Self::mark_overtaken_by_error) this record, in which case the record
    /// still has to be written (B1).
    pub(crate) fn is_overtaken_by_error(&self) -> bool {
        lock(&self.state.last_before_error).is_some_and(|last| self.record_id <= last)
    }

    #[inline]
    pub(crate) fn shares_subscription(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.state.context, &other.state.context)
    }

    /// Returns `true` if the records exist only for this subscription, as in a test, so that a sink has no position to
    /// resume from.
    pub(crate) fn is_ephemeral(&self) -> bool {
        self.state.context.service.is_ephemeral()
    }
}

/// Methods for the built-in sinks.
impl ShardHandle {
    pub(crate) fn stream(&self) -> &Arc<str> {
        &self.state.context.stream
    }

    pub(crate) fn sink_key(&self) -> crate::position::resume::SinkKey {
        self.state.sink_key()
    }

    /// Records that the sink has committed `position` together with its records.
    pub(crate) fn on_sink_commit(&self, position: &SinkPosition) {
        self.clear_sink_denied();
        self.on_position_stored(position);
    }

    /// Clears the failure that [`on_sink_denied`](Self::on_sink_denied) reported. Call this once the sink is known to
    /// work: a write has succeeded, or has failed only because of the record's data.
    pub(crate) fn clear_sink_denied(&self) {
        self.state.clear_lasting_sink_failure();
    }

    /// Reports a failed write that needs an operator to fix it. The health status shows the failure, and the
    /// subscription yields a `Lasting` error if the failure persists (X2).
    pub(crate) fn on_sink_denied(&self, reason: impl std::fmt::Display) {
        let reason = NackReason::from_message(reason);
        self.state.on_lasting_sink_failure(|failures| self.state.sink_error(failures, &reason));
    }
}

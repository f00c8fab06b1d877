//! What the holder of a record may ask of its shard and its subscription, and tell them.

use std::sync::{Arc, atomic::Ordering};

use tokio::time::{Duration, Instant};
use tokio_util::task::TaskTracker;

use crate::{
    budget::ShardCount,
    config::{position_sink::PositionSink, redelivery::NackReason, settings::Settings},
    error::KinesisError,
    state::{
        failures::{evidence::StepCall, probes::DeliveryFilter},
        progress::{
            assignment::{Assignment, AssignmentStatus},
            intake::SinkIntake,
            settlement::RecordKey,
            stage::{ResequenceStage, SinkId, StepId},
            tracker::{BlockingRecord, PositionLimit, RecordId},
        },
        shard::{GenerationOver, Shard},
        watchdog::{failed_records::AttemptFailure, subscription_watch::IntendedWaits, waits::WaitingAdapter},
    },
    types::{
        id::{SequenceNumber, ShardId},
        sink_position::SinkPosition,
    },
    util::mutex::lock,
};

/// One generation of a shard, seen from one of its records. A clone has no duty to settle.
#[derive(Clone, Debug)]
pub(crate) struct ShardHandle {
    pub(super) state: Arc<Shard>,
    pub(super) record_id: RecordId,
    pub(super) epoch: u64,
}

/// What a holder reports: for the statistics, the log, or later decisions.
#[derive(Clone, Copy, Debug)]
pub(crate) enum StepEvent<'a> {
    /// A handler gets a batch that begins with the record.
    BatchStarted,
    BatchHalved,
    /// The sink has refused so many items of one call for overload (B13).
    Overloaded(usize, &'a NackReason),
    /// The record with this number has reached a step that keeps order after a later one (A16).
    OutOfOrder(&'a SequenceNumber),
    /// The sink has answered with success for all up to the record, and settles them later (Z4).
    KeptBySink,
    /// The sink has failed records up to this one, and has written others of their batch (Z4).
    FailedInSink,
    /// `max_in_flight` keeps batches of this size from filling (A5).
    MaxInFlightTooSmall(usize),
    /// Changes of key keep ending batches early (A11).
    SmallGroups,
    /// More keys are active than this (A11).
    TooManyGroups(usize),
    /// A batch was written without a position (Z4).
    NoPosition,
    /// A fold stays open for up to this long (L10).
    FoldWait(Duration),
    /// Calls have outlasted the drain after the end of their input (L9).
    CallsCancelled,
    /// A step with so many slots keeps the last one from this shard (B10).
    SlotWithheld(usize),
    /// `split_each` is dropped before the end of its input, and holds so many parts back (B11).
    DroppedParts(usize),
}

impl ShardHandle {
    pub(crate) fn id(&self) -> &ShardId {
        &self.state.id
    }

    /// Identifies the record.
    #[inline]
    pub(crate) fn key(&self) -> RecordKey {
        RecordKey { shard: self.state.serial, record_id: self.record_id }
    }

    #[inline]
    pub(crate) fn shares_shard(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.state, &other.state)
    }

    /// Whether both handles have the same assignment, now and later.
    #[inline]
    pub(crate) fn shares_generation(&self, other: &Self) -> bool {
        self.shares_shard(other) && self.record_id.shares_generation(other.record_id)
    }

    /// Whether the shard is still this instance's.
    pub(crate) fn assignment(&self) -> Assignment {
        self.state.assignment(self.record_id.generation())
    }

    /// Whether work has to wait for now: the shard is paused, or its lease has expired.
    pub(crate) fn is_suspended(&self) -> bool {
        self.status().is_suspended
    }

    /// The assignment, and whether the shard is suspended, for the price of one lock.
    #[inline]
    pub(crate) fn status(&self) -> AssignmentStatus {
        self.state.assignment_status(self.record_id.generation())
    }

    /// Whether the shard reads nothing until it gets its next turn to catch up (B10).
    pub(crate) fn awaits_turn(&self) -> bool {
        self.state.awaits_turn.load(Ordering::Relaxed)
    }

    /// Whether some step keeps the shard from delivering new records.
    #[inline]
    pub(crate) fn has_backpressure(&self) -> bool {
        self.state.backpressure.load(Ordering::Relaxed) > 0
    }

    /// Gives the lease up, so that the shard is read again from its checkpoint.
    pub(crate) fn rewind(&self) {
        self.state.rewind(self.record_id.generation(), None);
    }

    /// The first record that is neither settled nor at this stage.
    pub(crate) fn first_gap(&self, stage: ResequenceStage) -> Result<Option<BlockingRecord>, GenerationOver> {
        self.state.first_gap(self.record_id.generation(), stage)
    }

    /// How far a position may go, if it passes these obstacles.
    pub(crate) fn reach(&self, passes: impl FnMut(&BlockingRecord) -> bool) -> Result<PositionLimit, GenerationOver> {
        self.state.position_limit(self.record_id.generation(), passes)
    }

    /// Tells the watchdog that the holder cannot go on until this record has arrived or is settled. Repeat the call for
    /// as long as that lasts.
    pub(crate) fn report_wait(&self, record: &BlockingRecord, waiter: WaitingAdapter, now: Instant) {
        self.state.report_wait(record, waiter, now);
    }

    /// Notes that a sink waits with its position, and ends the subscription if another one does, too (Z4).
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

    /// A call of this step that begins now.
    #[inline]
    pub(crate) fn start_call(&self, step: StepId) -> StepCall {
        StepCall { step, start_tick: self.state.context.breaker.current_tick() }
    }

    /// Notes the success of a call, which may end an outage of its step (B2).
    #[inline]
    pub(crate) fn on_call_success(&self, call: StepCall) {
        if self.state.context.breaker.awaits_success() {
            self.state.context.on_sink_success(self.state.serial, call.into());
        }
    }

    /// Tells the watchdog of a failed call that began with the record, and after which the record is not nacked.
    pub(crate) fn on_call_failure(&self, reason: &NackReason) {
        self.state.on_attempt_failed(self.record_id, &AttemptFailure::without_delay(reason), false);
    }

    /// Takes a turn for a retry. During an outage only probes get one, and this returns the time of the next probe
    /// (B2).
    pub(crate) fn try_admit_retry(&self, now: Instant) -> Result<(), Instant> {
        let breaker = &self.state.context.breaker;
        match breaker.delivery_filter(now) {
            DeliveryFilter { next_probe_at: Some(at), allows_redeliveries: false, .. } => return Err(at),
            DeliveryFilter { next_probe_at: Some(_), .. } => breaker.on_probe_delivered(),
            DeliveryFilter { next_probe_at: None, .. } => {}
        }
        Ok(())
    }

    /// Changes whenever a part of any record of the shard is nacked.
    pub(crate) fn failed_part_count(&self) -> usize {
        self.state.failed_parts()
    }

    /// Whether the record is being retried after [`StepEvent::FailedInSink`]. Only the first call says so.
    pub(crate) fn take_failed_in_sink(&self) -> bool {
        self.state.take_failed_in_sink(self.record_id)
    }

    /// Notes that the sink holds this position, which may end a move (Z1).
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
            StepEvent::CallsCancelled => context.warn_of_cancelled_calls(),
            StepEvent::SlotWithheld(n) => context.warn_of_reserved_slot(&shard.id, n),
            StepEvent::DroppedParts(parts) => context.warn_of_dropped_parts(parts),
            StepEvent::FoldWait(folds) => {
                context.watchdog.register_intended_waits(IntendedWaits { folds, ..IntendedWaits::default() });
            }
        }
    }

    /// The settings of the subscription.
    #[inline]
    pub(crate) fn settings(&self) -> &Settings {
        &self.state.context.settings
    }

    /// How many shards the subscription reads.
    pub(crate) fn shard_count(&self) -> &ShardCount {
        &self.state.context.shard_count
    }

    /// Tells the subscription that its deliveries reach a resequencer with this intake.
    pub(crate) fn register_intake(&self, intake: &SinkIntake) {
        if self.settings().position_sink != PositionSink::None {
            self.state.context.set_intake(intake.watch());
        }
    }

    /// Whether the subscription runs or drains.
    pub(crate) fn can_settle(&self) -> bool {
        self.state.context.lifecycle.can_settle()
    }

    /// Whether the drain of a requested close has run out, and no delivery can be settled any more.
    pub(crate) fn is_drain_expired(&self) -> bool {
        let lifecycle = &self.state.context.lifecycle;
        !lifecycle.is_running()
            && !lifecycle.can_settle()
            && lifecycle.close_request().is_some_and(|request| request.deadline <= Instant::now())
    }

    /// A close waits while this has a token (B14).
    pub(crate) fn parallel_polls(&self) -> &TaskTracker {
        &self.state.context.pipeline.parallel_polls
    }

    /// Whether the subscription has not been polled since its last item.
    pub(crate) fn awaits_next_poll(&self) -> bool {
        self.state.context.pipeline.awaits_next_poll.load(Ordering::Relaxed)
    }

    /// Ends the subscription with this error, unless it closes already.
    pub(crate) fn fail(&self, error: KinesisError) {
        if self.is_running() {
            self.state.context.fail(error);
        }
    }

    /// Whether an error has ended the subscription.
    pub(crate) fn has_failed(&self) -> bool {
        self.state.context.fatal_error.get().is_some()
    }

    /// Whether the subscription has not begun to close.
    #[inline]
    pub(crate) fn is_running(&self) -> bool {
        self.state.context.lifecycle.is_running()
    }

    /// Notes that `split_each` splits this record, and so needs to know which shards later steps have stopped.
    pub(crate) fn mark_split(&self) {
        self.state.context.pipeline.has_split_each.store(true, Ordering::Relaxed);
    }

    /// Notes that an error has overtaken parts of this record and of earlier ones.
    pub(crate) fn mark_overtaken_by_error(&self) {
        *lock(&self.state.last_before_error) = Some(self.record_id);
        self.state.context.pipeline.has_overtaken_parts.store(true, Ordering::Relaxed);
    }

    /// Whether an error has [overtaken](Self::mark_overtaken_by_error) this record, which still has to be written (B1).
    pub(crate) fn is_overtaken_by_error(&self) -> bool {
        lock(&self.state.last_before_error).is_some_and(|last| self.record_id <= last)
    }

    #[inline]
    pub(crate) fn shares_subscription(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.state.context, &other.state.context)
    }

    /// Whether the records exist only for this subscription, so that a sink has nothing to resume.
    pub(crate) fn is_ephemeral(&self) -> bool {
        self.state.context.service.is_ephemeral()
    }
}

/// For the sinks of the library.
impl ShardHandle {
    pub(crate) fn stream(&self) -> &Arc<str> {
        &self.state.context.stream
    }

    pub(crate) fn sink_key(&self) -> crate::position::resume::SinkKey {
        self.state.sink_key()
    }

    /// Notes that the sink has stored this position with its records.
    pub(crate) fn on_sink_commit(&self, position: &SinkPosition) {
        self.on_sink_success();
        self.on_position_stored(position);
    }

    /// Ends the failure of [`sink_denied`](Self::sink_denied).
    pub(crate) fn on_sink_success(&self) {
        self.state.clear_lasting_sink_failure();
    }

    /// Notes a failed write that only a person can end. The health shows it, and the stream once it lasts (X2).
    pub(crate) fn on_sink_denied(&self, reason: impl std::fmt::Display) {
        let reason = NackReason::from_message(reason);
        self.state.on_lasting_sink_failure(|failures| self.state.sink_error(failures, &reason));
    }
}

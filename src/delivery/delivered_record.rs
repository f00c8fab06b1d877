//! What an acker knows of its record, and the way of an ack or a nack from there to the shard.
//!
//! A part is a [`DeliveredRecord`] too. Its way leads through the [`SplitRecord`] that holds the whole one.

use std::{
    mem,
    ops::Deref,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::time::Instant;

use crate::{
    config::{
        max_age::TooOld,
        position_sink::PositionSink,
        redelivery::{MAX_REDELIVERY_DELAY, NackReason, step_retry_delay},
    },
    delivery::{
        part_outcomes::{FailedPart, PartOutcomes},
        part_stages::{PartRank, PartStages},
        shard_handle::ShardHandle,
    },
    state::{
        failures::{
            breaker::{AttemptExemption, FailedAttempt},
            evidence::{FailureHistory, FailureTick, ObservedSuccess, StepCall, UserFunction},
            nack::{Disposition, Nack, decide},
        },
        progress::{
            assignment::Assignment,
            settlement::SettlementNotifier,
            stage::{ResequenceStage, StepId},
        },
        queues::events::NackedRecord,
        shard::AfterDiscard,
        verdicts::OpenVerdict,
        watchdog::failed_records::AttemptFailure,
    },
    types::record::RetainedRecord,
    util::mutex::lock,
};

/// A delivered record, and what settling it takes. Boxed, because a delivery moves at every step of a pipeline.
pub(super) struct DeliveredRecord {
    pub(super) handle: ShardHandle,
    pub(super) attempts: u32,
    /// The record was delivered before, whether or not a handler received it.
    pub(super) is_redelivery: bool,
    /// The record as Kinesis returned it, for a redelivery.
    pub(super) record: DeliveryUnit,
    /// An adapter has taken the delivery out of the order of its shard.
    pub(super) is_regrouped: bool,
    pub(super) backoff_kind: BackoffKind,
    /// What has failed, if the delivery is nacked next.
    pub(super) failure_scope: FailureScope,
    /// How many resequencers the delivery has reached.
    pub(super) stage: ResequenceStage,
    /// When the subscription delivered the record. A retry in place does not pass the earlier steps again.
    pub(super) delivered_at: FailureTick,
    /// The call of the last step that has given the whole delivery away, until the record has passed that step.
    pub(super) owning_call: Option<StepCall>,
    pub(super) history: Option<FailureHistory>,
    pub(super) settled: bool,
    /// Tells `buffer_by_key` the outcome of the record.
    pub(super) settlement: Option<SettlementNotifier>,
    /// Tells a test of the handler.
    pub(super) verdict: Option<OpenVerdict>,
}

/// Whether the pause after a failed attempt has jitter (A7).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BackoffKind {
    Fixed,
    Jittered,
}

/// Whether a record fails by itself, or with its whole batch (L10).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FailureScope {
    Record,
    Batch,
}

/// Where a record waits for its next attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryLocation {
    /// In the subscription, which redelivers it.
    Stream,
    /// With the holder of the delivery, if this instance gives the record another attempt.
    Holder,
    /// With the holder of the delivery, also if the record is left to the next owner: the holder then nacks it with all
    /// that is behind it.
    HolderInOrder,
    /// With its step, if this instance gives the record another attempt. The first pauses are short.
    Step,
}

/// Where a delivery finds its record.
pub(super) enum DeliveryUnit {
    Whole(RetainedRecord),
    Part(Arc<SplitRecord>, PartRank),
}

impl Deref for DeliveryUnit {
    type Target = RetainedRecord;

    #[inline]
    fn deref(&self) -> &RetainedRecord {
        match self {
            Self::Whole(record) => record,
            Self::Part(split, _) => &split.whole.record,
        }
    }
}

impl DeliveredRecord {
    #[inline]
    pub(super) fn new(handle: ShardHandle, record: DeliveryUnit, attempts: u32) -> Self {
        Self {
            is_regrouped: false,
            backoff_kind: BackoffKind::Fixed,
            failure_scope: FailureScope::Record,
            stage: ResequenceStage::DELIVERED,
            delivered_at: handle.state.context.breaker.current_tick(),
            handle,
            attempts,
            is_redelivery: false,
            record,
            owning_call: None,
            history: None,
            settled: false,
            settlement: None,
            verdict: None,
        }
    }

    /// Moves the duty to settle out, and leaves a record without any.
    pub(super) fn take(&mut self) -> Self {
        let placeholder = Self::new(self.handle.clone(), DeliveryUnit::Whole(RetainedRecord::clone(&self.record)), 0);
        mem::replace(self, Self { settled: true, ..placeholder })
    }

    /// Settles the record, which has reached the sink if it `is_written`.
    #[inline]
    pub(super) fn settle(&mut self, is_written: bool) {
        match &self.record {
            DeliveryUnit::Part(split, _) if is_written => split.is_written.store(true, Relaxed),
            DeliveryUnit::Part(..) => {}
            DeliveryUnit::Whole(_) if is_written => {
                self.on_ack();
                self.handle.state.ack(&[self.handle.record_id]);
            }
            DeliveryUnit::Whole(_) => self.handle.state.skip(&[self.handle.record_id]),
        }
        self.mark_settled();
    }

    /// Notes that the shard has settled the record.
    #[inline]
    pub(super) fn mark_settled(&mut self) {
        self.settled = true;
        if let DeliveryUnit::Part(split, _) = &self.record {
            split.update_stages(|stages| stages.remove(self.stage));
        } else if let Some(history) = self.history {
            self.handle.state.context.breaker.on_record_recovered(history);
            self.report_recovery();
        }
        if let Some(settlement) = self.settlement.take() {
            settlement.mark_settled();
        }
    }

    /// Tells the watchdog of a success, if the item has spent an attempt before.
    #[cold]
    pub(super) fn report_recovery(&self) {
        if self.attempts > 1 {
            lock(&self.handle.state.context.watchdog.recoveries).record_recovery(Instant::now());
        }
    }

    /// Notes that an attempt of a whole record begins.
    #[inline]
    pub(super) fn open_verdict(&mut self) {
        let Self { handle: ShardHandle { state: shard, .. }, record, verdict, .. } = self;
        if let DeliveryUnit::Whole(record) = record {
            *verdict = shard.context.verdicts.delivered(&shard.id, &record.sequence_number);
        }
    }

    /// Notes what is known of the function that has failed the record, as its next attempt begins.
    pub(super) fn refresh_history(&mut self) {
        let breaker = &self.handle.state.context.breaker;
        breaker.refresh_history(&mut self.history);
        if let DeliveryUnit::Part(split, _) = &self.record {
            breaker.refresh_history(&mut lock(&split.outcomes).history);
        }
    }

    /// Notes that a step gives the delivery to its function. The code behind that step may treat the parts of a record
    /// in different ways, so only the whole record shows that it works.
    #[inline]
    pub(super) fn enter_call(&mut self, step: StepId) {
        if let DeliveryUnit::Whole(_) = self.record {
            self.leave_call();
            self.owning_call = Some(self.handle.start_call(step));
        }
    }

    /// Notes that the delivery has passed the step that gave it away.
    #[inline]
    pub(super) fn leave_call(&mut self) {
        if let Some(call) = self.owning_call.take() {
            self.handle.on_call_success(call);
        }
    }

    /// Notes that the whole record has reached a resequencer or a fold, so that it has passed the program before that.
    #[inline]
    pub(super) fn on_stage_reached(&self, stage: ResequenceStage) {
        let context = &self.handle.state.context;
        if context.breaker.awaits_success() {
            context.on_sink_success(self.handle.state.serial, ObservedSuccess::Arrival(stage, self.delivered_at));
        }
    }

    /// Notes that the whole record is acknowledged.
    #[inline]
    pub(super) fn on_ack(&mut self) {
        if self.handle.state.context.breaker.awaits_success() {
            self.report_ack();
        }
    }

    #[cold]
    fn report_ack(&mut self) {
        self.leave_call();
        let context = &self.handle.state.context;
        // The step that has failed the record may have been replaced by another one since.
        if let Some(history) = self.history {
            context
                .on_sink_success(self.handle.state.serial, ObservedSuccess::Call(history.function, self.delivered_at));
        }
        context.on_sink_success(self.handle.state.serial, ObservedSuccess::Ack(self.delivered_at));
    }

    /// A nack by hand, or one of the library that no function has caused.
    pub(super) fn nack(&mut self, nack: Nack, reason: NackReason, location: RetryLocation) -> Disposition {
        let function = self.owning_call.map_or(UserFunction::Program(self.stage), |call| UserFunction::Step(call.step));
        self.nack_in_function(function, nack, reason, location)
    }

    /// Every nack of a delivery. It stays unsettled if the record waits with its holder.
    pub(super) fn nack_in_function(
        &mut self,
        function: UserFunction,
        nack: Nack,
        reason: NackReason,
        location: RetryLocation,
    ) -> Disposition {
        if let Nack::Unseen | Nack::TooOld(_) = nack {
            self.attempts = self.attempts.saturating_sub(1);
        }
        let mut decided = decide(nack, self.attempts, self.handle.settings());
        if self.backoff_kind == BackoffKind::Jittered
            && nack.requested_delay().is_none()
            && let Disposition::Redeliver(delay) = &mut decided
        {
            let context = &self.handle.state.context;
            let retries_help = lock(&context.watchdog.recoveries).has_recent(Instant::now());
            *delay = context.breaker.jittered_delay(self.attempts, &context.settings.retries, retries_help);
        }
        if let Some(blocked) =
            self.in_place_disposition(nack, decided, location).filter(|in_place| !in_place.is_local())
        {
            self.report_to_watchdog(nack, decided, &reason, location);
            return blocked;
        }
        let mut effective_nack = nack;
        if let Some(delay) = self.check_exemption(function, (nack, decided), &reason, location) {
            let delay = nack.requested_delay().map_or(delay, |requested| requested.min(MAX_REDELIVERY_DELAY));
            self.attempts = self.attempts.saturating_sub(1);
            effective_nack = Nack::Retry(Some(delay));
            decided = Disposition::Redeliver(delay);
        }
        self.report_to_watchdog(nack, decided, &reason, location);
        let in_place = self.in_place_disposition(effective_nack, decided, location);
        let is_retried_alone = in_place.is_some() && matches!(self.record, DeliveryUnit::Part(..));
        OpenVerdict::nacked(&mut self.verdict, nack, &reason, is_retried_alone);
        if let Some(in_place) = in_place {
            return in_place;
        }
        // The key of a rejected record goes on at once, and does not wait for the dead letter. But the position of the
        // next record must not pass it.
        let is_passable = self.handle.settings().position_sink != PositionSink::User;
        let settlement = self.settlement.take_if(|_| nack == Nack::Reject && is_passable);
        let disposition = self.forward_nack(effective_nack, decided, reason);
        if let Some(settlement) = settlement.filter(|_| disposition.is_local()) {
            settlement.mark_settled();
        }
        disposition
    }

    /// None for a whole record.
    pub(super) fn part_id(&self) -> Option<u64> {
        if let DeliveryUnit::Part(_, rank) = self.record { Some(rank.id()) } else { None }
    }

    /// Reports a failed attempt.
    fn report_to_watchdog(&mut self, nack: Nack, decided: Disposition, reason: &NackReason, location: RetryLocation) {
        let is_in_batch = mem::replace(&mut self.failure_scope, FailureScope::Record) == FailureScope::Batch;
        if nack.symptom().is_some() || nack == Nack::Reject {
            let delay = if let Disposition::Redeliver(delay) = decided { delay } else { Duration::ZERO };
            let part = if location == RetryLocation::Stream { None } else { self.part_id() };
            let failure = AttemptFailure {
                reason,
                retry_delay: delay,
                is_deferral: nack.requested_delay().is_some(),
                part,
                is_in_batch,
            };
            self.handle.state.on_attempt_failed(self.handle.record_id, &failure, nack == Nack::Reject);
        }
    }

    /// What becomes of the record, if it waits with its holder.
    fn in_place_disposition(&self, nack: Nack, decided: Disposition, location: RetryLocation) -> Option<Disposition> {
        let Self { handle: ShardHandle { state: shard, record_id, .. }, attempts, .. } = self;
        let disposition =
            (location != RetryLocation::Stream).then(|| shard.peek_disposition(*record_id, nack, decided))?;
        if let (RetryLocation::Step, None, Disposition::Redeliver(backoff)) =
            (location, nack.requested_delay(), disposition)
        {
            return Some(Disposition::Redeliver(backoff.min(step_retry_delay(*attempts))));
        }
        let is_blocked = location == RetryLocation::HolderInOrder && !disposition.is_local();
        (is_blocked || matches!(disposition, Disposition::Redeliver(_))).then_some(disposition)
    }

    /// Tells the breaker of a failure. If the attempt does not count, because the sink may be to blame (B2, B3),
    /// returns the pause before the next one.
    fn check_exemption(
        &mut self,
        function: UserFunction,
        (nack, decided): (Nack, Disposition),
        reason: &NackReason,
        location: RetryLocation,
    ) -> Option<Duration> {
        let Self { handle: ShardHandle { state: shard, record_id, .. }, record, attempts, history, .. } = self;
        let (context, settings) = (&shard.context, &shard.context.settings);
        let (symptom, delay) = (nack.symptom()?, settings.retries.backoff(*attempts));
        if nack.requested_delay().is_some() && !settings.pause_on_outage {
            return None;
        }
        // The breaker is not told of a shard that has left. But its dead letters may still be written.
        if shard.assignment(record_id.generation()) == Assignment::Revoked {
            let is_in_doubt = settings.pause_on_outage || matches!(nack, Nack::Unavailable | Nack::TimedOut);
            return is_in_doubt.then_some(delay);
        }
        let needs_evidence = settings.pause_on_outage || settings.retries.max_attempts.is_some();
        let is_inherited_unsettled = needs_evidence && shard.is_inherited_unsettled(*record_id);
        if is_inherited_unsettled && shard.awaits_listed_records(record_id.generation()) {
            context.breaker.on_skipping_acked_records();
        }
        let is_last_attempt = !decided.is_retry();
        // Without a limit on attempts, counting them would only lengthen the pauses.
        let blocks_end = settings.is_reliable && settings.retries.max_attempts.is_some() && shard.is_ending();
        let mut attempt = FailedAttempt {
            function,
            symptom,
            records: 1,
            is_inherited_unsettled,
            sibling_history: None,
            is_last_attempt,
            blocks_end,
            backoff: delay,
        };
        // The parts of a record count as one. In a step, a part that failed earlier makes no other one suspect.
        let exemption = match record {
            DeliveryUnit::Whole(_) => context.breaker.on_failure(attempt, history, reason),
            DeliveryUnit::Part(split, _) if location == RetryLocation::Step => {
                let mut parts = lock(&split.outcomes);
                attempt.sibling_history = parts.last_counted;
                let exemption = context.breaker.on_failure(attempt, history, reason);
                parts.last_counted =
                    parts.last_counted.into_iter().chain(*history).max_by_key(|part| part.last_failure);
                exemption
            }
            DeliveryUnit::Part(split, _) => {
                context.breaker.on_failure(attempt, &mut lock(&split.outcomes).history, reason)
            }
        };
        context.warn_if_sink_fails();
        if nack == Nack::Unavailable {
            shard.on_unavailable(function, reason);
        }
        if blocks_end && exemption.is_none() && context.breaker.is_open() {
            context.warn_of_attempts_in_outage(&shard.id, reason);
        }
        match exemption? {
            AttemptExemption::Outage(delay) => Some(delay),
            AttemptExemption::NeedsOtherRecords => {
                shard.discard_acks(
                    record_id.generation(),
                    AfterDiscard::Rewind,
                    "no other records can show that the sink works",
                );
                Some(delay)
            }
            AttemptExemption::NoEvidence(delay) => {
                context.warn_of_exempt_last_attempt(&shard.id, &record.sequence_number, reason);
                Some(delay)
            }
        }
    }

    /// Passes the duty on: that of a part to its record, and that of a record to its shard.
    fn forward_nack(&mut self, nack: Nack, decided: Disposition, reason: NackReason) -> Disposition {
        self.settled = true;
        let Self {
            handle: ShardHandle { state: shard, record_id, .. },
            attempts,
            record,
            settlement,
            stage,
            history,
            ..
        } = self;
        let settlement = settlement.take().inspect(SettlementNotifier::mark_nacked);
        if let DeliveryUnit::Part(split, _) = record {
            split.on_part_failed(*stage, FailedPart { attempts: *attempts, nack, decided, reason }, settlement);
            return if shard.assignment(record_id.generation()).allows_delivery() {
                decided
            } else {
                Disposition::Stale
            };
        }
        // A record that waits must not keep its whole page in memory.
        let record = if nack == Nack::TooOld(TooOld::Skip) { RetainedRecord::clone(record) } else { record.detached() };
        let nacked = NackedRecord {
            record_id: *record_id,
            shard: shard.id.clone(),
            _counted: shard.returned_bytes.track(&record),
            record,
            attempts: *attempts,
            history: *history,
            is_rejected: nack == Nack::Reject,
            reason,
            dead_letter_error: None,
            settlement,
        };
        shard.apply_nack(nacked, nack, decided)
    }
}

/// A record that was split. Its parts share it, and the last one to go settles it (A9). It tells the shard its stage
/// under its own lock, so that the changes arrive in order.
pub(super) struct SplitRecord {
    pub(super) whole: DeliveredRecord,
    /// The bytes of the record that each part stands for.
    pub(super) bytes_per_part: usize,
    /// A part has reached the sink. `Relaxed` suffices: only `drop` reads the flag, and the `Arc` orders the stores
    /// of all parts before that.
    is_written: AtomicBool,
    pub(super) outcomes: Mutex<PartOutcomes>,
}

impl SplitRecord {
    pub(super) fn new(whole: DeliveredRecord, parts: usize) -> Self {
        let mut outcomes = PartOutcomes { history: whole.history, ..PartOutcomes::default() };
        outcomes.stages.add(whole.stage, parts);
        let bytes_per_part = whole.record.bytes() / parts.max(1);
        Self { whole, bytes_per_part, is_written: false.into(), outcomes: outcomes.into() }
    }

    /// Changes the open parts. Returns the stage of the record, or none if a part has failed or none is open.
    pub(super) fn update_stages(&self, update: impl FnOnce(&mut PartStages)) -> Option<ResequenceStage> {
        let (whole, mut outcomes) = (&self.whole, lock(&self.outcomes));
        let before = outcomes.stages.min_stage();
        update(&mut outcomes.stages);
        let stage = outcomes.stages.min_stage().filter(|_| outcomes.worst_failure.is_none())?;
        if Some(stage) > before {
            _ = whole.handle.state.reach_stage(whole.handle.record_id, stage);
            whole.on_stage_reached(stage);
        } else if Some(stage) < before {
            whole.handle.state.reset_stage(whole.handle.record_id, stage, false);
        }
        Some(stage)
    }

    /// Notes that a part at this stage was nacked.
    fn on_part_failed(&self, stage: ResequenceStage, part: FailedPart, settlement: Option<SettlementNotifier>) {
        let (whole, mut outcomes) = (&self.whole, lock(&self.outcomes));
        let is_retried = part.decided.is_retry();
        outcomes.stages.remove(stage);
        outcomes.add_failure(part, settlement);
        if is_retried {
            outcomes.is_retried = true;
            whole.handle.state.reset_stage(whole.handle.record_id, ResequenceStage::DELIVERED, outcomes.is_folded);
        }
        whole.handle.state.on_part_failed();
    }

    /// Notes that a fold is about to take a part. Returns whether it is the last open one, or none if the record comes
    /// again anyway.
    pub(super) fn enter_fold(&self, stores_position: bool) -> Option<bool> {
        let mut outcomes = lock(&self.outcomes);
        outcomes.is_folded |= stores_position && !outcomes.is_retried;
        (!outcomes.is_retried).then(|| outcomes.stages.open() == 1)
    }

    /// How many parts are open. None if one has failed.
    pub(super) fn open_parts(&self) -> Option<usize> {
        let outcomes = lock(&self.outcomes);
        outcomes.worst_failure.is_none().then(|| outcomes.stages.open())
    }
}

impl Drop for SplitRecord {
    fn drop(&mut self) {
        let outcomes = mem::take(self.outcomes.get_mut().unwrap_or_else(PoisonError::into_inner));
        let whole = &mut self.whole;
        whole.history = outcomes.history;
        SettlementNotifier::adopt_parts(&mut whole.settlement, outcomes.settlements);
        let Some(FailedPart { attempts, nack, decided, reason }) = outcomes.worst_failure else {
            return whole.settle(*self.is_written.get_mut());
        };
        whole.attempts = attempts;
        whole.forward_nack(nack, decided, reason);
    }
}

//! Decides whether a failed attempt counts, and holds a last attempt until the sink's check has answered (B2, B3).
//!
//! **An earlier attempt does not wait for the answer,** which would delay every retry by up to a second. It is charged
//! at once, and refunded if the check fails.

use std::{
    mem,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use tokio::select;

use crate::{
    config::{
        position_sink::PositionSink,
        redelivery::{NackReason, missing_sink_check},
        timing::MAX_OUTAGE_BACKOFF,
    },
    delivery::{
        delivered_record::{DeliveredRecord, DeliveryUnit, FailureScope, RetryLocation},
        step::OpenReadGuard,
    },
    engine::state::{
        failures::{
            breaker::{AttemptVerdict, FailedAttempt},
            check::UncheckedAttempts,
            nack::{Disposition, Nack, decide},
            streak::{Culprit, FailureSymptom},
            successes::UserFunction,
        },
        progress::{assignment::Assignment, stage::ResequenceStage},
    },
};

/// What becomes of a nack.
pub(super) enum Judgement {
    /// The nack takes its usual course.
    Stands,
    /// The attempt does not count, and the next one follows after this delay.
    Exempt(Duration),
    /// The record is given up unless the failure turns out to be an outage.
    Undecided,
}

impl DeliveredRecord {
    /// Reports a failed attempt to the circuit breaker, and decides whether it counts towards `max_attempts`.
    pub(super) fn judge(
        &mut self,
        function: UserFunction,
        (nack, decided): (Nack, Disposition),
        reason: &NackReason,
        location: RetryLocation,
    ) -> Judgement {
        // A postponement says nothing about the sink.
        let Some(symptom) = nack.symptom().filter(|_| nack.requested_delay().is_none()) else {
            return Judgement::Stands;
        };
        let backoff = self.handle.settings().retries.backoff(self.attempts).min(MAX_OUTAGE_BACKOFF);
        // Failures of a revoked shard are not reported to the breaker. Its dead letters may still be written though, so
        // exempt the failure, which could be caused by an outage.
        if self.handle.assignment() == Assignment::Revoked {
            return Judgement::Exempt(backoff);
        }
        // A custom sink may store a position after a record that it expects to become a dead letter.
        let is_first_drop =
            nack == Nack::Dropped && !self.is_redelivery && self.handle.settings().position_sink != PositionSink::User;
        let was_in_batch = self.has_failed_in_batch();
        let verdict = self.report_to_breaker(function, symptom, reason);
        self.handle.state.context.warn_if_sink_fails();
        match verdict {
            AttemptVerdict::Exempt(until_probe) => Judgement::Exempt(backoff.max(until_probe)),
            // A first drop may be a cancellation, and nothing has kept the record apart from the others of its batch.
            _ if !decided.is_retry() && (is_first_drop || !was_in_batch && self.has_failed_in_batch()) => {
                Judgement::Exempt(backoff)
            }
            // No answer could save the record any more.
            _ if matches!(&self.record, DeliveryUnit::Part(split, _) if split.is_given_up()) => Judgement::Stands,
            AttemptVerdict::CountsIfCheckPasses(answer) => {
                let earlier = self.unchecked.take().filter(|earlier| earlier.answer.get() != Some(&true));
                self.unchecked = Some(UncheckedAttempts { count: 1 + earlier.map_or(0, |it| it.count), answer });
                if decided.is_retry() { Judgement::Stands } else { Judgement::Undecided }
            }
            AttemptVerdict::Counts if decided.is_retry() => Judgement::Stands,
            AttemptVerdict::Counts => {
                let is_step_panic = nack == Nack::Panicked && matches!(function, UserFunction::Step(_));
                self.judge_without_check(is_step_panic, reason, location, backoff)
            }
        }
    }

    fn has_failed_in_batch(&self) -> bool {
        self.history.is_some_and(|history| history.has_failed_in_batch)
    }

    /// Judges a last attempt in a subscription that needs no check: it has a built-in sink, or no dead letters.
    fn judge_without_check(
        &self,
        is_step_panic: bool,
        reason: &NackReason,
        location: RetryLocation,
        backoff: Duration,
    ) -> Judgement {
        let settings = self.handle.settings();
        match location {
            _ if !matches!(settings.position_sink, PositionSink::BuiltIn(_)) => Judgement::Stands,
            // A database sink decides by its trials (Z6).
            RetryLocation::HoldingAdapterInOrder if self.stage == ResequenceStage::SINK => Judgement::Undecided,
            _ if !settings.retries.has_dead_letters() => Judgement::Stands,
            // A synchronous function, such as a decoder or an encoder, calls no service.
            RetryLocation::Subscription if is_step_panic => Judgement::Stands,
            _ => {
                // A first failure may be a panic that ends the program, which the crash search has to count (A18).
                if self.is_redelivery {
                    let cause = format!("a step before the sink keeps failing a record with {:?}", reason.redacted());
                    self.handle.fail(missing_sink_check(cause));
                }
                Judgement::Exempt(backoff)
            }
        }
    }

    fn report_to_breaker(
        &mut self,
        function: UserFunction,
        symptom: FailureSymptom,
        reason: &NackReason,
    ) -> AttemptVerdict {
        let (shard, has_attempt_limit) = (&self.handle.state, self.handle.settings().retries.has_attempt_limit());
        let culprit = match self.group {
            // The good records around it were skipped (A17).
            _ if shard.is_inherited_unsettled(self.handle.record_id) => Culprit::Known,
            // The failures of one group, such as a tenant, must not pause the other groups. With limited attempts they
            // still do, because only the pause keeps a limit on the rate from using them up.
            Some(group) if symptom == FailureSymptom::Error && !has_attempt_limit => Culprit::Group(group),
            _ => Culprit::Record(self.handle.key()),
        };
        let is_in_batch =
            self.failure_scope == FailureScope::Batch && matches!(function, UserFunction::ManuallySettlingCode(_));
        let attempt = FailedAttempt { function, symptom, culprit, is_in_batch, start_tick: self.delivered_at };
        shard.context.breaker.on_failure(attempt, &mut self.history, reason)
    }

    /// Refunds the earlier attempts for which the check has failed meanwhile.
    pub(super) fn refund_outage_attempts(&mut self) {
        if let Some(exempt) = self.unchecked.take_if(|unchecked| unchecked.answer.get() == Some(&false)) {
            self.attempts = self.attempts.saturating_sub(exempt.count).max(1);
        }
    }

    /// Ends the wait of an undecided last attempt. Unless the check has passed, its attempts are refunded. Returns the
    /// nack, with what becomes of the record now.
    pub(super) fn take_undecided(&mut self) -> Option<(Nack, Disposition, NackReason)> {
        let (nack, reason) = *self.undecided.take()?;
        if let Some(exempt) = self.unchecked.take().filter(|unchecked| unchecked.answer.get() != Some(&true)) {
            self.attempts = self.attempts.saturating_sub(exempt.count);
        }
        let decided = match decide(nack, self.attempts, self.handle.settings()) {
            Disposition::Redeliver(backoff) => Disposition::Redeliver(backoff.min(MAX_OUTAGE_BACKOFF)),
            given_up => given_up,
        };
        Some((nack, decided, reason))
    }

    /// Hands an undecided last attempt that no step keeps to a task, which nacks it once the check has answered.
    pub(super) fn await_check_in_task(&mut self, nack: Nack, decided: Disposition) {
        let is_wanted = self.handle.state.peek_disposition(self.handle.record_id, nack, decided).is_local();
        let (context, answer) = (Arc::clone(&self.handle.state.context), self.unchecked.clone().map(|it| it.answer));
        let waiting = WaitingAttempt::new(self.take());
        if let Some((runtime, answer)) = context.check_runtime.get().cloned().zip(answer).filter(|_| is_wanted) {
            runtime.spawn(async move {
                select! {
                    biased;
                    _ = answer.wait() => {}
                    _ = context.lifecycle.wait_over() => {}
                }
                drop(waiting);
            });
        }
    }

    /// Tells the resequencers that this delivery is at `stage`.
    fn set_stage(&mut self, stage: ResequenceStage) {
        let (before, shard) = (mem::replace(&mut self.stage, stage), &self.handle.state);
        if let DeliveryUnit::Part(split, _) = &self.record {
            split.update_stages(|parts| {
                parts.stages.remove(before);
                parts.stages.add(stage, 1);
            });
        } else if stage < before {
            shard.reset_stage(self.handle.record_id, stage, false);
        } else if stage > before {
            _ = shard.reach_stage(self.handle.record_id, stage);
        }
    }
}

/// A failed last attempt that waits for the check. Dropping it carries out the nack.
///
/// The record stays in flight, so that a drain waits for its dead letter. But it may be retried, so keyed steps and
/// resequencers already hold later records back.
struct WaitingAttempt {
    delivered: DeliveredRecord,
    stage: ResequenceStage,
    _open_read: Option<OpenReadGuard>,
}

impl WaitingAttempt {
    fn new(mut delivered: DeliveredRecord) -> Self {
        let stage = delivered.stage;
        if let Some(settlement) = &delivered.settlement {
            settlement.mark_nacked();
        }
        delivered.set_stage(ResequenceStage::DELIVERED);
        // The record of a part may have other parts in the pipeline.
        let records = usize::from(delivered.part_id().is_none());
        delivered.handle.state.context.pipeline.awaiting_check.fetch_add(records, Relaxed);
        Self { _open_read: OpenReadGuard::for_shard(&delivered.handle), delivered, stage }
    }
}

impl Drop for WaitingAttempt {
    fn drop(&mut self) {
        let records = usize::from(self.delivered.part_id().is_none());
        self.delivered.handle.state.context.pipeline.awaiting_check.fetch_sub(records, Relaxed);
        let Some((nack, decided, reason)) = self.delivered.take_undecided() else { return };
        if !decided.is_retry() {
            self.delivered.set_stage(self.stage);
        }
        self.delivered.give_back(nack, decided, reason);
    }
}

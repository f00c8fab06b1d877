//! The path of a nack: gathers the facts, lets [`judge`] decide, and carries out its verdict. A last attempt is held
//! until the sink's check has answered (B2, B3).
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
        delivered_record::{BackoffKind, DeliveredRecord, DeliveryUnit, FailureScope},
        open_read::OpenReadGuard,
    },
    engine::state::{
        failures::{
            breaker::{AttemptVerdict, FailedAttempt},
            check::UncheckedAttempts,
            judge::{Charge, Evidence, FailedCode, Failure, NackDecision, RetryLocation, judge},
            nack::{Disposition, Nack, decide},
            streak::{Culprit, FailureSymptom},
            successes::UserFunction,
        },
        progress::{assignment::Assignment, stage::ResequenceStage},
        shard::SinkProbeOutcome,
        verdicts::OpenVerdict,
        watchdog::failed_records::AttemptFailure,
    },
    util::count_guard::CountGuard,
};

impl DeliveredRecord {
    /// Nacks the delivery when the caller does not name the function that failed: either the user nacks by hand, or the
    /// library nacks for its own reasons.
    ///
    /// A failure is attributed to the user code at the delivery's stage.
    pub(super) fn nack(&mut self, nack: Nack, reason: NackReason) -> Disposition {
        self.nack_in_function(UserFunction::ManuallySettlingCode(self.stage), nack, reason, RetryLocation::Subscription)
    }

    /// Nacks the delivery as a failure of `function`, and returns what happens to the record. Every nack of a delivery
    /// goes through this method.
    ///
    /// If `location` keeps the record in the caller's adapter, the delivery stays unsettled. Otherwise the nack is
    /// forwarded to the shard or the split record.
    pub(super) fn nack_in_function(
        &mut self,
        function: UserFunction,
        nack: Nack,
        reason: NackReason,
        location: RetryLocation,
    ) -> Disposition {
        if self.probe.is_some() {
            self.handle.state.on_probe_outcome(SinkProbeOutcome::Failed);
            // A probe is not redelivered, so its key must not wait for that.
            if let Some(settlement) = self.settlement.take() {
                settlement.mark_settled();
            }
            self.forward_nack(nack, Disposition::Stale, reason, false);
            return Disposition::Stale;
        }
        let failure = self.end_attempt(nack, location);
        let if_counted = judge(failure, None, self.handle.settings());
        if let Some(blocked) = if_counted.in_step.filter(|in_step| !in_step.is_local()) {
            self.report_to_watchdog(nack, if_counted.decided, &reason, location);
            return blocked;
        }
        let verdict = self.judge_with_evidence(function, failure, &reason).unwrap_or(if_counted);
        self.report_to_watchdog(nack, verdict.decided, &reason, location);
        let is_retried_alone = verdict.in_step.is_some() && self.part_id().is_some();
        OpenVerdict::on_nacked(&mut self.verdict, nack, &reason, is_retried_alone);
        match verdict.in_step {
            Some(in_step) => in_step,
            None if verdict.is_undecided => {
                self.await_check_in_task(failure.restrict(nack, if_counted.decided).is_local());
                if_counted.decided
            }
            None => self.give_back(verdict.nack, verdict.decided, reason),
        }
    }

    /// Takes back the attempts that do not count whatever the cause of this nack is, and returns the facts about it.
    fn end_attempt(&mut self, nack: Nack, location: RetryLocation) -> Failure {
        self.refund_outage_attempts();
        // A step that gives up an undecided attempt must not give up its record.
        let is_undecided = self.undecided.take().is_some();
        if is_undecided || matches!(nack, Nack::NeverReachedHandler | Nack::TooOld(_) | Nack::Retry(Some(_))) {
            self.attempts = self.attempts.saturating_sub(1);
        }
        let (shard, context) = (&self.handle.state, &self.handle.state.context);
        let has_jitter =
            self.backoff_kind == BackoffKind::Jittered && nack.may_retry() && nack.requested_delay().is_none();
        Failure {
            nack,
            attempts: self.attempts,
            jittered_backoff: has_jitter
                .then(|| context.breaker.jittered_delay(self.attempts, &context.settings.retries)),
            location,
            assignment: shard.peek_assignment(self.handle.record_id),
            accepts_dead_letters: context.drain_accepts_dead_letters(),
        }
    }

    /// Reports a failed attempt to the circuit breaker, and books the verdict. Returns `None` if no attempt has failed.
    fn judge_with_evidence(
        &mut self,
        function: UserFunction,
        failure: Failure,
        reason: &NackReason,
    ) -> Option<NackDecision> {
        let Failure { nack, location, .. } = failure;
        // A postponement says nothing about the sink.
        let symptom = nack.symptom().filter(|_| nack.requested_delay().is_none())?;
        // A custom sink may store a position after a record that it expects to become a dead letter.
        let is_first_drop =
            nack == Nack::Dropped && !self.is_redelivery && self.handle.settings().position_sink != PositionSink::User;
        let was_in_batch = self.has_failed_in_batch();
        let breaker_verdict = self.report_to_breaker(function, symptom, reason);
        let evidence = Evidence {
            breaker_verdict,
            may_be_bystander: is_first_drop || !was_in_batch && self.has_failed_in_batch(),
            is_given_up: matches!(&self.record, DeliveryUnit::Part(split, _) if split.is_given_up()),
            failed_code: match (location, nack, function) {
                (RetryLocation::HoldingAdapterInOrder, ..) if self.stage == ResequenceStage::SINK => {
                    FailedCode::PositionSink
                }
                (RetryLocation::Subscription, Nack::Panicked, UserFunction::Step(_)) => FailedCode::Computation,
                _ => FailedCode::Other,
            },
        };
        let verdict = judge(failure, Some(&evidence), self.handle.settings());
        self.attempts = verdict.attempts;
        if let AttemptVerdict::CountsIfCheckPasses(answer) = evidence.breaker_verdict
            && verdict.charge == Charge::UnlessCheckFails
        {
            let earlier = self.unchecked.take().filter(|earlier| earlier.answer.get() != Some(&true));
            self.unchecked = Some(UncheckedAttempts { count: 1 + earlier.map_or(0, |it| it.count), answer });
        }
        // A drop before a close is a failure, even if the check answers during that close.
        let failed = if nack == Nack::Dropped { Nack::Retry(None) } else { nack };
        self.undecided = verdict.is_undecided.then(|| Box::new((failed, reason.clone())));
        // A first failure may be a panic that ends the program, which the crash search has to count (A18).
        if matches!(verdict.charge, Charge::LacksCheck(_)) && self.is_redelivery {
            let cause = format!("a step before the sink keeps failing a record with {:?}", reason.redacted());
            self.handle.fail(missing_sink_check(cause));
        }
        Some(verdict)
    }

    fn has_failed_in_batch(&self) -> bool {
        self.history.is_some_and(|history| history.has_failed_in_batch)
    }

    /// Forwards a nack whose disposition is final, and returns what happens to the record.
    pub(super) fn give_back(&mut self, nack: Nack, decided: Disposition, reason: NackReason) -> Disposition {
        // A rejected record releases its key immediately, without waiting for the dead letter. The exception is a sink
        // in which the user stores positions: the next record's position must not pass the rejected record. A part
        // without attempts does so too, because the dead letter is written only after the parts behind it.
        let is_passable = self.handle.settings().position_sink != PositionSink::User;
        let is_exhausted_part =
            self.part_id().is_some() && nack.symptom().is_some() && decided == Disposition::DeadLetter;
        let settlement = self.settlement.take_if(|_| (nack == Nack::Reject || is_exhausted_part) && is_passable);
        let disposition = self.forward_nack(nack, decided, reason, false);
        if let Some(settlement) = settlement.filter(|_| disposition.is_local()) {
            settlement.mark_settled();
        }
        disposition
    }

    /// Reports a failed attempt or a rejection to the watchdog, which detects stalls, and resets `failure_scope`. Other
    /// kinds of nack are not reported.
    fn report_to_watchdog(&mut self, nack: Nack, decided: Disposition, reason: &NackReason, location: RetryLocation) {
        let is_in_batch = mem::replace(&mut self.failure_scope, FailureScope::Record) == FailureScope::Batch;
        if nack.symptom().is_some() || nack == Nack::Reject {
            let delay = if let Disposition::Redeliver(delay) = decided { delay } else { Duration::ZERO };
            let part = if location == RetryLocation::Subscription { None } else { self.part_id() };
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

    fn report_to_breaker(
        &mut self,
        function: UserFunction,
        symptom: FailureSymptom,
        reason: &NackReason,
    ) -> AttemptVerdict {
        // The breaker hears nothing of a revoked shard. Its dead letters may still be written though, so exempt the
        // failure, which could be caused by an outage.
        if self.handle.assignment() == Assignment::Revoked {
            return AttemptVerdict::Exempt(Duration::ZERO);
        }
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
        let verdict = shard.context.breaker.on_failure(attempt, &mut self.history, reason);
        shard.context.warn_if_sink_fails();
        verdict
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
    /// Unless the answer `is_wanted`, the nack follows at once.
    fn await_check_in_task(&mut self, is_wanted: bool) {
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
    /// Set for a part, which `awaiting_check` leaves out.
    _task: Option<CountGuard>,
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
        let task = delivered.part_id().map(|_| delivered.handle.count_task());
        Self { _open_read: OpenReadGuard::for_shard(&delivered.handle), _task: task, delivered, stage }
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

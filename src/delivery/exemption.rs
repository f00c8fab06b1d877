//! Decides whether a failed attempt counts, and gets evidence for a record whose attempt does not (B2, B3).

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use crate::{
    config::{
        position_sink::PositionSink,
        redelivery::NackReason,
        timing::{MAX_OUTAGE_BACKOFF, REPEAT_PROBE_INTERVAL},
    },
    delivery::delivered_record::{DeliveredRecord, DeliveryUnit, RetryLocation},
    engine::state::{
        failures::{
            breaker::{AttemptExemption, FailedAttempt},
            evidence::{FailureHistory, UserFunction},
            evidence_wait::{EvidenceSource, ProbeTarget},
            nack::{Disposition, Nack},
            streak::FailureSymptom,
        },
        progress::{assignment::Assignment, stage::ResequenceStage},
    },
    util::mutex::lock,
};

/// The place of a failure in the pipeline, which decides whether a probe may be sent to it.
#[derive(Clone, Copy, Debug)]
struct FailureSite {
    /// The number of resequencers before the function, and the last stage that any record has reached.
    stage: ResequenceStage,
    last_stage: ResequenceStage,
    /// Whether the function belongs to a step that retries in place, which drops the probe after its call.
    is_retried_in_step: bool,
    /// Whether the user's code owns the delivery, and settles it by hand.
    is_manual: bool,
    is_panic: bool,
}

impl FailureSite {
    /// Returns whether a probe is certain to be dropped before it could count twice. `stores_positions` describes the
    /// sink, and `has_sets` is `true` if the pipeline has filled an `AckSet`.
    fn allows_probe(self, stores_positions: bool, has_sets: bool) -> bool {
        let has_fold_or_sink = self.last_stage == ResequenceStage::SINK;
        if self.is_retried_in_step {
            true
        } else if stores_positions {
            // A panic may come from a function of the fold or the batches, which drop the probe after that call.
            self.stage < self.last_stage || self.is_panic && has_fold_or_sink
        } else {
            // The user adds a record to a file or a window before the library sees it in an `AckSet`.
            !has_sets || has_fold_or_sink || !self.is_manual && !self.is_panic
        }
    }
}

impl DeliveredRecord {
    /// Reports a failure to the circuit breaker, and checks whether the attempt is exempt because the sink may be at
    /// fault. An exempt attempt does not count towards `max_attempts`, so that an outage does not turn good records
    /// into dead letters.
    ///
    /// Returns the delay before the next attempt if this attempt is exempt. Returns `None` if the attempt counts, or if
    /// the nack is not a failed attempt.
    pub(super) fn check_exemption(
        &mut self,
        function: UserFunction,
        (nack, decided): (Nack, Disposition),
        reason: &NackReason,
        location: RetryLocation,
    ) -> Option<Duration> {
        // A postponement says nothing about the sink.
        let symptom = nack.symptom().filter(|_| nack.requested_delay().is_none())?;
        let retries = &self.handle.settings().retries;
        let (backoff, has_attempt_limit) = (retries.backoff(self.attempts), retries.has_attempt_limit());
        // Failures of a revoked shard are not reported to the breaker. Its dead letters may still be written though, so
        // exempt the failure, which could be caused by an outage.
        if self.handle.assignment() == Assignment::Revoked {
            return Some(backoff);
        }
        let attempt = FailedAttempt {
            // The failures of one group, such as a tenant, must not pause the other groups. With limited attempts they
            // still do, because only the pause keeps an outage of all groups from using them up.
            group: self.group.filter(|_| symptom == FailureSymptom::Error && !has_attempt_limit),
            function,
            symptom,
            records: 1,
            is_inherited_unsettled: self.handle.state.is_inherited_unsettled(self.handle.record_id),
            sibling_history: None,
            is_last_attempt: !decided.is_retry(),
            backoff,
        };
        let (exemption, history) = self.report_to_breaker(attempt, reason, location);
        let shard = &self.handle.state;
        shard.context.warn_if_sink_fails();
        if nack == Nack::Unavailable {
            shard.on_unavailable(function, reason);
        }
        let (AttemptExemption::Outage(delay) | AttemptExemption::NoEvidence(delay)) = exemption?;
        if exemption == Some(AttemptExemption::NoEvidence(delay)) {
            // Evidence could no longer save the record, and each of its parts would wait for a probe of its own.
            if matches!(&self.record, DeliveryUnit::Part(split, _) if split.is_given_up()) {
                return None;
            }
            shard.context.warn_of_exempt_last_attempt(&shard.id, &self.record.sequence_number, reason);
        }
        match history.filter(|_| has_attempt_limit && self.handle.is_running()) {
            Some(history) => {
                let source = self.evidence_source(function, nack, location);
                self.await_evidence(history, (source, location), reason, delay)
            }
            None => Some(delay),
        }
    }

    /// Passes a failed attempt to the breaker. Returns its exemption, and the history that it has updated.
    fn report_to_breaker(
        &mut self,
        mut attempt: FailedAttempt,
        reason: &NackReason,
        location: RetryLocation,
    ) -> (Option<AttemptExemption>, Option<FailureHistory>) {
        let breaker = &self.handle.state.context.breaker;
        let DeliveryUnit::Part(split, _) = &self.record else {
            return (breaker.on_failure(attempt, &mut self.history, reason), self.history);
        };
        // The parts of a record count as one record towards an outage. Parts that a step retries in place keep separate
        // histories, so that one part's failure does not make another part suspect.
        let mut parts = lock(&split.outcomes);
        if location != RetryLocation::CallingStep {
            return (breaker.on_failure(attempt, &mut parts.history, reason), parts.history);
        }
        attempt.sibling_history = parts.last_counted;
        let exemption = breaker.on_failure(attempt, &mut self.history, reason);
        parts.last_counted = parts.last_counted.into_iter().chain(self.history).max_by_key(|part| part.last_failure);
        (exemption, self.history)
    }

    /// Returns whether a step of the library makes later records wait for this one.
    fn holds_up_later_records(&self, location: RetryLocation) -> bool {
        self.settlement.is_some()
            || self.handle.settings().position_sink != PositionSink::None
            || location == RetryLocation::HoldingAdapterInOrder
            || self.stage < self.handle.state.context.last_stage()
    }

    /// Returns where the evidence for this record's failure in `function` can come from.
    fn evidence_source(&self, function: UserFunction, nack: Nack, location: RetryLocation) -> EvidenceSource {
        let (shard, context) = (&self.handle.state, &self.handle.state.context);
        let position_sink = &context.settings.position_sink;
        let last_stage = match position_sink {
            PositionSink::BuiltIn(_) => ResequenceStage::SINK,
            PositionSink::None | PositionSink::User => context.pipeline.reached_stage(),
        };
        // A step that ends the pipeline moves the records that it holds back to an earlier stage.
        let is_held = matches!(location, RetryLocation::HoldingAdapter | RetryLocation::HoldingAdapterInOrder);
        let site = FailureSite {
            stage: if is_held { last_stage } else { self.stage },
            last_stage,
            is_retried_in_step: location == RetryLocation::CallingStep,
            is_manual: self.owning_call.is_some() || matches!(function, UserFunction::ManuallySettlingCode(_)),
            is_panic: nack == Nack::Panicked && location == RetryLocation::Subscription,
        };
        if !shard.is_blocked_by_failures(self.holds_up_later_records(location) || site.is_manual, self.record.bytes()) {
            EvidenceSource::NewRecord
        } else if site.allows_probe(*position_sink != PositionSink::None, context.pipeline.has_sets.load(Relaxed)) {
            let needs_drain = self.settlement.is_none() && location == RetryLocation::Subscription;
            EvidenceSource::Probe(shard.id.clone(), ProbeTarget { function, stage: site.stage, needs_drain })
        } else {
            EvidenceSource::Nowhere
        }
    }

    /// Makes an exempt record wait for evidence from `source`, and ends a job that has waited too long. Returns the
    /// delay before the next attempt, which is at most `delay`, or `None` if the attempt counts after all.
    fn await_evidence(
        &self,
        history: FailureHistory,
        (source, location): (EvidenceSource, RetryLocation),
        reason: &NackReason,
        delay: Duration,
    ) -> Option<Duration> {
        let (shard, context) = (&self.handle.state, &self.handle.state.context);
        let (settings, is_outage) = (&context.settings, context.breaker.is_open());
        let is_blocked = source != EvidenceSource::NewRecord;
        let must_not_probe = source == EvidenceSource::Nowhere;
        // The sooner an attempt follows a probe, the more the probe says about it.
        let delay = if is_blocked && !must_not_probe { delay.min(MAX_OUTAGE_BACKOFF) } else { delay };
        let Some(wait) = context.breaker.await_evidence(history, source) else { return Some(delay) };
        context.events.wake();
        if must_not_probe {
            context.warn_of_missing_probe(&shard.id, "the sink stores positions or fills an `AckSet`");
        }
        // A test may have no other record than the one that always fails.
        let has_test_waited = is_blocked && wait.blocked_for >= settings.patience.min(2 * settings.retries.max_backoff);
        if settings.is_scripted && wait.lacks_probe && !is_outage && has_test_waited {
            return None;
        }
        // A job first waits for a probe and for slow first attempts, which may succeed.
        let awaits_calls = !is_outage && !self.holds_up_later_records(location) && shard.has_untried_records();
        let is_job = settings.stop_at.is_some();
        let is_stuck = is_job && (wait.has_probe_failed || wait.lacks_probe) && !awaits_calls;
        let blocked_for = if is_stuck { wait.blocked_for } else { Duration::ZERO };
        // During an outage, a full step may leave a service's subscription unpolled although its input has not ended.
        let lasted = if is_outage && !is_job { blocked_for } else { blocked_for.max(wait.unpolled_for) };
        if lasted >= settings.patience.max(REPEAT_PROBE_INTERVAL) {
            context.fail_for_lack_of_evidence(&shard.id, lasted, wait.failures, reason);
        }
        Some(delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // B3
    #[test]
    fn a_probe_is_sent_only_if_it_cannot_count_twice() {
        let (first, sink) = (ResequenceStage::DELIVERED, ResequenceStage::SINK);
        let handler = FailureSite {
            stage: first,
            last_stage: first,
            is_retried_in_step: false,
            is_manual: false,
            is_panic: false,
        };
        let (lookup, manual) =
            (FailureSite { is_retried_in_step: true, ..handler }, FailureSite { is_manual: true, ..handler });
        let in_sink = FailureSite { stage: sink, last_stage: sink, ..handler };
        // The site, whether the sink stores positions, whether the pipeline fills sets, and the answer.
        let table = [
            (manual, false, false, true),
            (manual, false, true, false),
            (handler, false, true, true),
            (FailureSite { last_stage: sink, ..manual }, false, true, true),
            (lookup, true, true, true),
            (handler, true, false, false),
            (manual, true, false, false),
            (FailureSite { last_stage: first.next(), ..manual }, true, false, true),
            (in_sink, true, false, false),
            (FailureSite { is_panic: true, ..in_sink }, true, true, true),
        ];
        for row @ (site, stores_positions, has_sets, expected) in table {
            assert_eq!(site.allows_probe(stores_positions, has_sets), expected, "{row:?}");
        }
    }
}

//! The circuit breaker in front of the user's functions (B2, B3): pure, with the time passed in.
//!
//! The breaker keeps a [`FunctionFailureStreak`] for each function that fails, and is open while any of them calls for that. By the
//! rule of [`evidence`](super::evidence), a record is *suspect* if its function has succeeded in a call that began
//! after the record's first failure. A suspect does not count towards an outage, and spends its attempts: the last one
//! only if it began after that success. So a run of poison records opens the breaker once, and is then given up.

use std::ops::RangeInclusive;

use tokio::time::{Duration, Instant};

use crate::{
    config::{
        redelivery::NackReason,
        timing::{FAILURE_RETENTION, MAX_OUTAGE_BACKOFF},
    },
    state::failures::{
        evidence::{FailureHistory, FailureTick, ObservedSuccess, UserFunction},
        probes::{DeliveryFilter, OutageProbes},
        streak::{FailureSymptom, FunctionFailureStreak},
    },
    status::{stall::OutageKind, stats::SinkFailure},
};

/// How many functions are remembered. A program may make a new step for each chunk of its records.
const MAX_TRACKED_FUNCTIONS: usize = 64;

/// A failed attempt.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FailedAttempt {
    pub(crate) function: UserFunction,
    pub(crate) symptom: FailureSymptom,
    /// How many records failed: one, or all records of an `AckSet`.
    pub(crate) records: u64,
    /// The good records around this one were passed over (A17), so it does not count towards an outage.
    pub(crate) is_inherited_unsettled: bool,
    /// When another part of the record last counted towards an outage.
    pub(crate) sibling_history: Option<FailureHistory>,
    /// The record is given up if this attempt counts.
    pub(crate) is_last_attempt: bool,
    /// The record keeps a closed shard or a bounded read from ending, so an outage excuses it only for the grace period
    /// (L12). The records that could end the outage may be waiting for this record.
    pub(crate) blocks_end: bool,
    /// The usual pause before the next attempt.
    pub(crate) backoff: Duration,
}

/// Why an attempt does not count, with the pause before the next one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AttemptExemption {
    Outage(Duration),
    /// The attempt was the last one, and nothing shows that the function works.
    NoEvidence(Duration),
    /// Only the records that were passed over around this leftover can show that the function works (A17).
    NeedsOtherRecords,
}

/// What is known of a function that has failed.
#[derive(Debug)]
struct FunctionHealth {
    function: UserFunction,
    /// When the latest call began that has succeeded.
    last_success: FailureTick,
    /// The last failure, while no success has followed it.
    failure_since_success: Option<(FailureTick, Instant)>,
    streak: Option<FunctionFailureStreak>,
    /// The failures of the last streak that opened the breaker, and whether one of its records has succeeded since.
    /// Then it was no run of poison, and its other records are not suspect.
    last_outage: Option<(RangeInclusive<FailureTick>, bool)>,
}

impl FunctionHealth {
    fn was_in_outage(&self, history: FailureHistory) -> bool {
        self.last_outage
            .as_ref()
            .is_some_and(|(failures, is_confirmed)| *is_confirmed && failures.contains(&history.first_failure))
    }

    fn is_suspected_poison(&self, history: FailureHistory) -> bool {
        history.first_failure <= self.last_success && !self.is_down() && !self.was_in_outage(history)
    }

    fn is_down(&self) -> bool {
        self.streak.as_ref().is_some_and(FunctionFailureStreak::is_outage)
    }

    fn is_open(&self) -> bool {
        self.streak.as_ref().is_some_and(FunctionFailureStreak::is_open)
    }

    /// Ends the streak. Returns when it began, if it has opened the breaker.
    fn end_streak(&mut self, clock: FailureTick) -> Option<Instant> {
        let streak = self.streak.take()?;
        if streak.is_outage() {
            self.last_outage = Some((streak.first_failure..=clock, false));
        }
        streak.is_open().then_some(streak.since)
    }
}

/// Decides from failures and successes whether the sink is down, and whether a failed attempt counts.
#[derive(Debug)]
pub(super) struct Breaker {
    /// `pause_on_outage` is set.
    pause_on_outage: bool,
    /// How long a last attempt waits for a success or for an outage.
    grace_period: Duration,
    seed: u64,
    clock: FailureTick,
    /// The latest delivery of a record that has been acknowledged.
    last_acked: FailureTick,
    /// The function that has failed last is the last one.
    functions: Vec<FunctionHealth>,
    /// Some while the breaker is open.
    probes: Option<OutageProbes>,
}

impl Breaker {
    pub(super) fn new(pause_on_outage: bool, grace_period: Duration, seed: u64) -> Self {
        Self {
            pause_on_outage,
            grace_period,
            seed,
            clock: FailureTick::default(),
            last_acked: FailureTick::default(),
            functions: Vec::new(),
            probes: None,
        }
    }

    pub(super) fn clock(&self) -> FailureTick {
        self.clock
    }

    /// Notes a failure in the breaker and in the `history` of its record.
    pub(super) fn on_failure(
        &mut self,
        attempt: FailedAttempt,
        history: &mut Option<FailureHistory>,
        reason: &NackReason,
        now: Instant,
    ) -> Option<AttemptExemption> {
        let FailedAttempt {
            function,
            symptom,
            records,
            is_inherited_unsettled,
            sibling_history,
            is_last_attempt,
            blocks_end,
            backoff,
        } = attempt;
        let index = self.touch_function(function);
        let health = &mut self.functions[index];
        // A record that fails in one function after another would otherwise wait for new evidence each time.
        let has_failed_elsewhere = history.is_some_and(|history| history.function != function && history.has_later_ack);
        if has_failed_elsewhere && symptom != FailureSymptom::Unavailable && !health.is_down() {
            return None;
        }
        history.take_if(|history| history.function != function || health.was_in_outage(*history));
        if let Some(history) =
            history.filter(|history| symptom != FailureSymptom::Unavailable && health.is_suspected_poison(*history))
        {
            let may_be_outage =
                !history.has_later_success && (self.pause_on_outage || symptom == FailureSymptom::Timeout);
            return (may_be_outage && is_last_attempt)
                .then_some(AttemptExemption::Outage(backoff.min(MAX_OUTAGE_BACKOFF)));
        }
        self.clock.0 += 1;
        let tick = self.clock;
        health.failure_since_success = Some((tick, now));
        let streak = health.streak.get_or_insert_with(|| FunctionFailureStreak::new(tick, self.grace_period, now));
        let is_in_streak =
            |earlier: FailureHistory| earlier.function == function && earlier.last_failure >= streak.first_failure;
        let is_counted = history.is_some_and(is_in_streak) || sibling_history.is_some_and(is_in_streak);
        history
            .get_or_insert(FailureHistory {
                function,
                first_failure: tick,
                last_failure: tick,
                has_later_success: false,
                has_later_ack: false,
            })
            .last_failure = tick;
        if is_inherited_unsettled && !is_counted {
            streak.grew_at = now;
        }
        streak.record_failure(symptom, if is_counted || is_inherited_unsettled { 0 } else { records }, reason, now);
        streak.open_if_due(self.pause_on_outage, tick, now);
        let mut until_probe = Duration::ZERO;
        if streak.is_open() {
            let probes = self.probes.get_or_insert_with(|| OutageProbes::new(self.seed ^ tick.0, now));
            until_probe = probes.on_failure(symptom == FailureSymptom::Unavailable, now);
        }
        // Since leftovers do not count, any panic of one may be the tenth.
        let is_possible_outage = streak.is_possible_outage(self.pause_on_outage)
            || is_inherited_unsettled && symptom == FailureSymptom::Panic;
        if !is_possible_outage {
            None
        } else if is_inherited_unsettled && streak.needs_other_records() {
            Some(AttemptExemption::NeedsOtherRecords)
        } else if blocks_end && streak.has_outlasted_grace() {
            None
        } else if streak.is_outage() {
            Some(AttemptExemption::Outage(backoff.max(until_probe).min(MAX_OUTAGE_BACKOFF)))
        } else if is_last_attempt {
            streak.exempt_last_attempt(backoff, now).map(AttemptExemption::NoEvidence)
        } else {
            None
        }
    }

    /// Makes the log of a function the last one, and returns its index. A log that keeps the breaker open is kept.
    fn touch_function(&mut self, function: UserFunction) -> usize {
        let known = self
            .functions
            .iter()
            .position(|health| health.function == function)
            .map(|index| self.functions.remove(index));
        if self.functions.len() >= MAX_TRACKED_FUNCTIONS
            && let Some(oldest) = self.functions.iter().position(|health| !health.is_open())
        {
            self.functions.remove(oldest);
        }
        let new = FunctionHealth {
            function,
            last_success: FailureTick::default(),
            failure_since_success: None,
            streak: None,
            last_outage: None,
        };
        self.functions.push(known.unwrap_or(new));
        self.functions.len() - 1
    }

    /// Notes a success. Returns how long the sink has failed, if this closes the breaker.
    pub(super) fn on_success(&mut self, success: ObservedSuccess, now: Instant) -> Option<Duration> {
        if let ObservedSuccess::Ack(delivered) = success {
            self.last_acked = self.last_acked.max(delivered);
        }
        let mut failed_since = None;
        for health in &mut self.functions {
            let is_over = if let Some(start_tick) = success.start_tick_for(health.function) {
                // The outage is the failure in question. So a probe that ends it also explains its own failures.
                let is_probe =
                    health.is_open() && self.probes.as_ref().is_some_and(|probes| probes.includes(start_tick));
                let start_tick = if is_probe { self.clock } else { start_tick };
                health.last_success = health.last_success.max(start_tick);
                health.failure_since_success.take_if(|(failure, _)| *failure <= start_tick);
                health.streak.as_ref().is_some_and(|streak| streak.is_ended_by(start_tick, now))
            } else {
                // Records are acknowledged, and none fails in this function any more. It may be gone for good.
                let expiry =
                    if health.is_open() { FAILURE_RETENTION } else { FAILURE_RETENTION.max(self.grace_period) };
                matches!(success, ObservedSuccess::Ack(_))
                    && health.failure_since_success.take_if(|(_, failed_at)| now - *failed_at > expiry).is_some()
            };
            if is_over {
                failed_since = health.end_streak(self.clock).or(failed_since);
            }
        }
        if self.functions.iter().any(FunctionHealth::is_open) {
            return None;
        }
        self.probes = None;
        failed_since.map(|since| now - since)
    }

    /// Notes in the history of a record what is known as its next attempt begins.
    pub(super) fn refresh_history(&self, history: &mut FailureHistory) {
        let health = self.functions.iter().find(|health| health.function == history.function);
        history.has_later_success |= health.is_some_and(|health| history.first_failure <= health.last_success);
        history.has_later_ack =
            history.first_failure <= self.last_acked && !health.is_some_and(|health| health.was_in_outage(*history));
    }

    /// Notes that a record with this history has got through.
    pub(super) fn on_record_recovered(&mut self, history: FailureHistory) {
        let health = self.functions.iter_mut().find(|health| health.function == history.function);
        if let Some((failures, is_confirmed)) = health.and_then(|health| health.last_outage.as_mut()) {
            *is_confirmed |= failures.contains(&history.first_failure);
        }
    }

    /// Whether a record with this history is probably poison.
    pub(super) fn is_suspected_poison(&self, history: FailureHistory) -> bool {
        self.functions.iter().any(|health| health.function == history.function && health.is_suspected_poison(history))
    }

    /// Whether a success could change anything.
    pub(super) fn awaits_success(&self) -> bool {
        self.functions.iter().any(|health| health.failure_since_success.is_some())
    }

    /// Whether only probes are delivered.
    pub(super) fn is_open(&self) -> bool {
        self.probes.is_some()
    }

    /// Why the breaker is open. An inferred outage goes first, because its advice also covers a declared one.
    pub(super) fn outage(&self) -> Option<OutageKind> {
        self.streaks().filter_map(FunctionFailureStreak::outage).max()
    }

    /// Whether a function fails for every record.
    pub(super) fn fails_every_record(&self) -> bool {
        self.streaks().any(FunctionFailureStreak::has_many_records)
    }

    /// Notes that a shard is still on its way through remembered acks, behind which new records may follow (A17).
    pub(super) fn on_skipping_acked_records(&mut self, now: Instant) {
        self.functions.iter_mut().filter_map(|health| health.streak.as_mut()).for_each(|streak| streak.grew_at = now);
    }

    /// Whether a function panics for every record (A15).
    pub(super) fn panics_for_every_record(&self, now: Instant) -> bool {
        self.streaks().any(|streak| streak.panics_for_every_record(now))
    }

    pub(super) fn delivery_filter(&mut self, now: Instant) -> DeliveryFilter {
        self.probes.as_mut().map_or(DeliveryFilter::ALL, |probes| probes.delivery_filter(self.clock, now))
    }

    /// Notes that the stream delivered a record of a probe.
    pub(super) fn on_probe_delivered(&mut self) {
        if let Some(probes) = &mut self.probes {
            probes.on_delivered();
        }
    }

    /// The gravest streak for which the sink is to blame, with its last symptom.
    pub(super) fn sink_failure(&self, has_unsettled: bool, now: Instant) -> Option<(SinkFailure, FailureSymptom)> {
        let failures =
            self.streaks().filter_map(|streak| Some((streak.sink_failure(has_unsettled, now)?, streak.last_symptom)));
        failures.max_by_key(|(failure, _)| (failure.is_paused, failure.lasted))
    }

    fn streaks(&self) -> impl Iterator<Item = &FunctionFailureStreak> {
        self.functions.iter().filter_map(|health| health.streak.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::progress::stage::{ResequenceStage, StepId};

    const GRACE: Duration = Duration::from_mins(2);
    const NACK: FailedAttempt = FailedAttempt {
        function: UserFunction::Program(ResequenceStage::DELIVERED),
        symptom: FailureSymptom::Error,
        records: 1,
        is_inherited_unsettled: false,
        sibling_history: None,
        is_last_attempt: false,
        blocks_end: false,
        backoff: Duration::from_secs(1),
    };
    const LAST: FailedAttempt = FailedAttempt { is_last_attempt: true, ..NACK };
    const DECLARED: FailedAttempt = FailedAttempt { symptom: FailureSymptom::Unavailable, ..LAST };
    const TIMEOUT: FailedAttempt = FailedAttempt { symptom: FailureSymptom::Timeout, ..LAST };

    // B2, B3
    #[test]
    fn an_attempt_counts_unless_the_sink_may_be_to_blame() {
        let (older, later) = (Some(ObservedSuccess::Ack(FailureTick(0))), Some(ObservedSuccess::Ack(FailureTick(1))));
        let elsewhere = Some(ObservedSuccess::Call(UserFunction::Step(StepId::unique()), FailureTick(1)));
        // `pause_on_outage`; other records that failed; the success that follows; seconds; the attempt; whether it
        // counts; whether the breaker is open.
        let table = [
            (false, 50, None, 0, LAST, true, false),
            (false, 0, later, 0, DECLARED, false, true),
            (true, 8, None, 0, NACK, true, false),
            (true, 9, None, 0, NACK, false, true),
            (true, 9, None, 999, LAST, false, true),
            (true, 0, None, 119, LAST, false, false),
            (true, 0, None, 120, LAST, true, false),
            (true, 200, later, 0, LAST, true, false),
            (true, 200, older, 0, LAST, false, false),
            (true, 0, elsewhere, 0, LAST, false, false),
            (false, 0, None, 119, TIMEOUT, false, false),
            (false, 0, None, 120, TIMEOUT, true, false),
            (false, 0, later, 0, TIMEOUT, true, false),
            (false, 9, None, 119, TIMEOUT, false, false),
            (false, 9, None, 120, TIMEOUT, true, false),
            (true, 9, None, 999, TIMEOUT, false, true),
            (true, 9, None, 119, FailedAttempt { blocks_end: true, ..LAST }, false, true),
            (true, 9, None, 120, FailedAttempt { blocks_end: true, ..LAST }, true, true),
            (true, 9, None, 999, FailedAttempt { blocks_end: true, ..DECLARED }, false, true),
        ];
        for row @ (infers, others, success, seconds, attempt, counts, is_open) in table {
            let (mut breaker, mut history, start) = (Breaker::new(infers, GRACE, 1), None, Instant::now());
            breaker.on_failure(NACK, &mut history, &NackReason::Nacked, start);
            for _ in 0..others {
                breaker.on_failure(NACK, &mut None, &NackReason::Nacked, start);
            }
            if let Some(success) = success {
                breaker.on_success(success, start);
            }
            breaker.refresh_history(history.as_mut().unwrap());
            let now = start + Duration::from_secs(seconds);
            let excuse = breaker.on_failure(attempt, &mut history, &NackReason::Nacked, now);
            assert_eq!(
                (excuse.is_none(), breaker.delivery_filter(now) != DeliveryFilter::ALL),
                (counts, is_open),
                "{row:?}"
            );
        }
    }

    // B3
    #[test]
    fn an_attempt_that_began_before_the_function_worked_again_does_not_count() {
        let (mut breaker, mut history, now) = (Breaker::new(false, GRACE, 1), None, Instant::now());
        breaker.on_failure(TIMEOUT, &mut history, &NackReason::Nacked, now);
        breaker.refresh_history(history.as_mut().unwrap());
        breaker.on_success(ObservedSuccess::Ack(breaker.clock()), now);
        assert!(breaker.on_failure(TIMEOUT, &mut history, &NackReason::Nacked, now).is_some());
        breaker.refresh_history(history.as_mut().unwrap());
        assert_eq!(breaker.on_failure(TIMEOUT, &mut history, &NackReason::Nacked, now), None);
    }

    // B2
    #[test]
    fn the_breaker_closes_once_each_function_that_is_down_has_succeeded_or_is_gone() {
        let (mut breaker, start) = (Breaker::new(false, GRACE, 1), Instant::now());
        let [lookup, write] = [(); 2].map(|()| UserFunction::Step(StepId::unique()));
        for function in [lookup, write] {
            breaker.on_failure(FailedAttempt { function, ..DECLARED }, &mut None, &NackReason::Nacked, start);
        }
        // The success, its second, and whether the breaker is open after it.
        let table = [
            (ObservedSuccess::Call(lookup, FailureTick(2)), 1, true),
            (ObservedSuccess::Ack(FailureTick(2)), 60, true),
            (ObservedSuccess::Call(lookup, FailureTick(2)), 61, true),
            (ObservedSuccess::Ack(FailureTick(2)), 61, false),
        ];
        for (success, second, is_open) in table {
            breaker.on_success(success, start + Duration::from_secs(second));
            assert_eq!((breaker.is_open(), breaker.awaits_success()), (is_open, is_open), "{success:?}, {second}");
        }
    }
}

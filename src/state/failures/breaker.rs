//! The circuit breaker in front of the user's functions (B2, B3): pure, with the time passed in.
//!
//! The breaker keeps a [`Streak`] for each function that fails, and is open while any of them calls for that. By the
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
        evidence::{FailureHistory, Function, Success, Tick},
        probes::{Admitted, Probes},
        streak::{Streak, Symptom},
    },
    status::{stall::OutageKind, stats::SinkFailure},
};

/// How many functions are remembered. A program may make a new step for each chunk of its records.
const MOST_FUNCTIONS: usize = 64;

/// A failed attempt.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FailedAttempt {
    pub(crate) function: Function,
    pub(crate) symptom: Symptom,
    /// How many records failed: one, or all records of an `AckSet`.
    pub(crate) records: u64,
    /// The good records around this one were passed over (A17), so it does not count towards an outage.
    pub(crate) is_leftover: bool,
    /// When another part of the record last counted towards an outage.
    pub(crate) of_sibling: Option<FailureHistory>,
    /// The record is given up if this attempt counts.
    pub(crate) is_last: bool,
    /// The record keeps a closed shard or a bounded read from ending, so an outage excuses it only for the grace period
    /// (L12). The records that could end the outage may be waiting for this record.
    pub(crate) blocks_end: bool,
    /// The usual pause before the next attempt.
    pub(crate) pause: Duration,
}

/// Why an attempt does not count, with the pause before the next one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Excuse {
    Outage(Duration),
    /// The attempt was the last one, and nothing shows that the function works.
    NoEvidence(Duration),
    /// Only the records that were passed over around this leftover can show that the function works (A17).
    NeedsOtherRecords,
}

/// What is known of a function that has failed.
#[derive(Debug)]
struct FunctionLog {
    function: Function,
    /// When the latest call began that has succeeded.
    worked: Tick,
    /// The last failure, while no success has followed it.
    unexplained: Option<(Tick, Instant)>,
    streak: Option<Streak>,
    /// The failures of the last streak that opened the breaker, and whether one of its records has succeeded since.
    /// Then it was no run of poison, and its other records are not suspect.
    last_outage: Option<(RangeInclusive<Tick>, bool)>,
}

impl FunctionLog {
    fn was_in_outage(&self, history: FailureHistory) -> bool {
        self.last_outage.as_ref().is_some_and(|(failures, is_real)| *is_real && failures.contains(&history.first))
    }

    fn suspects(&self, history: FailureHistory) -> bool {
        history.first <= self.worked && !self.is_down() && !self.was_in_outage(history)
    }

    fn is_down(&self) -> bool {
        self.streak.as_ref().is_some_and(Streak::is_outage)
    }

    fn is_open(&self) -> bool {
        self.streak.as_ref().is_some_and(Streak::is_open)
    }

    /// Ends the streak. Returns when it began, if it has opened the breaker.
    fn end_streak(&mut self, clock: Tick) -> Option<Instant> {
        let streak = self.streak.take()?;
        if streak.is_outage() {
            self.last_outage = Some((streak.first..=clock, false));
        }
        streak.is_open().then_some(streak.since)
    }
}

/// Decides from failures and successes whether the sink is down, and whether a failed attempt counts.
#[derive(Debug)]
pub(super) struct Breaker {
    /// `pause_on_outage` is set.
    infers: bool,
    /// How long a last attempt waits for a success or for an outage.
    grace: Duration,
    seed: u64,
    clock: Tick,
    /// The latest delivery of a record that has been acknowledged.
    acked: Tick,
    /// The function that has failed last is the last one.
    functions: Vec<FunctionLog>,
    /// Some while the breaker is open.
    probes: Option<Probes>,
}

impl Breaker {
    pub(super) fn new(infers: bool, grace: Duration, seed: u64) -> Self {
        Self {
            infers,
            grace,
            seed,
            clock: Tick::default(),
            acked: Tick::default(),
            functions: Vec::new(),
            probes: None,
        }
    }

    pub(super) fn clock(&self) -> Tick {
        self.clock
    }

    /// Notes a failure in the breaker and in the `history` of its record.
    pub(super) fn failed(
        &mut self,
        attempt: FailedAttempt,
        history: &mut Option<FailureHistory>,
        reason: &NackReason,
        now: Instant,
    ) -> Option<Excuse> {
        let FailedAttempt { function, symptom, records, is_leftover, of_sibling, is_last, blocks_end, pause } = attempt;
        let at = self.remember(function);
        let log = &mut self.functions[at];
        // A record that fails in one function after another would otherwise wait for new evidence each time.
        let has_failed_elsewhere = history.is_some_and(|history| history.function != function && history.is_passed);
        if has_failed_elsewhere && symptom != Symptom::Declared && !log.is_down() {
            return None;
        }
        history.take_if(|history| history.function != function || log.was_in_outage(*history));
        if let Some(history) = history.filter(|history| symptom != Symptom::Declared && log.suspects(*history)) {
            let may_be_of_outage = !history.is_explained && (self.infers || symptom == Symptom::Timeout);
            return (may_be_of_outage && is_last).then_some(Excuse::Outage(pause.min(MAX_OUTAGE_BACKOFF)));
        }
        self.clock.0 += 1;
        let tick = self.clock;
        log.unexplained = Some((tick, now));
        let streak = log.streak.get_or_insert_with(|| Streak::new(tick, self.grace, now));
        let is_in_streak = |earlier: FailureHistory| earlier.function == function && earlier.last >= streak.first;
        let is_counted = history.is_some_and(is_in_streak) || of_sibling.is_some_and(is_in_streak);
        history
            .get_or_insert(FailureHistory { function, first: tick, last: tick, is_explained: false, is_passed: false })
            .last = tick;
        if is_leftover && !is_counted {
            streak.grew_at = now;
        }
        streak.add(symptom, if is_counted || is_leftover { 0 } else { records }, reason, now);
        streak.open_if_due(self.infers, tick, now);
        let mut until_probe = Duration::ZERO;
        if streak.is_open() {
            let probes = self.probes.get_or_insert_with(|| Probes::new(self.seed ^ tick.0, now));
            until_probe = probes.failed(symptom == Symptom::Declared, now);
        }
        // Since leftovers do not count, any panic of one may be the tenth.
        let is_in_doubt = streak.is_in_doubt(self.infers) || is_leftover && symptom == Symptom::Panic;
        if !is_in_doubt {
            None
        } else if is_leftover && streak.needs_other_records() {
            Some(Excuse::NeedsOtherRecords)
        } else if blocks_end && streak.has_outlasted_grace() {
            None
        } else if streak.is_outage() {
            Some(Excuse::Outage(pause.max(until_probe).min(MAX_OUTAGE_BACKOFF)))
        } else if is_last {
            streak.spare(pause, now).map(Excuse::NoEvidence)
        } else {
            None
        }
    }

    /// Makes the log of a function the last one, and returns its index. A log that keeps the breaker open is kept.
    fn remember(&mut self, function: Function) -> usize {
        let known = self.functions.iter().position(|log| log.function == function).map(|at| self.functions.remove(at));
        if self.functions.len() >= MOST_FUNCTIONS
            && let Some(oldest) = self.functions.iter().position(|log| !log.is_open())
        {
            self.functions.remove(oldest);
        }
        let new = FunctionLog { function, worked: Tick::default(), unexplained: None, streak: None, last_outage: None };
        self.functions.push(known.unwrap_or(new));
        self.functions.len() - 1
    }

    /// Notes a success. Returns how long the sink has failed, if this closes the breaker.
    pub(super) fn succeeded(&mut self, success: Success, now: Instant) -> Option<Duration> {
        if let Success::Ack(delivered) = success {
            self.acked = self.acked.max(delivered);
        }
        let mut failed_since = None;
        for log in &mut self.functions {
            let is_over = if let Some(began) = success.of(log.function) {
                // The outage is the failure in question. So a probe that ends it also explains its own failures.
                let is_probe = log.is_open() && self.probes.as_ref().is_some_and(|probes| probes.includes(began));
                let began = if is_probe { self.clock } else { began };
                log.worked = log.worked.max(began);
                log.unexplained.take_if(|(failure, _)| *failure <= began);
                log.streak.as_ref().is_some_and(|streak| streak.is_ended_by(began, now))
            } else {
                // Records are acknowledged, and none fails in this function any more. It may be gone for good.
                let memory = if log.is_open() { FAILURE_RETENTION } else { FAILURE_RETENTION.max(self.grace) };
                matches!(success, Success::Ack(_)) && log.unexplained.take_if(|(_, at)| now - *at > memory).is_some()
            };
            if is_over {
                failed_since = log.end_streak(self.clock).or(failed_since);
            }
        }
        if self.functions.iter().any(FunctionLog::is_open) {
            return None;
        }
        self.probes = None;
        failed_since.map(|since| now - since)
    }

    /// Notes in the history of a record what is known as its next attempt begins.
    pub(super) fn review(&self, history: &mut FailureHistory) {
        let log = self.functions.iter().find(|log| log.function == history.function);
        history.is_explained |= log.is_some_and(|log| history.first <= log.worked);
        history.is_passed = history.first <= self.acked && !log.is_some_and(|log| log.was_in_outage(*history));
    }

    /// Notes that a record with this history has got through.
    pub(super) fn recovered(&mut self, history: FailureHistory) {
        let log = self.functions.iter_mut().find(|log| log.function == history.function);
        if let Some((failures, is_real)) = log.and_then(|log| log.last_outage.as_mut()) {
            *is_real |= failures.contains(&history.first);
        }
    }

    /// Whether a record with this history is probably poison.
    pub(super) fn suspects(&self, history: FailureHistory) -> bool {
        self.functions.iter().any(|log| log.function == history.function && log.suspects(history))
    }

    /// Whether a success could change anything.
    pub(super) fn awaits_success(&self) -> bool {
        self.functions.iter().any(|log| log.unexplained.is_some())
    }

    /// Whether only probes are delivered.
    pub(super) fn is_open(&self) -> bool {
        self.probes.is_some()
    }

    /// Why the breaker is open. An inferred outage goes first, because its advice also covers a declared one.
    pub(super) fn outage(&self) -> Option<OutageKind> {
        self.streaks().filter_map(Streak::outage).max()
    }

    /// Whether a function fails for every record.
    pub(super) fn fails_all(&self) -> bool {
        self.streaks().any(Streak::is_long)
    }

    /// Notes that a shard is still on its way through remembered acks, behind which new records may follow (A17).
    pub(super) fn passing_over(&mut self, now: Instant) {
        self.functions.iter_mut().filter_map(|log| log.streak.as_mut()).for_each(|streak| streak.grew_at = now);
    }

    /// Whether a function panics for every record (A15).
    pub(super) fn is_broken(&self, now: Instant) -> bool {
        self.streaks().any(|streak| streak.is_broken(now))
    }

    pub(super) fn admitted(&mut self, now: Instant) -> Admitted {
        self.probes.as_mut().map_or(Admitted::ALL, |probes| probes.admitted(self.clock, now))
    }

    /// Notes that the stream delivered a record of a probe.
    pub(super) fn probed(&mut self) {
        if let Some(probes) = &mut self.probes {
            probes.probed();
        }
    }

    /// The gravest streak for which the sink is to blame, with its last symptom.
    pub(super) fn failure(&self, has_unsettled: bool, now: Instant) -> Option<(SinkFailure, Symptom)> {
        let failures = self.streaks().filter_map(|streak| Some((streak.failure(has_unsettled, now)?, streak.symptom)));
        failures.max_by_key(|(failure, _)| (failure.is_paused, failure.lasted))
    }

    fn streaks(&self) -> impl Iterator<Item = &Streak> {
        self.functions.iter().filter_map(|log| log.streak.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::progress::stage::{Stage, StepId};

    const GRACE: Duration = Duration::from_mins(2);
    const NACK: FailedAttempt = FailedAttempt {
        function: Function::Program(Stage::DELIVERED),
        symptom: Symptom::Error,
        records: 1,
        is_leftover: false,
        of_sibling: None,
        is_last: false,
        blocks_end: false,
        pause: Duration::from_secs(1),
    };
    const LAST: FailedAttempt = FailedAttempt { is_last: true, ..NACK };
    const DECLARED: FailedAttempt = FailedAttempt { symptom: Symptom::Declared, ..LAST };
    const TIMEOUT: FailedAttempt = FailedAttempt { symptom: Symptom::Timeout, ..LAST };

    // B2, B3
    #[test]
    fn an_attempt_counts_unless_the_sink_may_be_to_blame() {
        let (older, later) = (Some(Success::Ack(Tick(0))), Some(Success::Ack(Tick(1))));
        let elsewhere = Some(Success::Of(Function::Step(StepId::unique()), Tick(1)));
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
            breaker.failed(NACK, &mut history, &NackReason::Nacked, start);
            for _ in 0..others {
                breaker.failed(NACK, &mut None, &NackReason::Nacked, start);
            }
            if let Some(success) = success {
                breaker.succeeded(success, start);
            }
            breaker.review(history.as_mut().unwrap());
            let now = start + Duration::from_secs(seconds);
            let excuse = breaker.failed(attempt, &mut history, &NackReason::Nacked, now);
            assert_eq!((excuse.is_none(), breaker.admitted(now) != Admitted::ALL), (counts, is_open), "{row:?}");
        }
    }

    // B3
    #[test]
    fn an_attempt_that_began_before_the_function_worked_again_does_not_count() {
        let (mut breaker, mut history, now) = (Breaker::new(false, GRACE, 1), None, Instant::now());
        breaker.failed(TIMEOUT, &mut history, &NackReason::Nacked, now);
        breaker.review(history.as_mut().unwrap());
        breaker.succeeded(Success::Ack(breaker.clock()), now);
        assert!(breaker.failed(TIMEOUT, &mut history, &NackReason::Nacked, now).is_some());
        breaker.review(history.as_mut().unwrap());
        assert_eq!(breaker.failed(TIMEOUT, &mut history, &NackReason::Nacked, now), None);
    }

    // B2
    #[test]
    fn the_breaker_closes_once_each_function_that_is_down_has_succeeded_or_is_gone() {
        let (mut breaker, start) = (Breaker::new(false, GRACE, 1), Instant::now());
        let [lookup, write] = [(); 2].map(|()| Function::Step(StepId::unique()));
        for function in [lookup, write] {
            breaker.failed(FailedAttempt { function, ..DECLARED }, &mut None, &NackReason::Nacked, start);
        }
        // The success, its second, and whether the breaker is open after it.
        let table = [
            (Success::Of(lookup, Tick(2)), 1, true),
            (Success::Ack(Tick(2)), 60, true),
            (Success::Of(lookup, Tick(2)), 61, true),
            (Success::Ack(Tick(2)), 61, false),
        ];
        for (success, second, is_open) in table {
            breaker.succeeded(success, start + Duration::from_secs(second));
            assert_eq!((breaker.is_open(), breaker.awaits_success()), (is_open, is_open), "{success:?}, {second}");
        }
    }
}

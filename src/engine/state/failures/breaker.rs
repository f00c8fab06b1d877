//! The circuit breaker in front of the user's functions (B2, B3). The logic is pure: callers pass the time in.
//!
//! The breaker tracks a [`FunctionFailureStreak`] for each failing function, and is open while any streak is open.
//!
//! **Only the program says that a failure is an outage,** with `unavailable` or through its [`check`](super::check).
//! Successes merely end a pause.
//!
//! A record is *suspected poison* if its function has succeeded, or the check has passed, in a call that started after
//! the record's first failure. Such a record does not extend a streak, so a run of poison records pauses only once.

use tokio::time::{Duration, Instant};

use crate::{
    config::{
        redelivery::{NackReason, RetrySettings},
        timing::{FAILURE_RETENTION, MAX_OUTAGE_BACKOFF, SAME_CALL_WINDOW},
    },
    engine::state::failures::{
        check::{CheckAnswer, CheckState, StartedCheck},
        probes::{DeliveryFilter, OutageProbes},
        streak::{FailureSymptom, FunctionFailureStreak},
        successes::{FailureHistory, FailureTick, ObservedSuccess, UserFunction},
    },
    monitoring::status::{stall::OutageKind, stats::SinkFailure},
};

/// The maximum number of functions to track. A limit is needed because a program may create a new step for each chunk
/// of records.
const MAX_TRACKED_FUNCTIONS: usize = 64;

#[derive(Clone, Copy, Debug)]
pub(crate) struct FailedAttempt {
    pub(crate) function: UserFunction,
    pub(crate) symptom: FailureSymptom,
    /// The number of records that failed: 1, or all records of an `AckSet`.
    pub(crate) records: u64,
    /// The record's group, if all failures of that group count as one towards an outage (B3).
    pub(crate) group: Option<u32>,
    /// Whether the previous owner's remembered acks list this record as unsettled (A17). The good records around it
    /// were skipped, so its failure does not count towards an outage.
    pub(crate) is_inherited_unsettled: bool,
    /// For a part of a split record, the history of the part that most recently counted towards an outage. It keeps the
    /// record from being counted once per part.
    pub(crate) sibling_history: Option<FailureHistory>,
    pub(crate) is_in_batch: bool,
    pub(crate) start_tick: FailureTick,
}

/// Whether a failed attempt counts towards `max_attempts`.
#[derive(Debug)]
pub(crate) enum AttemptVerdict {
    Counts,
    CountsIfCheckPasses(CheckAnswer),
    /// The attempt has met an outage. The next probe is due after this time.
    Exempt(Duration),
}

/// The breaker's state for one function that has failed.
#[derive(Debug)]
struct FunctionHealth {
    function: UserFunction,
    /// The latest start tick of any successful call or passing check.
    last_success: FailureTick,
    /// The tick and time of the last failure. Cleared by a successful call that started after that failure.
    failure_since_success: Option<(FailureTick, Instant)>,
    streak: Option<FunctionFailureStreak>,
}

impl FunctionHealth {
    fn is_suspected_poison(&self, history: FailureHistory) -> bool {
        history.first_failure <= self.last_success && !self.is_open()
    }

    fn is_open(&self) -> bool {
        self.streak.as_ref().is_some_and(FunctionFailureStreak::is_open)
    }
}

/// Decides whether delivery pauses, and whether a failed attempt counts towards `max_attempts`.
#[derive(Debug)]
pub(super) struct Breaker {
    retries: RetrySettings,
    seed: u64,
    clock: FailureTick,
    /// The functions that have failed, with the most recent failure last.
    functions: Vec<FunctionHealth>,
    /// The probe schedule. `Some` while the breaker is open.
    probes: Option<OutageProbes>,
    pub(super) check: CheckState,
    /// When the check's last outage ended. A call that has hung since before then may fail only much later.
    recovered_at: FailureTick,
}

impl Breaker {
    pub(super) fn new(retries: RetrySettings, seed: u64) -> Self {
        let (clock, functions, probes, check, recovered_at) = Default::default();
        Self { retries, seed, clock, functions, probes, check, recovered_at }
    }

    pub(super) fn clock(&self) -> FailureTick {
        self.clock
    }

    /// Records a failed attempt in the breaker and in the record's `history`, and opens the breaker if that is due.
    pub(super) fn on_failure(
        &mut self,
        attempt: FailedAttempt,
        history: &mut Option<FailureHistory>,
        reason: &NackReason,
        now: Instant,
    ) -> AttemptVerdict {
        let is_declared = attempt.symptom == FailureSymptom::Unavailable;
        let is_down = is_declared || self.check.outage.is_some();
        let answer = (self.retries.sink_check.is_some() && !is_declared).then(|| self.check.request(now));
        let index = self.touch_function(attempt.function);
        self.clock.0 += 1;
        let (tick, health) = (self.clock, &mut self.functions[index]);
        health.failure_since_success = Some((tick, now));
        history.take_if(|history| history.function != attempt.function);
        let history = history.get_or_insert(FailureHistory::new(attempt.function, tick));
        history.has_failed_in_batch |= attempt.is_in_batch;
        if is_down || !health.is_suspected_poison(*history) {
            let streak = health.streak.get_or_insert_with(|| FunctionFailureStreak::new(tick, now));
            let is_in_streak = |earlier: FailureHistory| {
                earlier.function == attempt.function && earlier.last_failure >= streak.first_failure
            };
            let is_counted = is_in_streak(*history) || attempt.sibling_history.is_some_and(is_in_streak);
            history.last_failure = tick;
            let new_records = if is_counted || attempt.is_inherited_unsettled { 0 } else { attempt.records };
            streak.record_failure(attempt.symptom, new_records, reason, now);
            streak.count_towards_outage(new_records, attempt.group);
            streak.open_if_due(is_down, tick, now);
        }
        let open_streak = health.streak.as_ref().filter(|streak| streak.is_open());
        let until_probe = open_streak.map_or(Duration::ZERO, |_| {
            self.probes.get_or_insert_with(|| OutageProbes::new(self.seed ^ tick.0, now)).on_failure(is_down, now)
        });
        // Where attempts decide nothing, counting them in a pause would only lengthen the backoff after an outage.
        let is_free = answer.is_none() && !self.retries.has_attempt_limit();
        let is_paused_for_free = open_streak.is_some_and(|streak| is_free || streak.may_be_broken());
        if is_down || is_paused_for_free || attempt.start_tick < self.recovered_at {
            AttemptVerdict::Exempt(until_probe.min(MAX_OUTAGE_BACKOFF))
        } else {
            answer.map_or(AttemptVerdict::Counts, AttemptVerdict::CountsIfCheckPasses)
        }
    }

    /// Starts a call of the check, or returns `None` if no record has failed that needs one.
    pub(super) fn start_check(&mut self, now: Instant) -> Option<StartedCheck> {
        let call = self.check.start(self.clock, now);
        // Nothing watches the outage any more, so the next failure has to ask again.
        if call.is_none() {
            self.end_check_outage(now);
        }
        call
    }

    /// Records the result of the check. A pass ends the pauses that have begun before it, except for one that the
    /// handler has asked for. Returns how long the outage has lasted if it is over now.
    pub(super) fn on_checked(
        &mut self,
        call: &StartedCheck,
        result: Result<(), NackReason>,
        now: Instant,
    ) -> Option<Duration> {
        let has_passed = result.is_ok();
        self.check.finish(call, result, now);
        if !has_passed {
            return None;
        }
        let lasted = self.end_check_outage(now);
        let tick = call.tick.max(self.recovered_at);
        for health in &mut self.functions {
            health.last_success = health.last_success.max(tick);
            if let Some(streak) = &mut health.streak {
                streak.on_check_passed(tick);
            }
        }
        self.probes.take_if(|_| !self.functions.iter().any(FunctionHealth::is_open));
        lasted
    }

    fn end_check_outage(&mut self, now: Instant) -> Option<Duration> {
        let outage = self.check.outage.take()?;
        self.clock.0 += 1;
        self.recovered_at = self.clock;
        Some(now - outage.since)
    }

    /// Moves the breaker's entry for the user's `function`, which has just failed, to the end of `functions`, creating
    /// it if needed, and returns its index.
    ///
    /// At `MAX_TRACKED_FUNCTIONS`, this evicts the entry that failed least recently, but never an entry that holds the
    /// breaker open.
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
        };
        self.functions.push(known.unwrap_or(new));
        self.functions.len() - 1
    }

    /// Records a success, and ends the failure streaks that it disproves. If this ends an outage, returns how long
    /// the sink was failing.
    pub(super) fn on_success(&mut self, success: ObservedSuccess, now: Instant) -> Option<Duration> {
        let (has_check, max_backoff) = (self.retries.sink_check.is_some(), self.retries.max_backoff);
        let mut failed_since = None;
        for health in &mut self.functions {
            let is_over = if let Some(start_tick) = success.start_tick_for(health.function) {
                // A probe tests the outage as a whole. So treat a successful probe as having started after every
                // failure so far, including failures of other records in the same probe.
                let is_probe =
                    health.is_open() && self.probes.as_ref().is_some_and(|probes| probes.includes(start_tick));
                let start_tick = if is_probe { self.clock } else { start_tick };
                health.last_success = health.last_success.max(start_tick);
                health.failure_since_success.take_if(|(failure, _)| *failure <= start_tick);
                health.streak.as_ref().is_some_and(|streak| streak.is_ended_by(start_tick, now))
            } else {
                // This success belongs to another function. If records are being acknowledged and this function has not
                // failed for a long time, end its streak, because it may never be called again.
                let expiry = if health.is_open() { FAILURE_RETENTION } else { FAILURE_RETENTION.max(2 * max_backoff) };
                matches!(success, ObservedSuccess::Ack(_))
                    && health.failure_since_success.take_if(|(_, failed_at)| now - *failed_at > expiry).is_some()
            };
            if let Some(streak) = health.streak.take_if(|_| is_over)
                && streak.outage(has_check) > Some(OutageKind::AwaitingCheck)
            {
                failed_since = Some(streak.since);
            }
        }
        if self.functions.iter().any(FunctionHealth::is_open) {
            return None;
        }
        self.probes = None;
        failed_since.map(|since| now - since)
    }

    pub(super) fn is_suspected_poison(&self, history: FailureHistory) -> bool {
        self.functions.iter().any(|health| health.function == history.function && health.is_suspected_poison(history))
    }

    /// Returns whether some function has a failure that no success has followed yet. If not, successes need not be
    /// reported.
    pub(super) fn awaits_success(&self) -> bool {
        self.functions.iter().any(|health| health.failure_since_success.is_some())
    }

    pub(super) fn is_open(&self) -> bool {
        self.probes.is_some()
    }

    /// Returns the kind of outage, or `None` if the breaker is closed and the check does not fail.
    ///
    /// An inferred outage takes precedence, because the advice logged for it also covers a declared outage.
    pub(super) fn outage(&self) -> Option<OutageKind> {
        let paused = self.streaks().filter_map(|streak| streak.outage(self.retries.sink_check.is_some()));
        paused.chain(self.check.outage.as_ref().map(|_| OutageKind::Declared)).max()
    }

    /// Returns whether the program says that its sink is down. One call that is `unavailable` does not suffice.
    pub(super) fn is_down(&self, now: Instant) -> bool {
        let is_declared =
            |failure: SinkFailure| failure.outage == Some(OutageKind::Declared) && failure.lasted >= SAME_CALL_WINDOW;
        self.check.outage.is_some() || self.sink_failure(false, now).is_some_and(is_declared)
    }

    /// Returns whether some function keeps panicking for every record, which means that the process is broken (A15).
    pub(super) fn panics_for_every_record(&self, now: Instant) -> bool {
        self.streaks().any(|streak| streak.panics_for_every_record(now))
    }

    /// Returns which records the stream may deliver now: all while the breaker is closed, and otherwise only probes.
    /// Starts the next probe if it is due.
    pub(super) fn delivery_filter(&mut self, max_probe: usize, now: Instant) -> DeliveryFilter {
        self.probes.as_mut().map_or(DeliveryFilter::ALL, |probes| probes.delivery_filter(self.clock, max_probe, now))
    }

    pub(super) fn on_probe_delivered(&mut self) {
        if let Some(probes) = &mut self.probes {
            probes.on_delivered();
        }
    }

    /// Returns the failure of the check, or else the most severe failure streak. A streak that pauses delivery ranks
    /// first, and then the longest streak. The statistics and the outage warning report it.
    ///
    /// `has_unsettled` is whether the subscription has records in flight. Without any, a streak is reported only for
    /// `FAILURE_RETENTION` after its last failure.
    pub(super) fn sink_failure(&self, has_unsettled: bool, now: Instant) -> Option<SinkFailure> {
        if let Some(outage) = &self.check.outage {
            let reason = format!("the check has failed: {}", outage.reason.redacted());
            return Some(SinkFailure { reason, lasted: now - outage.since, is_paused: true, outage: self.outage() });
        }
        let has_check = self.retries.sink_check.is_some();
        let failures = self.streaks().filter_map(|streak| streak.sink_failure(has_unsettled, has_check, now));
        failures.max_by_key(|failure| (failure.is_paused, failure.lasted))
    }

    fn streaks(&self) -> impl Iterator<Item = &FunctionFailureStreak> {
        self.functions.iter().filter_map(|health| health.streak.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        config::sink_check::SinkCheck,
        engine::state::progress::stage::{ResequenceStage, StepId},
    };

    const NACK: FailedAttempt = FailedAttempt {
        function: UserFunction::ManuallySettlingCode(ResequenceStage::DELIVERED),
        symptom: FailureSymptom::Error,
        records: 1,
        group: None,
        is_inherited_unsettled: false,
        sibling_history: None,
        is_in_batch: false,
        start_tick: FailureTick(0),
    };
    const DECLARED: FailedAttempt = FailedAttempt { symptom: FailureSymptom::Unavailable, ..NACK };

    /// Plays events on a breaker with a check. A new record fails (f), is `unavailable` (u), or fails in a call that
    /// began before all events (h). Ten records fail (t) or panic (p). A record succeeds (s). A check starts ('('), and
    /// passes (+) or fails (-). None is due (.), or a minute passes (m).
    ///
    /// Returns for each single failure whether it counts (C), is exempt (e) or has no answer (?), and whether delivery
    /// is paused.
    fn play(events: &str) -> (String, bool) {
        let sink_check = Some(SinkCheck::new(async || anyhow::Ok(())));
        let mut breaker = Breaker::new(RetrySettings { sink_check, ..RetrySettings::default() }, 1);
        let (mut now, mut call, mut verdicts) = (Instant::now(), None, Vec::new());
        for event in events.chars() {
            let start_tick = breaker.clock();
            let mut fail = |attempt| breaker.on_failure(attempt, &mut None, &NackReason::Nacked, now);
            match event {
                'f' => verdicts.push(fail(FailedAttempt { start_tick, ..NACK })),
                'u' => verdicts.push(fail(DECLARED)),
                'h' => verdicts.push(fail(NACK)),
                't' => (0..10).for_each(|_| drop(fail(NACK))),
                'p' => (0..10).for_each(|_| drop(fail(FailedAttempt { symptom: FailureSymptom::Panic, ..NACK }))),
                's' => _ = breaker.on_success(ObservedSuccess::Ack(start_tick), now),
                '(' => call = breaker.start_check(now),
                '+' => _ = breaker.on_checked(&call.take().unwrap(), Ok(()), now),
                '-' => _ = breaker.on_checked(&call.take().unwrap(), Err(NackReason::Nacked), now),
                '.' => assert!(breaker.start_check(now).is_none(), "{events}"),
                _ => now += FAILURE_RETENTION,
            }
        }
        let letter = |verdict| match verdict {
            AttemptVerdict::CountsIfCheckPasses(answer) => {
                answer.get().map_or('?', |&is_up| if is_up { 'C' } else { 'e' })
            }
            AttemptVerdict::Counts => 'C',
            AttemptVerdict::Exempt(_) => 'e',
        };
        (verdicts.into_iter().map(letter).collect(), breaker.is_open())
    }

    // B2, B3
    #[test]
    fn a_failure_counts_only_if_a_check_that_starts_after_it_passes() {
        let table = [
            (".s.", "", false),
            ("fs", "?", false),
            ("f(+.", "C", false),
            ("f(f+", "C?", false),
            ("f(+f(-", "Ce", false),
            ("f(f-(+", "ee", false),
            ("f(-f", "ee", true),
            ("f(-sfs", "ee", false),
            ("f(-(-(f+", "ee", false),
            ("f(-(+hf(+", "eeC", false),
            ("f(-m.f(+", "eC", false),
            ("u.", "e", true),
            ("fu(+", "Ce", true),
            ("tf", "?", true),
            ("tf(+f", "C?", false),
            ("f(t+", "C", true),
            ("t(+t", "", true),
            ("p(+f", "e", true),
        ];
        for (events, verdicts, is_paused) in table {
            assert_eq!(play(events), (verdicts.to_owned(), is_paused), "{events}");
        }
    }

    // B2
    #[test]
    fn without_a_check_a_pause_exempts_only_unlimited_attempts() {
        for (max_attempts, before, counts) in [(None, 8, true), (None, 9, false), (Some(5), 9, true)] {
            let mut breaker = Breaker::new(RetrySettings { max_attempts, ..RetrySettings::default() }, 1);
            let verdicts =
                (0..=before).map(|_| breaker.on_failure(NACK, &mut None, &NackReason::Nacked, Instant::now()));
            assert_eq!(matches!(verdicts.last(), Some(AttemptVerdict::Counts)), counts, "{max_attempts:?}, {before}");
        }
    }

    // B2
    #[test]
    fn the_breaker_closes_once_each_function_that_is_down_has_succeeded_or_is_gone() {
        let (mut breaker, start) = (Breaker::new(RetrySettings::default(), 1), Instant::now());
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

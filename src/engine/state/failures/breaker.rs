//! The circuit breaker in front of the user's functions (B2, B3). The logic is pure: callers pass the time in.
//!
//! The breaker tracks a [`FunctionFailureStreak`] for each failing function, and is open while any streak is open.
//!
//! **Only the program says that a failure is an outage,** with `unavailable` or through its [`check`](super::check).
//! Successes merely end a pause.
//!
//! A record is *suspected poison* once the streak in which it first failed is over, or the check has passed since.
//! Without a check, such a record does not count towards a pause again, because only a success could end that pause.

use tokio::time::{Duration, Instant};

use crate::{
    config::{
        redelivery::{NackReason, RetrySettings},
        settings::Settings,
        timing::{FAILURE_RETENTION, MAX_OUTAGE_BACKOFF, SAME_CALL_WINDOW},
    },
    engine::state::failures::{
        check::{CheckAnswer, CheckState, StartedCheck},
        probes::{DeliveryFilter, OutageProbes},
        streak::{Culprit, FailureSymptom, FunctionFailureStreak},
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
    pub(crate) culprit: Culprit,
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

/// Decides whether delivery pauses, and whether a failed attempt counts towards `max_attempts`.
#[derive(Debug, Default)]
pub(crate) struct Breaker {
    retries: RetrySettings,
    patience: Duration,
    seed: u64,
    pub(super) clock: FailureTick,
    /// One streak for each function that has failed since its last success, the oldest first.
    streaks: Vec<FunctionFailureStreak>,
    /// The probe schedule. `Some` while the breaker is open.
    probes: Option<OutageProbes>,
    pub(super) check: CheckState,
    /// When the last check that has passed started.
    checked_at: FailureTick,
    /// When the check's last outage ended. A call that has hung since before then may fail only much later.
    recovered_at: FailureTick,
}

impl Breaker {
    pub(super) fn new(settings: &Settings, seed: u64) -> Self {
        Self { retries: settings.retries.clone(), patience: settings.patience, seed, ..Self::default() }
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
        self.clock.0 += 1;
        let (function, tick) = (attempt.function, self.clock);
        let first_failure = history.filter(|earlier| earlier.function == function).map_or(tick, |it| it.first_failure);
        let has_failed_in_batch = attempt.is_in_batch || history.is_some_and(|earlier| earlier.has_failed_in_batch);
        let history = *history.insert(FailureHistory { function, first_failure, has_failed_in_batch });
        let index = self.streak_index(function, now);
        // A record that has panicked before says nothing about the process (A15).
        let counts_again = answer.is_some() && attempt.symptom == FailureSymptom::Error;
        let culprit = if !counts_again && self.is_suspected_poison(history) { Culprit::Known } else { attempt.culprit };
        let streak = &mut self.streaks[index];
        if first_failure == tick && culprit != Culprit::Known {
            streak.count_new_record(now);
        }
        if streak.record(attempt.symptom, culprit, reason, now) || is_down {
            streak.opened.get_or_insert(tick);
        }
        let until_probe = streak.is_open().then(|| {
            self.probes.get_or_insert_with(|| OutageProbes::new(self.seed ^ tick.0, now)).on_failure(is_down, now)
        });
        // Where attempts decide nothing, counting them in a pause would only lengthen the backoff after an outage.
        let is_free = answer.is_none() && !self.retries.has_attempt_limit();
        if is_down || is_free && streak.is_open() || streak.may_be_broken() || attempt.start_tick < self.recovered_at {
            AttemptVerdict::Exempt(until_probe.unwrap_or_default().min(MAX_OUTAGE_BACKOFF))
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
            self.streaks.iter_mut().for_each(FunctionFailureStreak::on_check_failed);
            return None;
        }
        let lasted = self.end_check_outage(now);
        self.checked_at = call.tick.max(self.recovered_at);
        self.streaks.iter_mut().for_each(|streak| streak.on_check_passed(self.checked_at));
        self.probes.take_if(|_| !self.streaks.iter().any(FunctionFailureStreak::is_open));
        lasted
    }

    fn end_check_outage(&mut self, now: Instant) -> Option<Duration> {
        let outage = self.check.outage.take()?;
        self.clock.0 += 1;
        self.recovered_at = self.clock;
        Some(now - outage.since)
    }

    /// Returns the index of the streak of `function`, which has just failed. At `MAX_TRACKED_FUNCTIONS`, a new streak
    /// replaces the oldest one that does not hold the breaker open.
    fn streak_index(&mut self, function: UserFunction, now: Instant) -> usize {
        if let Some(index) = self.streaks.iter().position(|streak| streak.function == function) {
            return index;
        }
        if self.streaks.len() >= MAX_TRACKED_FUNCTIONS
            && let Some(oldest) = self.streaks.iter().position(|streak| !streak.is_open())
        {
            self.streaks.remove(oldest);
        }
        self.streaks.push(FunctionFailureStreak::new(function, self.clock, now));
        self.streaks.len() - 1
    }

    /// Records a success, and ends the failure streaks that it disproves. If this ends an outage, returns how long the
    /// sink was failing.
    pub(super) fn on_success(&mut self, success: ObservedSuccess, now: Instant) -> Option<Duration> {
        let is_over = |streak: &mut FunctionFailureStreak| {
            // If records are acknowledged without this function, it may never be called again.
            success.is_of(streak.function)
                || matches!(success, ObservedSuccess::Ack) && now - streak.failed_at > FAILURE_RETENTION
        };
        let has_check = self.retries.sink_check.is_some();
        let outages =
            self.streaks.extract_if(.., is_over).filter(|it| it.outage(has_check) > Some(OutageKind::AwaitingCheck));
        let lasted = outages.map(|streak| now - streak.since).max();
        self.probes.take_if(|_| !self.streaks.iter().any(FunctionFailureStreak::is_open));
        lasted.filter(|_| !self.is_open())
    }

    pub(crate) fn is_suspected_poison(&self, history: FailureHistory) -> bool {
        let is_ongoing = |streak: &FunctionFailureStreak| {
            streak.is_open() || streak.first_failure <= history.first_failure && self.checked_at < history.first_failure
        };
        !self.streaks.iter().any(|streak| streak.function == history.function && is_ongoing(streak))
    }

    /// Returns whether `function` has failed since its last success.
    pub(crate) fn is_failing(&self, function: UserFunction) -> bool {
        self.streaks.iter().any(|streak| streak.function == function)
    }

    /// Returns whether some function has failed since its last success. If not, successes need not be reported.
    pub(super) fn awaits_success(&self) -> bool {
        !self.streaks.is_empty()
    }

    pub(super) fn is_open(&self) -> bool {
        self.probes.is_some()
    }

    /// Returns the kind of outage, or `None` if the breaker is closed and the check does not fail.
    ///
    /// An inferred outage takes precedence, because the advice logged for it also covers a declared outage.
    pub(crate) fn outage(&self) -> Option<OutageKind> {
        let paused = self.streaks.iter().filter_map(|streak| streak.outage(self.retries.sink_check.is_some()));
        paused.chain(self.check.outage.as_ref().map(|_| OutageKind::Declared)).max()
    }

    /// Returns whether the program says that its sink is down. One call that fails, of the check or with `unavailable`,
    /// does not suffice: the first call of each start may fail.
    pub(crate) fn is_down(&self, now: Instant) -> bool {
        let is_declared =
            |failure: &SinkFailure| self.check.outage.is_some() || failure.outage == Some(OutageKind::Declared);
        self.sink_failure(false, now).filter(is_declared).is_some_and(|failure| failure.lasted >= SAME_CALL_WINDOW)
    }

    /// Returns whether some function keeps panicking for every record, which means that the process is broken (A15).
    pub(crate) fn panics_for_every_record(&self, now: Instant) -> bool {
        self.streaks.iter().any(|streak| streak.panics_for_every_record(now))
    }

    /// Returns which records the stream may deliver now: only probes while the breaker is open, and no retries while a
    /// streak holds them back. Starts the next probe if it is due.
    pub(super) fn delivery_filter(&mut self, max_probe: usize, now: Instant) -> DeliveryFilter {
        let filter = self.probes.as_mut().map_or(DeliveryFilter::ALL, |probes| probes.delivery_filter(max_probe, now));
        let held_until = self.streaks.iter().filter_map(|streak| streak.holds_retries_until(self.patience)).max();
        held_until
            .filter(|until| now < *until && self.retries.sink_check.is_some() && self.check.outage.is_none())
            .map_or(filter, |until| filter.only_new_until(until))
    }

    pub(crate) fn on_probe_delivered(&mut self) {
        if let Some(probes) = &mut self.probes {
            probes.on_delivered();
        }
    }

    /// Returns the failure of the check, or else the most severe failure streak. A streak that pauses delivery ranks
    /// first, and then the longest streak. The statistics and the outage warning report it.
    ///
    /// `has_unsettled` is whether the subscription has records in flight. Without any, a streak is reported only for
    /// `FAILURE_RETENTION` after its last failure.
    pub(crate) fn sink_failure(&self, has_unsettled: bool, now: Instant) -> Option<SinkFailure> {
        if let Some(outage) = &self.check.outage {
            let reason = format!("the check has failed: {}", outage.reason.redacted());
            let (lasted, is_paused) = (now - outage.since, self.is_open());
            return Some(SinkFailure { reason, lasted, is_paused, outage: self.outage() });
        }
        let has_check = self.retries.sink_check.is_some();
        let failures = self.streaks.iter().filter_map(|streak| streak.sink_failure(has_unsettled, has_check, now));
        failures.max_by_key(|failure| (failure.is_paused, failure.lasted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        config::sink_check::SinkCheck,
        engine::state::progress::{
            settlement::RecordKey,
            stage::{ResequenceStage, StepId},
            tracker::RecordId,
        },
    };

    const NACK: FailedAttempt = FailedAttempt {
        function: UserFunction::ManuallySettlingCode(ResequenceStage::DELIVERED),
        symptom: FailureSymptom::Error,
        culprit: Culprit::Known,
        is_in_batch: false,
        start_tick: FailureTick(0),
    };
    const DECLARED: FailedAttempt = FailedAttempt { symptom: FailureSymptom::Unavailable, ..NACK };

    fn breaker(retries: RetrySettings) -> Breaker {
        Breaker::new(&Settings { retries, ..Settings::default() }, 1)
    }

    /// Reports the failure of a record that has not failed before.
    fn fail_new(breaker: &mut Breaker, attempt: FailedAttempt, now: Instant) -> AttemptVerdict {
        let culprit = Culprit::Record(RecordKey { shard: 1, record_id: RecordId::new(1, breaker.clock.0) });
        breaker.on_failure(FailedAttempt { culprit, ..attempt }, &mut None, &NackReason::Nacked, now)
    }

    /// Plays events on a breaker with a check. A new record fails (f), is `unavailable` (u), or fails in a call that
    /// began before all events (h). Ten records fail (t) or panic (p). A record succeeds (s). A check starts ('('), and
    /// passes (+) or fails (-). None is due (.), or a minute passes (m).
    ///
    /// Returns for each single failure whether it counts (C), is exempt (e) or has no answer (?), and whether delivery
    /// is paused.
    fn play(events: &str) -> (String, bool) {
        let sink_check = Some(SinkCheck::new(async || anyhow::Ok(())));
        let mut breaker = breaker(RetrySettings { sink_check, ..RetrySettings::default() });
        let (mut now, mut call, mut verdicts) = (Instant::now(), None, Vec::new());
        for event in events.chars() {
            let start_tick = breaker.clock;
            let mut fail = |attempt| fail_new(&mut breaker, attempt, now);
            match event {
                'f' => verdicts.push(fail(FailedAttempt { start_tick, ..NACK })),
                'u' => verdicts.push(fail(DECLARED)),
                'h' => verdicts.push(fail(NACK)),
                't' => (0..10).for_each(|_| drop(fail(NACK))),
                'p' => (0..10).for_each(|_| drop(fail(FailedAttempt { symptom: FailureSymptom::Panic, ..NACK }))),
                's' => _ = breaker.on_success(ObservedSuccess::Ack, now),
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
            ("p(-(+", "", false),
        ];
        for (events, verdicts, is_paused) in table {
            assert_eq!(play(events), (verdicts.to_owned(), is_paused), "{events}");
        }
    }

    // B3
    #[test]
    fn retries_wait_while_new_records_keep_failing_but_not_for_ever() {
        // The new records that fail in each second, for so many seconds; a time in seconds; whether retries go out.
        for row @ (each, seconds, at, allows) in
            [(9, 1, 1, true), (10, 1, 3, false), (10, 1, 4, true), (1, 100, 101, false), (1, 120, 121, true)]
        {
            let sink_check = Some(SinkCheck::new(async || anyhow::Ok(())));
            let mut breaker = breaker(RetrySettings { sink_check, ..RetrySettings::default() });
            let start = Instant::now();
            for now in (0..seconds).map(|second| start + Duration::from_secs(second)) {
                (0..each).for_each(|_| drop(fail_new(&mut breaker, NACK, now)));
                let call = breaker.start_check(now).unwrap();
                breaker.on_checked(&call, Ok(()), now);
            }
            let filter = breaker.delivery_filter(1, start + Duration::from_secs(at));
            assert_eq!((filter.allows_new, filter.allows_redeliveries), (true, allows), "{row:?}");
        }
    }

    // B2
    #[test]
    fn without_a_check_a_pause_exempts_only_unlimited_attempts() {
        for (max_attempts, before, counts) in [(None, 8, true), (None, 9, false), (Some(5), 9, true)] {
            let mut breaker = breaker(RetrySettings { max_attempts, ..RetrySettings::default() });
            let verdicts = (0..=before).map(|_| fail_new(&mut breaker, NACK, Instant::now()));
            assert_eq!(matches!(verdicts.last(), Some(AttemptVerdict::Counts)), counts, "{max_attempts:?}, {before}");
        }
    }

    // B2
    #[test]
    fn the_breaker_closes_once_each_function_that_is_down_has_succeeded_or_is_gone() {
        let (mut breaker, start) = (breaker(RetrySettings::default()), Instant::now());
        let [lookup, write] = [(); 2].map(|()| UserFunction::Step(StepId::unique()));
        for function in [lookup, write] {
            breaker.on_failure(FailedAttempt { function, ..DECLARED }, &mut None, &NackReason::Nacked, start);
        }
        // The success, its second, and whether the breaker is open after it.
        let table = [
            (ObservedSuccess::Call(lookup), 1, true),
            (ObservedSuccess::Ack, 60, true),
            (ObservedSuccess::Call(lookup), 61, true),
            (ObservedSuccess::Ack, 61, false),
        ];
        for (success, second, is_open) in table {
            breaker.on_success(success, start + Duration::from_secs(second));
            assert_eq!((breaker.is_open(), breaker.awaits_success()), (is_open, is_open), "{success:?}, {second}");
        }
    }
}

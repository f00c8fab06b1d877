//! The circuit breaker in front of the user's functions (B2, B3). The logic is pure: callers pass the time in.
//!
//! The breaker tracks a [`FunctionFailureStreak`] for each failing function, and is open while any streak is open.
//!
//! A record is *suspected poison* if the function in which it failed has since succeeded in a call that started after
//! the record's first failure (see [`evidence`](super::evidence)). Such a record does not count towards an outage, and
//! its failures use up its attempts. So a run of poison records opens the breaker only once.
//!
//! **A last attempt counts only if the function has succeeded since the record's previous attempt.** Otherwise the
//! record waits for that evidence, without a time limit.

use std::{collections::VecDeque, ops::RangeInclusive};

use tokio::time::{Duration, Instant};

use crate::{
    config::{
        redelivery::NackReason,
        timing::{FAILURE_RETENTION, MAX_OUTAGE_BACKOFF, REPEAT_PROBE_INTERVAL},
    },
    engine::state::failures::{
        evidence::{FailureHistory, FailureTick, ObservedSuccess, UserFunction},
        evidence_wait::{EvidenceSource, EvidenceWait, ProbeRequest, WaitStatus},
        probes::{DeliveryFilter, OutageProbes},
        streak::{FailureSymptom, FunctionFailureStreak},
    },
    monitoring::status::{stall::OutageKind, stats::SinkFailure},
};

/// The maximum number of functions to track. A limit is needed because a program may create a new step for each chunk
/// of records.
const MAX_TRACKED_FUNCTIONS: usize = 64;

/// The number of ended streaks of several records that each function remembers.
const MAX_SHARED_STREAKS: usize = 1_024;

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
    /// Whether the record is given up if this attempt counts.
    pub(crate) is_last_attempt: bool,
    /// The normal backoff before the next attempt.
    pub(crate) backoff: Duration,
}

/// The reason why a failed attempt does not count towards `max_attempts`. A `Duration` is the delay before the next
/// attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AttemptExemption {
    /// The attempt failed during an outage, or may have done so.
    Outage(Duration),
    /// This was the record's last attempt, and no success has shown that the function works.
    NoEvidence(Duration),
}

/// The breaker's state for one function that has failed.
#[derive(Debug)]
struct FunctionHealth {
    function: UserFunction,
    /// The latest start tick of any successful call.
    last_success: FailureTick,
    /// The tick and time of the last failure. Cleared by a successful call that started after that failure.
    failure_since_success: Option<(FailureTick, Instant)>,
    streak: Option<FunctionFailureStreak>,
    /// The tick range of the last streak that counted as an outage, and whether a record that first failed in that
    /// range has succeeded since. Such a success confirms that the streak was not a run of poison records, so the
    /// streak's other records are not suspected of being poison.
    last_outage: Option<(RangeInclusive<FailureTick>, bool)>,
    /// The tick ranges of the last streaks in which several records failed.
    shared_streaks: VecDeque<RangeInclusive<FailureTick>>,
    /// When a last attempt was first exempted since the last success.
    exempted_since: Option<Instant>,
    wait: Option<EvidenceWait>,
}

impl FunctionHealth {
    /// Returns whether the record first failed during the last outage, and a recovered record has confirmed that this
    /// outage was real. The breaker then does not treat that failure as a sign that the record is poison.
    fn was_in_outage(&self, history: FailureHistory) -> bool {
        self.last_outage
            .as_ref()
            .is_some_and(|(failures, is_confirmed)| *is_confirmed && failures.contains(&history.first_failure))
    }

    /// Returns whether the record is probably at fault for its failures: the function has succeeded in a call that
    /// started after the record first failed, the function is not down now, and that failure was not part of a
    /// confirmed outage.
    fn is_suspected_poison(&self, history: FailureHistory) -> bool {
        history.first_failure <= self.last_success && !self.is_open() && !self.was_in_outage(history)
    }

    fn is_open(&self) -> bool {
        self.streak.as_ref().is_some_and(FunctionFailureStreak::is_open)
    }

    /// Records that a last attempt does not count for lack of evidence. Returns how long such records have waited.
    fn exempt_last_attempt(&mut self, now: Instant) -> Duration {
        if let Some(streak) = &mut self.streak {
            streak.has_exempted_last_attempt = true;
        }
        now - *self.exempted_since.get_or_insert(now)
    }

    /// Ends the function's current streak of failures, and stores it as `last_outage` if it counted as an outage.
    /// `clock` is the breaker's logical time, which counts failures. Returns the streak's start time if it had opened
    /// the breaker.
    fn end_streak(&mut self, clock: FailureTick) -> Option<Instant> {
        let streak = self.streak.take()?;
        if streak.has_several_records() {
            self.shared_streaks.truncate(MAX_SHARED_STREAKS - 1);
            self.shared_streaks.push_front(streak.first_failure..=clock);
        }
        if !streak.is_open() {
            return None;
        }
        self.last_outage = Some((streak.first_failure..=clock, false));
        Some(streak.since)
    }
}

/// Uses failures and successes to decide whether the sink is down, and whether a failed attempt counts towards
/// `max_attempts`.
#[derive(Debug)]
pub(super) struct Breaker {
    /// The longest `retry_backoff`.
    max_backoff: Duration,
    seed: u64,
    clock: FailureTick,
    /// The latest delivery tick of any acknowledged record.
    last_acked: FailureTick,
    /// When a record last failed for the first time, the breaker opened, a handler reported an outage, or a probe
    /// succeeded.
    last_news_at: Option<Instant>,
    /// The functions that have failed, with the most recent failure last.
    functions: Vec<FunctionHealth>,
    /// The probe schedule. `Some` while the breaker is open.
    probes: Option<OutageProbes>,
}

impl Breaker {
    pub(super) fn new(max_backoff: Duration, seed: u64) -> Self {
        Self {
            max_backoff,
            seed,
            clock: FailureTick::default(),
            last_acked: FailureTick::default(),
            last_news_at: None,
            functions: Vec::new(),
            probes: None,
        }
    }

    pub(super) fn clock(&self) -> FailureTick {
        self.clock
    }

    /// Records a failed attempt in the breaker and in the record's `history`, and opens the breaker if the function
    /// appears to be down.
    ///
    /// Returns the exemption if the attempt must not count towards `max_attempts`, or `None` if it counts. An attempt
    /// is exempt if it may have hit an outage (`AttemptExemption::Outage`), or if it is the last attempt and no success
    /// since the previous attempt has shown that the function works (`AttemptExemption::NoEvidence`).
    pub(super) fn on_failure(
        &mut self,
        attempt: FailedAttempt,
        history: &mut Option<FailureHistory>,
        reason: &NackReason,
        now: Instant,
    ) -> Option<AttemptExemption> {
        let FailedAttempt { function, is_last_attempt, backoff, .. } = attempt;
        let is_declared = attempt.symptom == FailureSymptom::Unavailable;
        let index = self.touch_function(function);
        self.clock.0 += 1;
        let (tick, health) = (self.clock, &mut self.functions[index]);
        health.failure_since_success = Some((tick, now));
        // Count the attempt if the record failed in another function before and a later record has been acknowledged
        // since. Otherwise a record that fails in one function after another would wait for new evidence in each of
        // them.
        if let Some(history) = history.as_mut().filter(|history| history.function != function && history.has_later_ack)
            && !is_declared
            && !health.is_open()
        {
            history.require_success_after(tick);
            return None;
        }
        if is_declared || history.is_none() {
            self.last_news_at = Some(now);
        }
        history.take_if(|history| history.function != function || health.was_in_outage(*history));
        let history = history.get_or_insert(FailureHistory::new(function, tick));
        let is_suspect = !is_declared && health.is_suspected_poison(*history);
        let until_probe = if is_suspect { None } else { self.extend_streak(attempt, history, reason, now) };
        let exemption = match until_probe {
            Some(until_probe) => Some(AttemptExemption::Outage(backoff.max(until_probe).min(MAX_OUTAGE_BACKOFF))),
            None if is_last_attempt && !history.has_later_success => {
                let waited = self.functions[index].exempt_last_attempt(now);
                // The delay doubles with each repeat, but an ordered shard stays stopped for up to one delay after the
                // outage ends.
                Some(AttemptExemption::NoEvidence(backoff.max(waited.min(self.max_backoff / 2))))
            }
            None => None,
        };
        if exemption.is_none() || history.has_later_success {
            history.require_success_after(tick);
        }
        exemption
    }

    /// Adds the failure that has just advanced the clock to the streak of its function. Returns the time
    /// until the next probe if the streak holds the breaker open.
    fn extend_streak(
        &mut self,
        attempt: FailedAttempt,
        history: &mut FailureHistory,
        reason: &NackReason,
        now: Instant,
    ) -> Option<Duration> {
        let (tick, is_declared) = (self.clock, attempt.symptom == FailureSymptom::Unavailable);
        let health = self.functions.iter_mut().rfind(|health| health.function == attempt.function)?;
        let streak = health.streak.get_or_insert_with(|| FunctionFailureStreak::new(tick, now));
        let is_in_streak = |earlier: FailureHistory| {
            earlier.function == attempt.function && earlier.last_failure >= streak.first_failure
        };
        let is_counted = is_in_streak(*history) || attempt.sibling_history.is_some_and(is_in_streak);
        history.last_failure = tick;
        let new_records = if is_counted || attempt.is_inherited_unsettled { 0 } else { attempt.records };
        streak.all_records += if is_counted { 0 } else { attempt.records };
        streak.record_failure(attempt.symptom, new_records, reason, now);
        streak.count_towards_outage(new_records, attempt.group);
        let was_open = streak.is_open();
        streak.open_if_due(tick, now);
        // The small probes of an outage may find a good record among those that have failed together.
        if streak.is_open() && !was_open {
            self.last_news_at = Some(now);
        }
        streak.is_open().then(|| {
            self.probes.get_or_insert_with(|| OutageProbes::new(self.seed ^ tick.0, now)).on_failure(is_declared, now)
        })
    }

    /// Records that the record with this `history` waits for evidence from `source`, after an exempt attempt.
    ///
    /// Returns `None` if the wait needs no help: the evidence has come during the attempt, new records are still being
    /// tried, or a handler still reports an outage.
    pub(super) fn await_evidence(
        &mut self,
        history: FailureHistory,
        source: EvidenceSource,
        now: Instant,
    ) -> Option<WaitStatus> {
        // An open breaker lets new records through only now and then, whatever the backoff is.
        let quiet_time = if self.is_open() { Duration::MAX } else { 2 * self.max_backoff }.min(REPEAT_PROBE_INTERVAL);
        if self.last_news_at.is_some_and(|at| now - at < quiet_time) {
            return None;
        }
        let health = self.health_mut(history.function)?;
        (health.is_open() || health.last_success < history.needs_success_after)
            .then(|| health.wait.get_or_insert_default().on_failure(source, now))
    }

    /// Records that the subscription is being polled, and takes a request for a probe.
    pub(super) fn take_probe_request(&mut self) -> Option<ProbeRequest> {
        self.functions.iter_mut().find_map(|health| health.wait.as_mut()?.on_poll())
    }

    pub(super) fn needs_probe(&self, function: UserFunction) -> bool {
        self.functions.iter().any(|health| health.function == function && health.wait.is_some())
    }

    /// Records that a requested probe is over. `exists` is `false` if there was no record to send.
    pub(super) fn on_probe_ended(&mut self, function: UserFunction, exists: bool, now: Instant) {
        match self.health_mut(function).and_then(|health| health.wait.as_mut()) {
            Some(wait) => wait.on_probe_failed(exists, now),
            // The probe has succeeded. Records whose attempts were too early for it share the next one.
            None => self.last_news_at = Some(now),
        }
    }

    /// Records that an acknowledged record has failed in `function`, when it was delivered again as a probe.
    ///
    /// A panic for such a record says as much as panics for ten new records, which order may keep from the function
    /// (A15).
    pub(super) fn on_probe_failure(&mut self, function: UserFunction, symptom: FailureSymptom, now: Instant) {
        if let Some(wait) = self.health_mut(function).and_then(|health| health.wait.as_mut()) {
            wait.on_probe_refused();
        }
        if symptom == FailureSymptom::Unavailable {
            self.last_news_at = Some(now);
        } else if symptom == FailureSymptom::Panic
            && let Some(streak) = self.health_mut(function).and_then(|health| health.streak.as_mut())
        {
            streak.on_probe_panic(now);
        }
    }

    /// Returns whether the record's last attempt has to be alone. That is so if it first failed together with other
    /// records, as when it shared a write with a poison record, unless an outage exempts the attempt anyway.
    pub(super) fn needs_isolation(&self, history: FailureHistory) -> bool {
        let mut functions = self.functions.iter().filter(|health| health.function == history.function);
        functions.any(|health| {
            if self.is_open() && health.last_success < history.needs_success_after {
                return false;
            }
            let current = health.streak.iter().filter(|streak| streak.has_several_records());
            let mut streaks =
                current.map(|it| it.first_failure..=self.clock).chain(health.shared_streaks.iter().cloned());
            streaks.any(|ticks| ticks.contains(&history.first_failure))
        })
    }

    /// Returns whether some record keeps its last attempt until another record succeeds.
    pub(super) fn awaits_evidence(&self) -> bool {
        self.functions.iter().any(|health| health.exempted_since.is_some())
    }

    fn health_mut(&mut self, function: UserFunction) -> Option<&mut FunctionHealth> {
        self.functions.iter_mut().find(|health| health.function == function)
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
            last_outage: None,
            shared_streaks: VecDeque::new(),
            exempted_since: None,
            wait: None,
        };
        self.functions.push(known.unwrap_or(new));
        self.functions.len() - 1
    }

    /// Records a success, and ends the failure streaks that it disproves. If this closes the breaker, returns how long
    /// the sink was failing.
    pub(super) fn on_success(&mut self, success: ObservedSuccess, now: Instant) -> Option<Duration> {
        if let ObservedSuccess::Ack(delivered) = success {
            self.last_acked = self.last_acked.max(delivered);
        }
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
                (health.exempted_since, health.wait) = (None, None);
                health.streak.as_ref().is_some_and(|streak| streak.is_ended_by(start_tick, now))
            } else {
                // This success belongs to another function. If records are being acknowledged and this function has not
                // failed for a long time, end its streak, because it may never be called again.
                let expiry =
                    if health.is_open() { FAILURE_RETENTION } else { FAILURE_RETENTION.max(2 * self.max_backoff) };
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

    /// Updates a record's `history` with the successes and acks seen so far. Call this when the record's next attempt
    /// starts. The breaker uses these flags if that attempt fails, to decide whether the record or the sink is at
    /// fault.
    pub(super) fn refresh_history(&self, history: &mut FailureHistory) {
        let health = self.functions.iter().find(|health| health.function == history.function);
        history.has_later_success = health.is_some_and(|health| history.needs_success_after <= health.last_success);
        history.has_later_ack = history.needs_success_after <= self.last_acked
            && !health.is_some_and(|health| health.was_in_outage(*history));
    }

    /// Records that a previously failed record has succeeded. If it first failed during its function's last outage,
    /// this confirms that the outage was real and not a run of poison records.
    pub(super) fn on_record_recovered(&mut self, history: FailureHistory) {
        let health = self.health_mut(history.function);
        if let Some((failures, is_confirmed)) = health.and_then(|health| health.last_outage.as_mut()) {
            *is_confirmed |= failures.contains(&history.first_failure);
        }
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

    /// Returns the kind of outage that holds the breaker open, or `None` if it is closed.
    ///
    /// An inferred outage takes precedence, because the advice logged for it also covers a declared outage.
    pub(super) fn outage(&self) -> Option<OutageKind> {
        self.streaks().filter_map(FunctionFailureStreak::outage).max()
    }

    /// Returns whether some function has failed for at least `MIN_OUTAGE_RECORDS` different records in a row.
    pub(super) fn fails_every_record(&self) -> bool {
        self.streaks().any(FunctionFailureStreak::has_many_records)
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

    /// Returns the most severe failure streak that is attributed to the sink. A streak that pauses delivery ranks
    /// first, and then the longest streak. The statistics and the outage warning report it.
    ///
    /// `has_unsettled` is whether the subscription has records in flight. Without any, a streak is reported only for
    /// `FAILURE_RETENTION` after its last failure.
    pub(super) fn sink_failure(&self, has_unsettled: bool, now: Instant) -> Option<SinkFailure> {
        let failures = self.streaks().filter_map(|streak| streak.sink_failure(has_unsettled, now));
        failures.max_by_key(|failure| (failure.is_paused, failure.lasted))
    }

    fn streaks(&self) -> impl Iterator<Item = &FunctionFailureStreak> {
        self.functions.iter().filter_map(|health| health.streak.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::state::progress::stage::{ResequenceStage, StepId};

    const MAX_BACKOFF: Duration = Duration::from_mins(1);
    const NACK: FailedAttempt = FailedAttempt {
        function: UserFunction::ManuallySettlingCode(ResequenceStage::DELIVERED),
        symptom: FailureSymptom::Error,
        records: 1,
        group: None,
        is_inherited_unsettled: false,
        sibling_history: None,
        is_last_attempt: false,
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
        // Other records that failed; the success that follows; seconds; the attempt; whether it counts; whether the
        // breaker is open.
        let table = [
            (0, later, 0, DECLARED, false, true),
            (8, None, 0, NACK, true, false),
            (9, None, 0, NACK, false, true),
            (9, None, 999, LAST, false, true),
            (0, None, 99_999, LAST, false, false),
            (200, later, 0, LAST, true, false),
            (200, older, 0, LAST, false, false),
            (0, elsewhere, 0, LAST, false, false),
            (0, None, 99_999, TIMEOUT, false, false),
            (0, later, 0, TIMEOUT, true, false),
            (9, None, 999, TIMEOUT, false, true),
        ];
        for row @ (others, success, seconds, attempt, counts, is_open) in table {
            let (mut breaker, mut history, start) = (Breaker::new(MAX_BACKOFF, 1), None, Instant::now());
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
                (excuse.is_none(), breaker.delivery_filter(1, now) != DeliveryFilter::ALL),
                (counts, is_open),
                "{row:?}"
            );
        }
    }

    // B3
    #[test]
    fn an_attempt_that_began_before_the_function_worked_again_does_not_count() {
        let (mut breaker, mut history, now) = (Breaker::new(MAX_BACKOFF, 1), None, Instant::now());
        breaker.on_failure(TIMEOUT, &mut history, &NackReason::Nacked, now);
        breaker.refresh_history(history.as_mut().unwrap());
        breaker.on_success(ObservedSuccess::Ack(breaker.clock()), now);
        assert!(breaker.on_failure(TIMEOUT, &mut history, &NackReason::Nacked, now).is_some());
        breaker.refresh_history(history.as_mut().unwrap());
        assert_eq!(breaker.on_failure(TIMEOUT, &mut history, &NackReason::Nacked, now), None);
    }

    // B3
    #[test]
    fn a_last_attempt_needs_a_success_since_the_previous_attempt() {
        // An attempt fails (f), a last attempt counts (L) or is exempt (l), a call starts (c), or that call succeeds
        // (s).
        for events in ["fcsL", "fcsfl", "fcsflcsL", "cfsl", "fcfsl", "fclllsL", "lcsL"] {
            let (mut breaker, mut history, now) = (Breaker::new(MAX_BACKOFF, 1), None, Instant::now());
            let mut start_tick = breaker.clock();
            for event in events.chars() {
                match event {
                    'c' => start_tick = breaker.clock(),
                    's' => _ = breaker.on_success(ObservedSuccess::Ack(start_tick), now),
                    _ => {
                        if let Some(history) = &mut history {
                            breaker.refresh_history(history);
                        }
                        let attempt = if event == 'f' { NACK } else { LAST };
                        let exemption = breaker.on_failure(attempt, &mut history, &NackReason::Nacked, now);
                        assert_eq!(exemption.is_some(), event == 'l', "{events}");
                    }
                }
            }
        }
    }

    // B3
    #[test]
    fn the_pause_of_a_record_that_keeps_its_last_attempt_doubles_up_to_half_the_longest_backoff() {
        let (mut breaker, mut history, start) = (Breaker::new(MAX_BACKOFF, 1), None, Instant::now());
        for (second, pause) in [(0, 1), (8, 8), (16, 16), (64, 30), (9_999, 30)] {
            let exemption =
                breaker.on_failure(LAST, &mut history, &NackReason::Nacked, start + Duration::from_secs(second));
            assert_eq!(exemption, Some(AttemptExemption::NoEvidence(Duration::from_secs(pause))));
        }
    }

    // B2
    #[test]
    fn the_breaker_closes_once_each_function_that_is_down_has_succeeded_or_is_gone() {
        let (mut breaker, start) = (Breaker::new(MAX_BACKOFF, 1), Instant::now());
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

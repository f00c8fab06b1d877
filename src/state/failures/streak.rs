//! The failures of one function between two of its successes, and what they mean for an attempt (B2, B3, A15): pure,
//! with the time passed in.

use tokio::time::{Duration, Instant};

use crate::{
    config::{
        redelivery::NackReason,
        timing::{FAILURE_RETENTION, PANIC_GRACE_PERIOD, SAME_CALL_WINDOW},
    },
    state::failures::evidence::FailureTick,
    status::{stall::OutageKind, stats::SinkFailure},
};

/// How many different records fail in a row before the function or the process is to blame.
pub(crate) const MIN_OUTAGE_RECORDS: u64 = 10;

/// How long a leftover may fail while no other record is tried (A17). Probes with new records are closer together.
const INHERITED_UNSETTLED_GRACE: Duration = Duration::from_secs(10);

/// What a failure says about its cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailureSymptom {
    /// An error, a nack or a drop.
    Error,
    /// The handler says that the sink is unavailable.
    Unavailable,
    /// The library has cancelled the call, which is never clearly the fault of its record.
    Timeout,
    Panic,
}

/// See the module.
#[derive(Debug)]
pub(super) struct FunctionFailureStreak {
    /// The first failure.
    pub(super) first_failure: FailureTick,
    pub(super) since: Instant,
    /// How many different records have failed, apart from leftovers (A17).
    records: u64,
    /// When a record last failed for the first time, or remembered acks last kept new records from being tried.
    pub(super) grew_at: Instant,
    /// For how long after `grew_at` a failure may be that of an outage, unless the circuit breaker is open.
    grace_period: Duration,
    /// How many of these have panicked, and when they became too many.
    panics: u64,
    broken_at: Option<Instant>,
    /// The last failure.
    failed_at: Instant,
    reason: NackReason,
    pub(super) last_symptom: FailureSymptom,
    /// When a handler last said that the sink is unavailable.
    declared_at: Option<Instant>,
    /// A record kept its last attempt, because nothing showed that the function works.
    has_exempted_last_attempt: bool,
    /// The failure that has opened the circuit breaker.
    opened: Option<(FailureTick, Instant)>,
}

impl FunctionFailureStreak {
    pub(super) fn new(first_failure: FailureTick, grace_period: Duration, now: Instant) -> Self {
        Self {
            first_failure,
            since: now,
            records: 0,
            grew_at: now,
            grace_period,
            panics: 0,
            broken_at: None,
            failed_at: now,
            reason: NackReason::Nacked,
            last_symptom: FailureSymptom::Error,
            declared_at: None,
            has_exempted_last_attempt: false,
            opened: None,
        }
    }

    /// Notes a failure, of this many records that have not failed in the streak before.
    pub(super) fn record_failure(
        &mut self,
        symptom: FailureSymptom,
        new_records: u64,
        reason: &NackReason,
        now: Instant,
    ) {
        self.failed_at = now;
        self.reason = reason.clone();
        self.last_symptom = symptom;
        if symptom == FailureSymptom::Unavailable {
            self.declared_at = Some(now);
        }
        if new_records > 0 {
            self.records += new_records;
            self.grew_at = now;
        }
        if symptom == FailureSymptom::Panic {
            self.panics += new_records;
        }
        if self.panics >= MIN_OUTAGE_RECORDS {
            self.broken_at.get_or_insert(now);
        }
    }

    /// Opens the circuit breaker at this failure if the streak calls for that. `infers`: `pause_on_outage` is set.
    pub(super) fn open_if_due(&mut self, pause_on_outage: bool, tick: FailureTick, now: Instant) {
        if self.last_symptom == FailureSymptom::Unavailable
            || self.panics >= MIN_OUTAGE_RECORDS
            || pause_on_outage && self.has_many_records()
        {
            self.opened.get_or_insert((tick, now));
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.opened.is_some()
    }

    /// Why the streak has opened the circuit breaker, if it has.
    pub(super) fn outage(&self) -> Option<OutageKind> {
        self.is_open().then_some(if self.declared_at.is_some() { OutageKind::Declared } else { OutageKind::Inferred })
    }

    /// Whether the function is taken to be down. Timeouts alone do not pause delivery: the slots limit such calls.
    /// They count as an outage only for the grace, or ten records that hang would keep a backfill from ending.
    pub(super) fn is_outage(&self) -> bool {
        let is_in_grace = self.failed_at - self.grew_at < self.grace_period;
        self.is_open() || self.last_symptom == FailureSymptom::Timeout && self.has_many_records() && is_in_grace
    }

    /// Whether the grace period has passed without a new sign of an outage: no record has begun to fail, and no handler
    /// has declared the sink unavailable. A streak of panics never expires, because it ends the process (A15).
    pub(super) fn has_outlasted_grace(&self) -> bool {
        let last_evidence_at = self.declared_at.map_or(self.grew_at, |declared_at| declared_at.max(self.grew_at));
        self.failed_at - last_evidence_at >= self.grace_period && self.panics < MIN_OUTAGE_RECORDS
    }

    /// Whether so many records have failed in a row that they are hardly all bad.
    pub(super) fn has_many_records(&self) -> bool {
        self.records >= MIN_OUTAGE_RECORDS
    }

    /// Whether the last failure may be that of an outage rather than of its record.
    pub(super) fn is_possible_outage(&self, pause_on_outage: bool) -> bool {
        pause_on_outage
            || self.panics >= MIN_OUTAGE_RECORDS
            || matches!(self.last_symptom, FailureSymptom::Unavailable | FailureSymptom::Timeout)
    }

    /// Whether it takes other records than those at hand to tell poison from an outage (A17).
    pub(super) fn needs_other_records(&self) -> bool {
        // Ten new records have failed too, so this is probably an outage, which repeats would not end.
        let threshold =
            if self.has_many_records() { self.grace_period } else { self.grace_period.min(INHERITED_UNSETTLED_GRACE) };
        self.last_symptom != FailureSymptom::Unavailable && self.failed_at - self.grew_at >= threshold
    }

    /// Whether the process is broken. The calls that ran at the tenth panic, and some probes, have had their time.
    pub(super) fn panics_for_every_record(&self, now: Instant) -> bool {
        self.broken_at.is_some_and(|at| now - at >= PANIC_GRACE_PERIOD)
    }

    /// Whether a success of the function ends the streak. Only a later call ends an outage that has lasted for a
    /// second. Until then any call does: of calls that run together, those that fail often end first.
    pub(super) fn is_ended_by(&self, start_tick: FailureTick, now: Instant) -> bool {
        self.opened.is_none_or(|(tick, at)| start_tick >= tick || now - at < SAME_CALL_WINDOW)
    }

    /// The pause of a record that keeps its last attempt. None once no new record has failed for the grace.
    pub(super) fn exempt_last_attempt(&mut self, backoff: Duration, now: Instant) -> Option<Duration> {
        let delay = exempt_attempt_delay(backoff, now - self.grew_at, self.grace_period)?;
        self.has_exempted_last_attempt = true;
        Some(delay)
    }

    /// The streak, if the sink is to blame for it.
    pub(super) fn sink_failure(&self, has_unsettled: bool, now: Instant) -> Option<SinkFailure> {
        if !has_unsettled && now - self.failed_at >= FAILURE_RETENTION {
            return None;
        }
        let is_paused = self.is_open();
        let fails_every_record = self.has_many_records() && self.failed_at - self.since >= SAME_CALL_WINDOW;
        (is_paused || fails_every_record || self.has_exempted_last_attempt && has_unsettled).then(|| SinkFailure {
            reason: self.reason.redacted(),
            lasted: now - self.since,
            is_paused,
            outage: self.outage(),
        })
    }
}

/// The pause of a record that keeps its last attempt and has `waited` for a success. None once the grace is over.
///
/// The pause doubles up to a quarter of the grace, because an ordered shard stays stopped for as long after an outage.
fn exempt_attempt_delay(backoff: Duration, waited: Duration, grace: Duration) -> Option<Duration> {
    (waited < grace).then(|| backoff.max(waited.min(grace / 4)).min(grace.saturating_sub(waited)))
}

#[cfg(test)]
mod tests {
    use super::*;

    // B3
    #[test]
    fn the_pause_of_a_record_that_keeps_its_last_attempt_doubles_until_the_grace_is_over() {
        // The usual pause, the wait so far, and the next pause, in seconds.
        let table = [
            (1, 0, Some(1)),
            (1, 8, Some(8)),
            (16, 15, Some(16)),
            (1, 64, Some(30)),
            (60, 100, Some(20)),
            (1, 120, None),
        ];
        for (usual, waited, next) in table {
            let pause =
                exempt_attempt_delay(Duration::from_secs(usual), Duration::from_secs(waited), Duration::from_mins(2));
            assert_eq!(pause, next.map(Duration::from_secs), "{usual}, {waited}");
        }
    }

    // B2
    #[test]
    fn an_older_call_ends_an_outage_only_in_its_first_second() {
        let start = Instant::now();
        let mut streak = FunctionFailureStreak::new(FailureTick(5), Duration::from_mins(2), start);
        streak.record_failure(FailureSymptom::Unavailable, 1, &NackReason::Nacked, start);
        streak.open_if_due(false, FailureTick(5), start);
        // When the call began, the milliseconds since the failure, and whether its success ends the outage.
        for (began, millis, ends) in [(4, 999, true), (4, 1_000, false), (5, 1_000, true)] {
            let now = start + Duration::from_millis(millis);
            assert_eq!(streak.is_ended_by(FailureTick(began), now), ends, "{began}, {millis}");
        }
    }

    // A17
    #[test]
    fn other_records_are_needed_once_none_was_tried_for_ten_seconds() {
        use FailureSymptom::{Error, Panic, Unavailable};
        let start = Instant::now();
        // The seconds of grace, and a failure with its new records and its second.
        for row @ (grace, (symptom, new_records, second), is_needed) in [
            (120, (Error, 0, 9), false),
            (120, (Error, 0, 10), true),
            (120, (Panic, 0, 10), true),
            (120, (Error, 1, 999), false),
            (120, (Unavailable, 0, 999), false),
            (2, (Error, 0, 2), true),
        ] {
            let mut streak = FunctionFailureStreak::new(FailureTick(1), Duration::from_secs(grace), start);
            streak.record_failure(symptom, new_records, &NackReason::Nacked, start + Duration::from_secs(second));
            assert_eq!(streak.needs_other_records(), is_needed, "{row:?}");
        }
    }

    // B3
    #[test]
    fn the_grace_period_counts_from_the_last_new_record_or_declaration() {
        use FailureSymptom::{Error, Panic, Timeout, Unavailable};
        let start = Instant::now();
        // A failure at 60 s with its new records, and the second of a further failure of a known record.
        for row @ ((symptom, new_records), second, has_outlasted) in [
            ((Error, 0), 119, false),
            ((Error, 0), 120, true),
            ((Timeout, 0), 120, true),
            ((Error, 1), 179, false),
            ((Error, 1), 180, true),
            ((Unavailable, 0), 179, false),
            ((Unavailable, 0), 180, true),
            ((Panic, 10), 999, false),
        ] {
            let mut streak = FunctionFailureStreak::new(FailureTick(1), Duration::from_mins(2), start);
            streak.record_failure(Error, 10, &NackReason::Nacked, start);
            streak.record_failure(symptom, new_records, &NackReason::Nacked, start + Duration::from_mins(1));
            streak.record_failure(Error, 0, &NackReason::Nacked, start + Duration::from_secs(second));
            assert_eq!(streak.has_outlasted_grace(), has_outlasted, "{row:?}");
        }
    }

    // A15
    #[test]
    fn the_process_is_broken_fifteen_seconds_after_the_tenth_record_has_panicked() {
        let start = Instant::now();
        // The records that have panicked, those that have failed otherwise, the seconds since, and the verdict.
        for (panics, errors, seconds, is_broken) in [(10, 0, 15, true), (10, 0, 14, false), (9, 50, 999, false)] {
            let mut streak = FunctionFailureStreak::new(FailureTick(1), Duration::from_mins(2), start);
            streak.record_failure(FailureSymptom::Error, errors, &NackReason::Nacked, start);
            streak.record_failure(FailureSymptom::Panic, panics, &NackReason::Nacked, start);
            streak.record_failure(FailureSymptom::Panic, 0, &NackReason::Nacked, start);
            assert_eq!(
                streak.panics_for_every_record(start + Duration::from_secs(seconds)),
                is_broken,
                "{panics}, {seconds}"
            );
        }
    }
}

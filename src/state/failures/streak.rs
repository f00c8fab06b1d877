//! Tracks the failures of one function between two of its successes, and decides whether they indicate an outage (B2,
//! B3, A15). The logic is pure: callers pass the time in.

use std::collections::BTreeSet;

use tokio::time::{Duration, Instant};

use crate::{
    config::{
        redelivery::NackReason,
        timing::{FAILURE_RETENTION, PANIC_GRACE_PERIOD, SAME_CALL_WINDOW},
    },
    state::failures::evidence::FailureTick,
    status::{stall::OutageKind, stats::SinkFailure},
};

/// The number of different records that must fail in a row before the failures are attributed to the function or the
/// process, rather than to the records.
pub(crate) const MIN_OUTAGE_RECORDS: u64 = 10;

/// How long an inherited unsettled record may keep failing while no other record is tried (A17). Probes with new
/// records occur more often than this.
const INHERITED_UNSETTLED_GRACE: Duration = Duration::from_secs(10);

/// The kind of a failure, as a hint at its cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailureSymptom {
    /// An error, a nack or a drop.
    Error,
    /// The handler reported that the sink is unavailable.
    Unavailable,
    /// The library cancelled the call at its timeout. That is never clearly the record's fault.
    Timeout,
    Panic,
}

/// An unbroken run of failures of one function.
#[derive(Debug)]
pub(super) struct FunctionFailureStreak {
    /// The tick of the first failure. `since` is its time.
    pub(super) first_failure: FailureTick,
    pub(super) since: Instant,
    /// The number of different records that have failed, excluding inherited unsettled records (A17).
    records: u64,
    /// How many of `records` belong to no group, and the groups of the others, up to [`MIN_OUTAGE_RECORDS`].
    ungrouped: u64,
    groups: BTreeSet<u32>,
    /// Whether some of `records` failed together, in an `AckSet`.
    has_failed_set: bool,
    /// When a record last failed for the first time, or when skipping remembered acks last kept new records from being
    /// tried. The grace period starts here.
    pub(super) grew_at: Instant,
    /// How long after `grew_at` a failure may still be attributed to an outage. Its end does not close an open circuit
    /// breaker.
    grace_period: Duration,
    /// How many of `records` panicked. `broken_at` is when that count reached [`MIN_OUTAGE_RECORDS`].
    panics: u64,
    broken_at: Option<Instant>,
    /// The time of the last failure. `reason` and `last_symptom` describe the same failure.
    failed_at: Instant,
    reason: NackReason,
    last_symptom: FailureSymptom,
    /// When a handler last reported that the sink is unavailable.
    declared_at: Option<Instant>,
    /// Whether some record's last attempt was not counted, because no success had shown that the function works.
    has_exempted_last_attempt: bool,
    /// The tick and time of the failure that opened the circuit breaker, if any.
    opened: Option<(FailureTick, Instant)>,
}

impl FunctionFailureStreak {
    /// Starts an empty streak of consecutive failures of one user function. `first_failure` is the circuit breaker's
    /// logical time at the first failure, which the caller then records.
    pub(super) fn new(first_failure: FailureTick, grace_period: Duration, now: Instant) -> Self {
        Self {
            first_failure,
            since: now,
            records: 0,
            ungrouped: 0,
            groups: BTreeSet::new(),
            has_failed_set: false,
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

    /// Adds a failure to the function's streak, from which the circuit breaker detects an outage. `new_records` is the
    /// number of failed records that had not failed earlier in this streak.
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

    /// Counts `new_records` that have failed for the first time in this streak. All records of a `group` count as one.
    pub(super) fn count_towards_outage(&mut self, new_records: u64, group: Option<u32>) {
        self.has_failed_set |= new_records > 1;
        match group {
            None => self.ungrouped += new_records,
            Some(group) if new_records > 0 && !self.is_open() => _ = self.groups.insert(group),
            Some(_) => {}
        }
    }

    /// Opens the circuit breaker at the failure with this `tick` if the streak indicates an outage.
    ///
    /// That is the case after an `unavailable` result, or after [`MIN_OUTAGE_RECORDS`] records or groups have failed.
    pub(super) fn open_if_due(&mut self, tick: FailureTick, now: Instant) {
        let failed = self.ungrouped + self.groups.len() as u64;
        // One failed write is no evidence of an outage, however large it is, and probes would be written as tiny files.
        let is_one_write = self.has_failed_set && !self.spans_several_calls();
        if self.last_symptom == FailureSymptom::Unavailable || failed >= MIN_OUTAGE_RECORDS && !is_one_write {
            self.opened.get_or_insert((tick, now));
        }
    }

    fn spans_several_calls(&self) -> bool {
        self.failed_at - self.since >= SAME_CALL_WINDOW
    }

    pub(super) fn is_open(&self) -> bool {
        self.opened.is_some()
    }

    /// Returns whether the outage was declared by a handler or inferred, or `None` if this streak has not opened the
    /// circuit breaker.
    pub(super) fn outage(&self) -> Option<OutageKind> {
        self.is_open().then_some(if self.declared_at.is_some() { OutageKind::Declared } else { OutageKind::Inferred })
    }

    /// Returns whether the grace period has passed without a new sign of an outage: no further record has started to
    /// fail, and no handler has declared the sink unavailable. A streak of panics never expires, because it ends the
    /// process (A15).
    pub(super) fn has_outlasted_grace(&self) -> bool {
        let last_evidence_at = self.declared_at.map_or(self.grew_at, |declared_at| declared_at.max(self.grew_at));
        self.failed_at - last_evidence_at >= self.grace_period && self.panics < MIN_OUTAGE_RECORDS
    }

    /// Returns whether enough different records have failed in a row that they are unlikely to all be poison.
    pub(super) fn has_many_records(&self) -> bool {
        self.records >= MIN_OUTAGE_RECORDS
    }

    /// Returns whether the records skipped through remembered acks are needed to distinguish poison from an outage
    /// (A17). That is the case once the same records have kept failing for a while, and no other record has been tried.
    /// The shard then discards those acks, and is read again from its checkpoint.
    pub(super) fn needs_other_records(&self) -> bool {
        // If ten new records have failed too, this is probably an outage, which redelivering the skipped records would
        // not end. So wait for the full grace period.
        let threshold =
            if self.has_many_records() { self.grace_period } else { self.grace_period.min(INHERITED_UNSETTLED_GRACE) };
        self.last_symptom != FailureSymptom::Unavailable && self.failed_at - self.grew_at >= threshold
    }

    /// Returns whether the process is considered broken: [`MIN_OUTAGE_RECORDS`] records have panicked, and no call has
    /// succeeded for `PANIC_GRACE_PERIOD` since.
    ///
    /// That period gives the calls that were running at the tenth panic, and a few probes, time to succeed.
    pub(super) fn panics_for_every_record(&self, now: Instant) -> bool {
        self.broken_at.is_some_and(|at| now - at >= PANIC_GRACE_PERIOD)
    }

    /// Returns whether a successful call that started at `start_tick` ends the streak.
    ///
    /// Once the breaker has been open for `SAME_CALL_WINDOW` (one second), only a call that started after it opened
    /// does. Until then any success ends the streak, because among concurrent calls the failures often finish first.
    pub(super) fn is_ended_by(&self, start_tick: FailureTick, now: Instant) -> bool {
        self.opened.is_none_or(|(tick, at)| start_tick >= tick || now - at < SAME_CALL_WINDOW)
    }

    /// Exempts a record's last attempt from counting towards `max_attempts`, because the sink may be down, and returns
    /// the delay before it is repeated. Returns `None`, so that the attempt counts, once no new record has failed for
    /// the grace period.
    pub(super) fn exempt_last_attempt(&mut self, backoff: Duration, now: Instant) -> Option<Duration> {
        let delay = exempt_attempt_delay(backoff, now - self.grew_at, self.grace_period)?;
        self.has_exempted_last_attempt = true;
        Some(delay)
    }

    /// Describes the streak as a [`SinkFailure`] if it is attributed to the sink, and returns `None` otherwise.
    ///
    /// The sink is held responsible if the breaker is open, if many records have failed over more than a single call,
    /// or if a last attempt was exempted and records are still in flight (`has_unsettled`). With no records in flight,
    /// the streak is reported only for `FAILURE_RETENTION` after its last failure.
    pub(super) fn sink_failure(&self, has_unsettled: bool, now: Instant) -> Option<SinkFailure> {
        if !has_unsettled && now - self.failed_at >= FAILURE_RETENTION {
            return None;
        }
        let is_paused = self.is_open();
        let fails_every_record = self.has_many_records() && self.spans_several_calls();
        (is_paused || fails_every_record || self.has_exempted_last_attempt && has_unsettled).then(|| SinkFailure {
            reason: self.reason.redacted(),
            lasted: now - self.since,
            is_paused,
            outage: self.outage(),
        })
    }
}

/// Returns the delay before an exempted last attempt is repeated, given how long the record has `waited` for a success.
/// Returns `None` once `grace` has elapsed.
///
/// The delay doubles with each repeat, but only up to a quarter of `grace`, because an ordered shard stays stopped for
/// up to one delay after the outage ends.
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
        streak.open_if_due(FailureTick(5), start);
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

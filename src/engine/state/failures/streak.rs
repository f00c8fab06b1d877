//! Tracks the failures of one function between two of its successes, and decides whether they indicate an outage (B2,
//! B3, A15). The logic is pure: callers pass the time in.

use std::collections::BTreeSet;

use tokio::time::Instant;

use crate::{
    config::{
        redelivery::NackReason,
        timing::{FAILURE_RETENTION, PANIC_GRACE_PERIOD, SAME_CALL_WINDOW},
    },
    engine::state::failures::successes::FailureTick,
    monitoring::status::{stall::OutageKind, stats::SinkFailure},
};

/// The number of different records that must fail in a row before the failures are attributed to the function or the
/// process, rather than to the records.
pub(crate) const MIN_OUTAGE_RECORDS: u64 = 10;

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
    /// How many of `records` panicked. `broken_at` is when that count reached [`MIN_OUTAGE_RECORDS`].
    panics: u64,
    broken_at: Option<Instant>,
    /// The time of the last failure. `reason` and `last_symptom` describe the same failure.
    failed_at: Instant,
    reason: NackReason,
    last_symptom: FailureSymptom,
    is_declared: bool,
    /// The tick and time of the failure that opened the circuit breaker, if any.
    opened: Option<(FailureTick, Instant)>,
}

impl FunctionFailureStreak {
    /// Starts an empty streak of consecutive failures of one user function. `first_failure` is the circuit breaker's
    /// logical time at the first failure, which the caller then records.
    pub(super) fn new(first_failure: FailureTick, now: Instant) -> Self {
        Self {
            first_failure,
            since: now,
            records: 0,
            ungrouped: 0,
            groups: BTreeSet::new(),
            has_failed_set: false,
            panics: 0,
            broken_at: None,
            failed_at: now,
            reason: NackReason::Nacked,
            last_symptom: FailureSymptom::Error,
            is_declared: false,
            opened: None,
        }
    }

    /// `new_records` is the number of failed records that had not failed earlier in this streak.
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
        self.is_declared |= symptom == FailureSymptom::Unavailable;
        self.records += new_records;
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

    /// Pauses delivery if enough records have failed, or the program says that its sink `is_down`.
    pub(super) fn open_if_due(&mut self, is_down: bool, tick: FailureTick, now: Instant) {
        let failed = self.ungrouped + self.groups.len() as u64;
        // One failed write is no evidence of an outage, however large it is, and probes would be written as tiny files.
        let is_one_write = self.has_failed_set && !self.spans_several_calls();
        if is_down || failed >= MIN_OUTAGE_RECORDS && !is_one_write {
            self.opened.get_or_insert((tick, now));
        }
    }

    /// Ends the pause if the check has started at `start_tick` or later, and counts towards the next pause from zero.
    /// The check knows neither of an outage that the handler reports, nor of a broken process.
    pub(super) fn on_check_passed(&mut self, start_tick: FailureTick) {
        let is_answered = self.last_symptom != FailureSymptom::Unavailable && !self.may_be_broken();
        if self.opened.take_if(|(tick, _)| is_answered && *tick <= start_tick).is_some() {
            self.ungrouped = 0;
            self.groups.clear();
            self.is_declared = false;
        }
    }

    fn spans_several_calls(&self) -> bool {
        self.failed_at - self.since >= SAME_CALL_WINDOW
    }

    pub(super) fn is_open(&self) -> bool {
        self.opened.is_some()
    }

    pub(super) fn outage(&self, has_check: bool) -> Option<OutageKind> {
        self.is_open().then_some(if self.is_declared {
            OutageKind::Declared
        } else if has_check && !self.may_be_broken() {
            OutageKind::AwaitingCheck
        } else {
            OutageKind::Inferred
        })
    }

    /// Returns whether so many records have panicked that the process ends unless a call succeeds soon (A15).
    pub(super) fn may_be_broken(&self) -> bool {
        self.broken_at.is_some()
    }

    /// Returns whether the process is considered broken: [`MIN_OUTAGE_RECORDS`] records have panicked, and no call
    /// has succeeded for `PANIC_GRACE_PERIOD` since.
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

    /// Describes the streak as a [`SinkFailure`] if it pauses delivery, or if many records have failed over more than a
    /// single call. With no records in flight, it is reported only for `FAILURE_RETENTION` after its last failure.
    pub(super) fn sink_failure(&self, has_unsettled: bool, has_check: bool, now: Instant) -> Option<SinkFailure> {
        if !has_unsettled && now - self.failed_at >= FAILURE_RETENTION {
            return None;
        }
        let is_paused = self.is_open();
        let fails_every_record = self.records >= MIN_OUTAGE_RECORDS && self.spans_several_calls();
        (is_paused || fails_every_record).then(|| SinkFailure {
            reason: self.reason.redacted(),
            lasted: now - self.since,
            is_paused,
            outage: self.outage(has_check),
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Duration;

    use super::*;

    // B2
    #[test]
    fn an_older_call_ends_an_outage_only_in_its_first_second() {
        let start = Instant::now();
        let mut streak = FunctionFailureStreak::new(FailureTick(5), start);
        streak.record_failure(FailureSymptom::Unavailable, 1, &NackReason::Nacked, start);
        streak.open_if_due(true, FailureTick(5), start);
        // When the call began, the milliseconds since the failure, and whether its success ends the outage.
        for (began, millis, ends) in [(4, 999, true), (4, 1_000, false), (5, 1_000, true)] {
            let now = start + Duration::from_millis(millis);
            assert_eq!(streak.is_ended_by(FailureTick(began), now), ends, "{began}, {millis}");
        }
    }

    // A15
    #[test]
    fn the_process_is_broken_fifteen_seconds_after_the_tenth_record_has_panicked() {
        let start = Instant::now();
        // The records that have panicked, those that have failed otherwise, the seconds since, and the verdict.
        for (panics, errors, seconds, is_broken) in [(10, 0, 15, true), (10, 0, 14, false), (9, 50, 999, false)] {
            let mut streak = FunctionFailureStreak::new(FailureTick(1), start);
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

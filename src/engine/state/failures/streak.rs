//! Tracks the failures of one function between two of its successes, and decides whether they indicate an outage (B2,
//! B3, A15). The logic is pure: callers pass the time in.

use tokio::time::{Duration, Instant};

use crate::{
    config::{
        redelivery::NackReason,
        timing::{FAILURE_RETENTION, MAX_OUTAGE_BACKOFF, PANIC_GRACE_PERIOD, SAME_CALL_WINDOW},
    },
    engine::state::{
        failures::successes::{FailureTick, UserFunction},
        progress::settlement::RecordKey,
    },
    monitoring::status::{stall::OutageKind, stats::SinkFailure},
};

/// The number of different records that must fail in a row before the failures are attributed to the function or the
/// process, rather than to the records.
pub(crate) const MIN_OUTAGE_RECORDS: usize = 10;

/// The kind of a failure, as a hint at its cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailureSymptom {
    /// An error, a timeout, a nack or a drop.
    Error,
    /// The handler reported that the sink is unavailable.
    Unavailable,
    Panic,
}

/// What has failed, as far as it counts towards a pause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Culprit {
    /// A record, or any of its parts.
    Record(RecordKey),
    /// Any record with this key of `group_by`.
    Group(u32),
    /// An `AckSet` of this many records.
    Set(usize),
    /// A record that is already suspected of being poison.
    Known,
}

#[derive(Debug)]
pub(super) struct FunctionFailureStreak {
    pub(super) function: UserFunction,
    /// The tick of the first failure. `since` is its time.
    pub(super) first_failure: FailureTick,
    pub(super) since: Instant,
    /// What has failed since the last pause, up to [`MIN_OUTAGE_RECORDS`], and the records of failed sets.
    failed: Vec<Culprit>,
    records_in_sets: usize,
    /// How many records or parts have failed for the first time, and when the last one has.
    new_records: usize,
    new_record_failed_at: Instant,
    /// The records that have panicked. `broken_at` is when they reached [`MIN_OUTAGE_RECORDS`].
    panicked: Vec<Culprit>,
    broken_at: Option<Instant>,
    /// The time of the last failure. `reason` and `last_symptom` describe the same failure.
    pub(super) failed_at: Instant,
    reason: NackReason,
    last_symptom: FailureSymptom,
    is_declared: bool,
    /// The tick of the failure that opened the circuit breaker, if any.
    pub(super) opened: Option<FailureTick>,
}

/// Adds `culprit` unless it is listed or the list is full, and returns the length of the list.
fn add_distinct(list: &mut Vec<Culprit>, culprit: Culprit) -> usize {
    if list.len() < MIN_OUTAGE_RECORDS
        && !matches!(culprit, Culprit::Known | Culprit::Set(_))
        && !list.contains(&culprit)
    {
        list.push(culprit);
    }
    list.len()
}

impl FunctionFailureStreak {
    /// Starts an empty streak. `first_failure` is the tick of the failure that the caller then records.
    pub(super) fn new(function: UserFunction, first_failure: FailureTick, now: Instant) -> Self {
        Self {
            function,
            first_failure,
            since: now,
            failed: Vec::new(),
            records_in_sets: 0,
            new_records: 0,
            new_record_failed_at: now,
            panicked: Vec::new(),
            broken_at: None,
            failed_at: now,
            reason: NackReason::Nacked,
            last_symptom: FailureSymptom::Error,
            is_declared: false,
            opened: None,
        }
    }

    /// Records a failure, and returns whether enough records have failed for a pause.
    pub(super) fn record(
        &mut self,
        symptom: FailureSymptom,
        culprit: Culprit,
        reason: &NackReason,
        now: Instant,
    ) -> bool {
        self.failed_at = now;
        self.reason = reason.clone();
        self.last_symptom = symptom;
        self.is_declared |= symptom == FailureSymptom::Unavailable;
        if symptom == FailureSymptom::Panic && add_distinct(&mut self.panicked, culprit) == MIN_OUTAGE_RECORDS {
            self.broken_at.get_or_insert(now);
        }
        if let Culprit::Set(records) = culprit {
            self.records_in_sets += records;
        }
        // One failed write is no sign of an outage, however large it is, and probes would be written as tiny files.
        let in_sets = if self.spans_several_calls() { self.records_in_sets } else { 0 };
        add_distinct(&mut self.failed, culprit) + in_sets >= MIN_OUTAGE_RECORDS || self.may_be_broken()
    }

    pub(super) fn count_new_record(&mut self, now: Instant) {
        self.new_records += 1;
        self.new_record_failed_at = now;
    }

    /// Ends a pause that has begun by `start_tick`, when the check started, and counts towards the next one from zero.
    /// The check knows neither of an outage that the handler reports, nor of a broken process.
    pub(super) fn on_check_passed(&mut self, start_tick: FailureTick) {
        let is_answered = self.last_symptom != FailureSymptom::Unavailable && !self.may_be_broken();
        if self.opened.take_if(|tick| is_answered && *tick <= start_tick).is_some() {
            self.failed.clear();
            self.records_in_sets = 0;
            self.is_declared = false;
        }
    }

    /// Forgets the panics, since an `unwrap` in an outage is no sign of a broken process.
    pub(super) fn on_check_failed(&mut self) {
        (self.panicked, self.broken_at) = Default::default();
    }

    /// Returns until when retries wait, because every new record fails although the check passes. If the cause is a
    /// limit on the rate, which no check sees, retries would use up the attempts of good records.
    pub(super) fn holds_retries_until(&self, patience: Duration) -> Option<Instant> {
        (self.new_records >= MIN_OUTAGE_RECORDS && !self.is_declared)
            .then(|| (self.new_record_failed_at + MAX_OUTAGE_BACKOFF).min(self.since + patience))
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

    /// Describes the streak as a [`SinkFailure`] if it pauses delivery, or if many records have failed over more than a
    /// single call. With no records in flight, it is reported only for `FAILURE_RETENTION` after its last failure.
    pub(super) fn sink_failure(&self, has_unsettled: bool, has_check: bool, now: Instant) -> Option<SinkFailure> {
        if !has_unsettled && now - self.failed_at >= FAILURE_RETENTION {
            return None;
        }
        let is_paused = self.is_open();
        let fails_every_record = self.new_records >= MIN_OUTAGE_RECORDS && self.spans_several_calls();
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
    use super::*;
    use crate::engine::state::progress::{stage::StepId, tracker::RecordId};

    fn streak(now: Instant) -> FunctionFailureStreak {
        FunctionFailureStreak::new(UserFunction::Step(StepId::unique()), FailureTick(1), now)
    }

    // A15
    #[test]
    fn the_process_is_broken_fifteen_seconds_after_the_tenth_record_has_panicked() {
        let start = Instant::now();
        // The records that have panicked, those that have failed otherwise, the seconds since, and the verdict.
        for (panics, errors, seconds, is_broken) in [(10, 0, 15, true), (10, 0, 14, false), (9, 50, 999, false)] {
            let mut streak = streak(start);
            for (symptom, records) in [(FailureSymptom::Error, errors), (FailureSymptom::Panic, panics)] {
                for offset in (0..records).chain(0..records) {
                    let culprit = Culprit::Record(RecordKey { shard: 1, record_id: RecordId::new(1, offset) });
                    streak.record(symptom, culprit, &NackReason::Nacked, start);
                }
            }
            assert_eq!(
                streak.panics_for_every_record(start + Duration::from_secs(seconds)),
                is_broken,
                "{panics}, {seconds}"
            );
        }
    }
}

//! Tracks the records of a shard that have failed and are not yet settled. The logic is pure: callers pass the time in.
//!
//! **The age of a failure is not reset by a new attempt or a new owner.** When a lease ends, the first failed record is
//! carried over into the next lease. While another instance holds the shard, the failure is still reported until the
//! checkpoint advances.
//!
//! **A part that is retried alone has a separate failure history, which ends when the part succeeds.** In a record with
//! many parts, some part may be failing at any given time although the record is making progress.

use std::{cmp::Reverse, collections::BTreeMap};

use tokio::time::{Duration, Instant};

use crate::{
    config::{
        redelivery::NackReason,
        timing::{FAILURE_RETENTION, STALL_LIMIT, WATCHDOG_INTERVAL},
    },
    engine::state::progress::tracker::{RecordId, Tracker},
    monitoring::status::stall::{HeldBy, LastFailure, WatchedRecord},
    types::id::SequenceNumber,
};

/// The maximum number of failed records or parts to track. The earliest in shard order are kept: in an outage all
/// records fail, and the first is as informative as the rest.
const MAX_TRACKED_RECORDS: usize = 256;

#[derive(Debug)]
pub(crate) struct AttemptFailure<'a> {
    pub(crate) reason: &'a NackReason,
    pub(crate) retry_delay: Duration,
    /// Whether the user chose the delay with `nack_after`, which may only postpone the record rather than report a
    /// failure.
    pub(crate) is_deferral: bool,
    /// The part that failed, if it is retried alone. `None` if the whole record is redelivered.
    pub(crate) part: Option<u64>,
    /// Whether the record failed together with its whole batch, so that another record may be the cause.
    pub(crate) is_in_batch: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct FailedBatch<'a> {
    pub(crate) shards: usize,
    pub(crate) records: usize,
    /// `first` and `last` give the range of the batch's records in one of its shards.
    pub(crate) first: &'a SequenceNumber,
    pub(crate) last: &'a SequenceNumber,
}

impl<'a> AttemptFailure<'a> {
    pub(crate) const fn without_delay(reason: &'a NackReason) -> Self {
        Self { reason, retry_delay: Duration::ZERO, is_deferral: false, part: None, is_in_batch: false }
    }
}

/// The failed attempts of one record, one part, or a shard's `AckSet`s.
#[derive(Clone, Debug)]
struct AttemptHistory {
    since: Instant,
    /// The lease epoch at the first failed attempt.
    epoch: u64,
    attempts: u64,
    deferrals: u64,
    reason: NackReason,
    /// Whether the last attempt failed as part of a whole batch.
    is_in_batch: bool,
    failed_at: Instant,
    retry_at: Instant,
    /// Whether the record gets no more attempts, and is waiting for its dead letter.
    is_given_up: bool,
    /// When the record was given up under an earlier lease that ended before the dead letter was written.
    dead_letter_pending_since: Option<Instant>,
}

impl AttemptHistory {
    /// `since` and the lease `epoch` refer to the first failure, which the caller then records.
    fn new(since: Instant, epoch: u64) -> Self {
        Self {
            since,
            epoch,
            attempts: 0,
            deferrals: 0,
            reason: NackReason::Nacked,
            is_in_batch: false,
            failed_at: since,
            retry_at: since,
            is_given_up: false,
            dead_letter_pending_since: None,
        }
    }

    /// Adds a failed attempt to the history. A reason that the user gave is replaced only by another such reason.
    fn record_failure(&mut self, failure: &AttemptFailure<'_>, now: Instant) {
        // Failures before `retry_at` come from other parts of the record in the same attempt, so count them once.
        if now >= self.retry_at {
            self.attempts += 1;
            self.deferrals += u64::from(failure.is_deferral);
            self.retry_at = now + failure.retry_delay;
        }
        if matches!(failure.reason, NackReason::Because(_)) || !matches!(self.reason, NackReason::Because(_)) {
            self.reason = failure.reason.clone();
        }
        self.is_in_batch = failure.is_in_batch;
        (self.failed_at, self.is_given_up) = (now, false);
    }

    fn last_failure(&self, repeated_for: Option<Duration>) -> LastFailure {
        LastFailure {
            reason: self.reason.clone(),
            repeated_for,
            is_in_batch: self.is_in_batch,
            is_postponed: self.is_postponed(),
        }
    }

    fn is_postponed(&self) -> bool {
        self.attempts > 0 && self.deferrals == self.attempts
    }

    /// Returns whether the record has failed repeatedly and is still being retried.
    fn keeps_failing(&self) -> bool {
        !self.is_given_up && self.has_repeated()
    }

    /// Returns whether the record has failed repeatedly: twice, or three times if deferrals by `nack_after` are
    /// included.
    fn has_repeated(&self) -> bool {
        self.attempts - self.deferrals >= 2 || self.attempts >= 3
    }
}

/// A failure from an earlier lease of the shard, kept so that its stall timer continues.
#[derive(Debug)]
struct CarriedOverFailure {
    number: SequenceNumber,
    part: Option<u64>,
    history: AttemptHistory,
    /// Whether an `AckSet` failed, rather than a single record. Such a failure ends only once an `AckSet` is settled
    /// and the checkpoint has advanced.
    is_ack_set_failure: bool,
    /// The latest epoch seen for the shard. `seen_at` is when this instance last held the shard or saw the epoch
    /// change.
    epoch: u64,
    seen_at: Instant,
}

impl CarriedOverFailure {
    /// Describes this failure for a stall report. It counts as repeated if it repeated on this instance, or has
    /// probably recurred on another instance.
    fn last_failure(&self, now: Instant) -> LastFailure {
        // If another instance has also taken and lost the lease without advancing the checkpoint, assume that the
        // record failed there too.
        let has_failed_elsewhere = !self.history.is_given_up && self.epoch.saturating_sub(self.history.epoch) >= 2;
        let repeated_for = (self.history.keeps_failing() || has_failed_elsewhere).then(|| now - self.history.since);
        self.history.last_failure(repeated_for)
    }
}

/// The failure histories of one shard's unsettled records, used to detect and explain stalls.
#[derive(Debug, Default)]
pub(crate) struct FailedRecords {
    /// The histories of the current generation, by record and then by part.
    open: BTreeMap<(RecordId, Option<u64>), AttemptHistory>,
    carried_over: Option<CarriedOverFailure>,
    /// When the first failed record was last settled, or the shard was last paused. A record that has not failed since
    /// then is timed from this instant, because it may only be queued for its retry.
    timers_reset_at: Option<Instant>,
    /// The history of the most recently given-up record, if it had failed repeatedly, and the last record that the sink
    /// had accepted at that time.
    last_given_up: Option<(AttemptHistory, Option<RecordId>)>,
}

impl FailedRecords {
    /// Records a failed attempt of an open record, under the lease with `epoch`, so that the watchdog can report how
    /// long the record has been failing.
    ///
    /// A record's first failure continues an earlier history if the same record failed under an earlier lease, or if a
    /// repeatedly failing record was given up less than `STALL_LIMIT` ago and the sink has accepted nothing since.
    pub(crate) fn on_failure(
        &mut self,
        (record_id, epoch): (RecordId, u64),
        failure: &AttemptFailure<'_>,
        tracker: &Tracker,
        now: Instant,
    ) {
        let is_same = |carried: &mut CarriedOverFailure| {
            let is_same_part = carried.part.zip(failure.part).is_none_or(|(before, part)| before == part);
            !carried.is_ack_set_failure && is_same_part && tracker.sequence_number(record_id) == Some(&carried.number)
        };
        let first_failure = || {
            // Records that exhaust their attempts one after another, with no success in between, count as a single
            // ongoing failure.
            let before = self.last_given_up.as_ref().filter(|(before, last_written)| {
                *last_written == tracker.last_written() && now < before.failed_at + STALL_LIMIT
            });
            let carried = self.carried_over.take_if(is_same).map(|carried| carried.history);
            carried
                .or_else(|| {
                    let (reason, dead_letter_pending_since) = (failure.reason.clone(), None);
                    before.map(|(before, _)| AttemptHistory { reason, dead_letter_pending_since, ..before.clone() })
                })
                .unwrap_or_else(|| AttemptHistory::new(now, epoch))
        };
        self.open.entry((record_id, failure.part)).or_insert_with(first_failure).record_failure(failure, now);
        if self.open.len() > MAX_TRACKED_RECORDS {
            self.open.pop_last();
        }
    }

    /// Removes the history of a part that has succeeded. If it was the first failed entry, this also resets the timers
    /// of the other failures.
    pub(crate) fn on_part_recovered(&mut self, record_id: RecordId, part: u64, now: Instant) {
        let key = (record_id, Some(part));
        if self.open.first_key_value().is_some_and(|(first, _)| *first == key) {
            self.reset_timers(now);
        }
        self.open.remove(&key);
    }

    /// Returns the histories of a record and of its parts, each with its part number (`None` for the whole record).
    fn histories(&self, record_id: RecordId) -> impl Iterator<Item = (Option<u64>, &AttemptHistory)> {
        self.open.range((record_id, None)..=(record_id, Some(u64::MAX))).map(|((_, part), history)| (*part, history))
    }

    /// Returns the history that represents a record, with its part number: the oldest history that has repeated, or
    /// else the oldest history.
    fn worst_history(&self, record_id: RecordId) -> Option<(Option<u64>, &AttemptHistory)> {
        self.histories(record_id).min_by_key(|(_, history)| (Reverse(history.has_repeated()), history.since))
    }

    /// Marks a record as given up. If it had failed repeatedly, its history is also stored so that the next failing
    /// record can continue it.
    pub(super) fn mark_given_up(&mut self, record_id: RecordId, tracker: &Tracker) {
        let Some((_, history)) = self.worst_history(record_id) else { return };
        self.last_given_up = history.keeps_failing().then(|| (history.clone(), tracker.last_written()));
        for (_, history) in self.open.range_mut((record_id, None)..=(record_id, Some(u64::MAX))) {
            history.is_given_up = true;
        }
    }

    /// Records a failed `AckSet`, which ends the lease with `epoch`. `number` is the sequence number of the shard's
    /// first unsettled record. The failure is carried over into the next lease, so that its stall timer keeps running.
    pub(crate) fn on_ack_set_failed(&mut self, number: SequenceNumber, reason: &NackReason, epoch: u64, now: Instant) {
        let mut history =
            self.carried_over.take().map_or_else(|| AttemptHistory::new(now, epoch), |carried| carried.history);
        history.record_failure(&AttemptFailure::without_delay(reason), now);
        self.carried_over =
            Some(CarriedOverFailure { number, part: None, history, is_ack_set_failure: true, epoch, seen_at: now });
    }

    /// Carries the first failed open record over into the next generation, and clears the other histories. A
    /// carried-over `AckSet` failure takes precedence.
    ///
    /// Call this before the tracker starts the next generation.
    pub(crate) fn end_generation(&mut self, tracker: &Tracker, epoch: u64, now: Instant) {
        if let Some(record_id) =
            self.open.keys().map(|(record_id, _)| *record_id).find(|record_id| tracker.is_open(*record_id))
            && let Some((part, history)) = self.worst_history(record_id)
            && let Some(number) = tracker.sequence_number(record_id).cloned()
            && !self.carried_over.as_ref().is_some_and(|carried| carried.is_ack_set_failure)
        {
            let mut history = history.clone();
            history.dead_letter_pending_since =
                history.dead_letter_pending_since.or(history.is_given_up.then_some(history.failed_at));
            self.carried_over =
                Some(CarriedOverFailure { number, part, history, is_ack_set_failure: false, epoch, seen_at: now });
        }
        self.open.clear();
    }

    /// Updates the record failure that was carried over from an earlier lease, given a newly read lease row with
    /// `epoch`. The watchdog keeps such a failure so that a change of owner does not reset its stall timer.
    ///
    /// `has_moved` is whether the row's checkpoint differs from the checkpoint that this instance left. If it moved
    /// under a later epoch, the failure is cleared.
    pub(crate) fn on_lease_row(&mut self, epoch: u64, has_moved: bool, now: Instant) {
        self.carried_over.take_if(|carried| has_moved && epoch > carried.history.epoch);
        if let Some(carried) = self.carried_over.as_mut().filter(|carried| epoch > carried.epoch) {
            (carried.epoch, carried.seen_at) = (epoch, now);
        }
    }

    pub(crate) fn clear_carried_over(&mut self) {
        self.carried_over = None;
    }

    /// Removes the failure histories of records that are no longer open, at each watchdog check. If the first failed
    /// record was among them and was not given up, this resets the timers of the other failures.
    ///
    /// The carried-over failure is removed once the shard has passed its record, or once it has not been refreshed for
    /// `FAILURE_RETENTION`. `is_held` is whether this instance holds the lease, which refreshes it.
    pub(super) fn prune_settled(&mut self, tracker: &Tracker, is_held: bool, now: Instant) {
        let first = self.open.first_key_value();
        if first.is_some_and(|((first, _), history)| !history.is_given_up && !tracker.is_open(*first)) {
            self.reset_timers(now);
        }
        self.open.retain(|(record_id, _), _| tracker.is_open(*record_id));
        let has_passed_first =
            tracker.delivered_count() > 0 && !tracker.is_open(RecordId::first_in(tracker.generation()));
        if let Some(carried) = self.carried_over.as_mut().filter(|_| is_held) {
            carried.seen_at = now;
        }
        self.carried_over.take_if(|carried| {
            let is_passed =
                has_passed_first && !carried.is_ack_set_failure && !tracker.entries().has_open(&carried.number);
            is_passed || now - carried.seen_at >= FAILURE_RETENTION
        });
    }

    /// Restarts the timers of the current generation's failures. For a record that is being retried, the reset lasts
    /// only until its next failure, after which it is timed from its first failure again.
    pub(super) fn reset_timers(&mut self, now: Instant) {
        self.timers_reset_at = Some(now);
    }

    /// Subtracts one watchdog interval from the failure age of each record whose retry is overdue. Such records are
    /// queued behind an overloaded sink, so that time must not count towards a stall.
    pub(super) fn discount_overload_wait(&mut self, now: Instant) {
        for history in self.open.values_mut().filter(|history| history.retry_at < now) {
            history.since = now.min(history.since + WATCHDOG_INTERVAL);
        }
    }

    /// Returns whether any open record has failed, rather than been postponed.
    pub(crate) fn any_open(&self, tracker: &Tracker) -> bool {
        self.open.iter().any(|((record_id, _), history)| !history.is_postponed() && tracker.is_open(*record_id))
    }

    /// Returns the first open record that has failed repeatedly and is still being retried.
    pub(crate) fn first_repeatedly_failing(&self, tracker: &Tracker) -> Option<RecordId> {
        let mut repeated =
            self.open.iter().filter(|(_, history)| history.keeps_failing()).map(|((record_id, _), _)| *record_id);
        repeated.find(|record_id| tracker.is_open(*record_id))
    }

    /// Returns whether the record, or any of its parts, is in the backoff before its next attempt.
    pub(super) fn awaits_retry(&self, record_id: RecordId, now: Instant) -> bool {
        self.histories(record_id).any(|(_, history)| now < history.retry_at)
    }

    /// Returns how long a given-up record has been waiting for its dead letter, if it was already given up under an
    /// earlier lease. Returns `None` otherwise.
    pub(super) fn dead_letter_pending_for(&self, record_id: RecordId, now: Instant) -> Option<Duration> {
        let mut given_up = self.histories(record_id).filter(|(_, history)| history.is_given_up);
        let since = given_up.find_map(|(_, history)| history.dead_letter_pending_since)?;
        Some(now - since.max(self.timers_reset_at.unwrap_or(since)))
    }

    /// Returns the last failure of a record that failed repeatedly and was given up less than `STALL_LIMIT` ago.
    ///
    /// Until its dead letter or error is overdue, such a record is still reported as failing. Returns `None` if its
    /// dead letter was already pending under an earlier lease.
    pub(super) fn just_given_up_failure(&self, record_id: RecordId, now: Instant) -> Option<LastFailure> {
        let (_, history) = self.worst_history(record_id)?;
        let is_recent = history.dead_letter_pending_since.is_none() && now - history.failed_at < STALL_LIMIT;
        (history.is_given_up && history.has_repeated() && is_recent)
            .then(|| history.last_failure(Some(now - history.since)))
    }

    /// Returns the record's last failure, or `None` if it has no history. If the record keeps failing, the result
    /// includes for how long: since its first failure, or since the last timer reset if it has not failed after that
    /// reset.
    pub(crate) fn last_failure(&self, record_id: RecordId, now: Instant) -> Option<LastFailure> {
        let (_, history) = self.worst_history(record_id)?;
        let since =
            self.timers_reset_at.filter(|at| history.failed_at < *at).map_or(history.since, |at| at.max(history.since));
        Some(history.last_failure(history.keeps_failing().then(|| now - since)))
    }

    /// Describes the record that failed under an earlier lease, for the stall assessment. `given_up_holder` is reported
    /// as its holder if the record was given up.
    pub(super) fn carried_over_record(&self, given_up_holder: HeldBy, now: Instant) -> Option<WatchedRecord> {
        let carried = self.carried_over.as_ref()?;
        let AttemptHistory { since, failed_at, is_given_up, dead_letter_pending_since, .. } = carried.history;
        let (holder, idle_for) = match (is_given_up, carried.is_ack_set_failure) {
            (true, _) => (given_up_holder, now - dead_letter_pending_since.unwrap_or(failed_at)),
            (false, false) => (HeldBy::NextLease, now - since),
            // Report no idle time, because the next `AckSet` may stay open for a long time before it succeeds or fails.
            (false, true) => (HeldBy::NextLease, Duration::ZERO),
        };
        let (sequence_number, failure, zero) =
            (carried.number.clone(), Some(carried.last_failure(now)), Duration::ZERO);
        Some(WatchedRecord { sequence_number, holder, age: zero, idle_for, awaited_for: zero, failure })
    }

    pub(crate) fn last_ack_set_failure(&self, now: Instant) -> Option<LastFailure> {
        self.carried_over.as_ref().filter(|carried| carried.is_ack_set_failure).map(|carried| carried.last_failure(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::extended_sequence_number::ExtendedSequenceNumber;

    const FAILURE: AttemptFailure<'_> =
        AttemptFailure { retry_delay: Duration::from_secs(1), ..AttemptFailure::without_delay(&NackReason::Nacked) };

    fn deliver(tracker: &mut Tracker, number: &str) -> RecordId {
        tracker.deliver(ExtendedSequenceNumber::new(number, 0), None, Instant::now())
    }

    fn seconds(failure: Option<LastFailure>) -> Option<u64> {
        failure?.repeated_for.map(|lasted| lasted.as_secs())
    }

    // L10
    #[test]
    fn a_record_keeps_failing_from_its_second_attempt_or_its_third_deferral() {
        // The seconds of the failures, whether they are deferrals, and how long the record has kept failing at 20 s.
        let table: [(&[u64], _, _); 5] = [
            (&[5], false, None),
            (&[5, 5, 5], false, None),
            (&[5, 6], false, Some(15)),
            (&[5, 6], true, None),
            (&[5, 6, 7], true, Some(15)),
        ];
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        for (times, is_deferral, expected) in table {
            let (mut failed, mut tracker) = (FailedRecords::default(), Tracker::default());
            let record_id = deliver(&mut tracker, "a");
            for second in times {
                failed.on_failure((record_id, 1), &AttemptFailure { is_deferral, ..FAILURE }, &tracker, at(*second));
            }
            assert_eq!(seconds(failed.last_failure(record_id, at(20))), expected, "{times:?}, {is_deferral}");
        }
    }

    // L10
    #[test]
    fn the_age_of_a_failure_outlasts_its_lease_until_the_shard_moves_on() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let after_a_lease = || {
            let (mut failed, mut tracker) = (FailedRecords::default(), Tracker::default());
            failed.on_failure((deliver(&mut tracker, "a"), 1), &FAILURE, &tracker, at(0));
            failed.end_generation(&tracker, 1, at(1));
            tracker.start_generation();
            (failed, tracker)
        };
        // The epoch of the row at 10 s, whether its checkpoint has moved, a later second, and the age then.
        let table = [(2, false, 30, None), (3, false, 30, Some(30)), (3, true, 30, None), (3, false, 70, None)];
        for (epoch, has_moved, second, expected) in table {
            let (mut failed, tracker) = after_a_lease();
            failed.on_lease_row(epoch, has_moved, at(10));
            failed.prune_settled(&tracker, false, at(second));
            assert_eq!(
                seconds(failed.carried_over_record(HeldBy::DeadLetter, at(second)).and_then(|carried| carried.failure)),
                expected,
                "{epoch}, {second}"
            );
        }
        let (mut failed, mut tracker) = after_a_lease();
        let again = deliver(&mut tracker, "a");
        failed.on_failure((again, 2), &FAILURE, &tracker, at(20));
        assert_eq!(seconds(failed.last_failure(again, at(30))), Some(30));
    }

    // L10
    #[test]
    fn the_age_of_a_failing_part_outlasts_its_lease_and_the_success_of_another_part() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let (mut failed, mut tracker) = (FailedRecords::default(), Tracker::default());
        for (epoch, second, expected) in [(1, 0, None), (2, 20, Some(21))] {
            let record_id = deliver(&mut tracker, "a");
            failed.on_failure((record_id, epoch), &AttemptFailure { part: Some(1), ..FAILURE }, &tracker, at(second));
            failed.on_part_recovered(record_id, 1, at(second + 1));
            failed.on_failure(
                (record_id, epoch),
                &AttemptFailure { part: Some(2), ..FAILURE },
                &tracker,
                at(second + 2),
            );
            assert_eq!(seconds(failed.last_failure(record_id, at(second + 3))), expected);
            failed.end_generation(&tracker, epoch, at(second + 4));
            tracker.start_generation();
        }
    }

    // L10
    #[test]
    fn a_record_continues_the_timer_of_one_that_was_given_up_but_not_its_reason() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let (mut failed, mut tracker) = (FailedRecords::default(), Tracker::default());
        let [first, next] = ["a", "b"].map(|number| deliver(&mut tracker, number));
        let reason = NackReason::from_message("no such user");
        for second in [0, 1] {
            failed.on_failure((first, 1), &AttemptFailure::without_delay(&reason), &tracker, at(second));
        }
        failed.mark_given_up(first, &tracker);
        failed.on_failure((next, 1), &AttemptFailure::without_delay(&NackReason::Dropped), &tracker, at(2));
        let failure = failed.last_failure(next, at(3)).unwrap();
        assert_eq!((failure.reason.redacted(), seconds(Some(failure))), ("dropped".to_owned(), Some(3)));
    }

    // L10
    #[test]
    fn the_wait_for_a_dead_letter_outlasts_its_lease() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let (mut failed, mut tracker) = (FailedRecords::default(), Tracker::default());
        for (epoch, second, owed_for) in [(1, 0, None), (2, 20, Some(21)), (3, 30, Some(31))] {
            let record_id = deliver(&mut tracker, "a");
            failed.on_failure((record_id, epoch), &FAILURE, &tracker, at(second));
            failed.mark_given_up(record_id, &tracker);
            assert_eq!(failed.dead_letter_pending_for(record_id, at(second + 1)), owed_for.map(Duration::from_secs));
            failed.end_generation(&tracker, epoch, at(second + 2));
            tracker.start_generation();
        }
    }
}

//! The records of a shard that have failed and are not settled: pure, with the time passed in.
//!
//! **The age of a failure does not start anew with an attempt or an owner.** When a lease ends, its first failure is
//! carried into the next one. While another instance has the shard, the failure stands until the checkpoint moves.
//!
//! **A part that is retried alone has its own failures, which end with its success.** Among the many parts of one
//! record, some fail at any time, and yet the record advances.

use std::{cmp::Reverse, collections::BTreeMap};

use tokio::time::{Duration, Instant};

use crate::{
    config::{
        redelivery::NackReason,
        timing::{FAILURE_RETENTION, STALL_LIMIT, WATCHDOG_INTERVAL},
    },
    state::progress::tracker::{Ticket, Tracker},
    status::stall::{HeldBy, LastFailure, WatchedRecord},
    types::id::SequenceNumber,
};

/// How many failed records or parts are remembered: the first ones. In an outage all fail, and the first tells as much.
const MOST_RECORDS: usize = 256;

/// An attempt that has failed.
#[derive(Debug)]
pub(crate) struct Setback<'a> {
    pub(crate) reason: &'a NackReason,
    /// The pause before the next attempt.
    pub(crate) pause: Duration,
    /// The user chose that pause with `nack_after`, which may only put the record off.
    pub(crate) is_deferral: bool,
    /// The part that has failed, unless its whole record comes again.
    pub(crate) part: Option<u64>,
    /// The record has failed together with its whole batch, so another record may be the cause.
    pub(crate) is_in_batch: bool,
}

/// A batch of several records that has failed as a whole.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FailedBatch<'a> {
    pub(crate) shards: usize,
    pub(crate) records: usize,
    /// The range of the records in one of the shards.
    pub(crate) first: &'a SequenceNumber,
    pub(crate) last: &'a SequenceNumber,
}

impl<'a> Setback<'a> {
    pub(crate) const fn without_pause(reason: &'a NackReason) -> Self {
        Self { reason, pause: Duration::ZERO, is_deferral: false, part: None, is_in_batch: false }
    }
}

/// The failed attempts of one record or part, or of the sets of a shard.
#[derive(Clone, Debug)]
struct FailedAttempts {
    since: Instant,
    /// The epoch of the first failed attempt.
    epoch: u64,
    attempts: u64,
    deferrals: u64,
    reason: NackReason,
    /// The last attempt has failed for a whole batch.
    is_in_batch: bool,
    failed_at: Instant,
    retry_at: Instant,
    /// The record gets no more attempts, and waits for its dead letter.
    is_given_up: bool,
    /// When an earlier lease gave the record up, and ended before the dead letter was written.
    letter_owed_since: Option<Instant>,
}

impl FailedAttempts {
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
            letter_owed_since: None,
        }
    }

    fn add(&mut self, setback: &Setback<'_>, now: Instant) {
        // The parts of a record fail in one attempt.
        if now >= self.retry_at {
            self.attempts += 1;
            self.deferrals += u64::from(setback.is_deferral);
            self.retry_at = now + setback.pause;
        }
        if matches!(setback.reason, NackReason::Because(_)) || !matches!(self.reason, NackReason::Because(_)) {
            self.reason = setback.reason.clone();
        }
        self.is_in_batch = setback.is_in_batch;
        (self.failed_at, self.is_given_up) = (now, false);
    }

    fn last_failure(&self, repeated_for: Option<Duration>) -> LastFailure {
        LastFailure { reason: self.reason.clone(), repeated_for, is_in_batch: self.is_in_batch }
    }

    fn is_repeated(&self) -> bool {
        !self.is_given_up && self.has_repeated()
    }

    fn has_repeated(&self) -> bool {
        self.attempts - self.deferrals >= 2 || self.attempts >= 3
    }
}

/// A failure of an earlier lease.
#[derive(Debug)]
struct Carried {
    number: SequenceNumber,
    part: Option<u64>,
    history: FailedAttempts,
    /// Sets have failed. That ends only once a set is settled and the checkpoint has moved.
    is_of_sets: bool,
    /// The latest epoch of the shard, and when this instance last held the shard or saw that epoch change.
    epoch: u64,
    seen_at: Instant,
}

impl Carried {
    fn last_failure(&self, now: Instant) -> LastFailure {
        // A lease that another instance has given up in turn, without a checkpoint, stands for a failure there.
        let has_failed_elsewhere = !self.history.is_given_up && self.epoch.saturating_sub(self.history.epoch) >= 2;
        let repeated_for = (self.history.is_repeated() || has_failed_elsewhere).then(|| now - self.history.since);
        self.history.last_failure(repeated_for)
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct FailedRecords {
    /// By record, and then by part.
    open: BTreeMap<(Ticket, Option<u64>), FailedAttempts>,
    carried: Option<Carried>,
    /// When the first failed record was last settled, or the shard paused. Records that have not failed since may
    /// merely wait for their turn.
    relieved_at: Option<Instant>,
    /// The failures of the record that was given up last, and the last one that the sink had taken by then.
    given_up: Option<(FailedAttempts, Option<Ticket>)>,
}

impl FailedRecords {
    /// Notes a failed attempt of an open record, under the lease with this epoch.
    pub(crate) fn failed(
        &mut self,
        (ticket, epoch): (Ticket, u64),
        setback: &Setback<'_>,
        tracker: &Tracker,
        now: Instant,
    ) {
        let is_same = |carried: &mut Carried| {
            let is_same_part = carried.part.zip(setback.part).is_none_or(|(before, part)| before == part);
            !carried.is_of_sets && is_same_part && tracker.number_of(ticket) == Some(&carried.number)
        };
        let first_failure = || {
            // Records that spend their attempts one after another, without a success between, are one failure.
            let before = self.given_up.as_ref().filter(|(before, last_written)| {
                *last_written == tracker.last_written() && now < before.failed_at + STALL_LIMIT
            });
            let carried = self.carried.take_if(is_same).map(|carried| carried.history);
            carried
                .or_else(|| before.map(|(before, _)| FailedAttempts { letter_owed_since: None, ..before.clone() }))
                .unwrap_or_else(|| FailedAttempts::new(now, epoch))
        };
        self.open.entry((ticket, setback.part)).or_insert_with(first_failure).add(setback, now);
        if self.open.len() > MOST_RECORDS {
            self.open.pop_last();
        }
    }

    /// Forgets the failures of a part that has succeeded.
    pub(crate) fn part_recovered(&mut self, ticket: Ticket, part: u64, now: Instant) {
        let key = (ticket, Some(part));
        if self.open.first_key_value().is_some_and(|(first, _)| *first == key) {
            self.relieve(now);
        }
        self.open.remove(&key);
    }

    /// The failures of a record, and those of each of its parts.
    fn histories(&self, ticket: Ticket) -> impl Iterator<Item = (Option<u64>, &FailedAttempts)> {
        self.open.range((ticket, None)..=(ticket, Some(u64::MAX))).map(|((_, part), history)| (*part, history))
    }

    /// The failures that stand for a record: the oldest that have repeated, or else the oldest.
    fn gravest(&self, ticket: Ticket) -> Option<(Option<u64>, &FailedAttempts)> {
        self.histories(ticket).min_by_key(|(_, history)| (Reverse(history.has_repeated()), history.since))
    }

    /// Notes that a record gets no more attempts.
    pub(super) fn give_up(&mut self, ticket: Ticket, tracker: &Tracker) {
        let Some((_, history)) = self.gravest(ticket) else { return };
        self.given_up = history.is_repeated().then(|| (history.clone(), tracker.last_written()));
        for (_, history) in self.open.range_mut((ticket, None)..=(ticket, Some(u64::MAX))) {
            history.is_given_up = true;
        }
    }

    /// Notes a failed set, which ends the lease of this epoch. `number` is the first unsettled record of the shard.
    pub(crate) fn set_failed(&mut self, number: SequenceNumber, reason: &NackReason, epoch: u64, now: Instant) {
        let mut history =
            self.carried.take().map_or_else(|| FailedAttempts::new(now, epoch), |carried| carried.history);
        history.add(&Setback::without_pause(reason), now);
        self.carried = Some(Carried { number, part: None, history, is_of_sets: true, epoch, seen_at: now });
    }

    /// Carries the first failure over into the next generation. Call it before the tracker begins that.
    pub(crate) fn end_generation(&mut self, tracker: &Tracker, epoch: u64, now: Instant) {
        if let Some(ticket) = self.open.keys().map(|(ticket, _)| *ticket).find(|ticket| tracker.is_open(*ticket))
            && let Some((part, history)) = self.gravest(ticket)
            && let Some(number) = tracker.number_of(ticket).cloned()
            && !self.carried.as_ref().is_some_and(|carried| carried.is_of_sets)
        {
            let mut history = history.clone();
            history.letter_owed_since = history.letter_owed_since.or(history.is_given_up.then_some(history.failed_at));
            self.carried = Some(Carried { number, part, history, is_of_sets: false, epoch, seen_at: now });
        }
        self.open.clear();
    }

    /// Notes the epoch of the lease row. `has_moved`: its checkpoint is not the one that this instance left.
    pub(crate) fn row_seen(&mut self, epoch: u64, has_moved: bool, now: Instant) {
        self.carried.take_if(|carried| has_moved && epoch > carried.history.epoch);
        if let Some(carried) = self.carried.as_mut().filter(|carried| epoch > carried.epoch) {
            (carried.epoch, carried.seen_at) = (epoch, now);
        }
    }

    /// Forgets the failure of an earlier lease: the shard has moved on.
    pub(crate) fn forget_carried(&mut self) {
        self.carried = None;
    }

    /// Forgets the records that are settled.
    pub(super) fn sample(&mut self, tracker: &Tracker, is_held: bool, now: Instant) {
        let first = self.open.first_key_value();
        if first.is_some_and(|((first, _), history)| !history.is_given_up && !tracker.is_open(*first)) {
            self.relieve(now);
        }
        self.open.retain(|(ticket, _), _| tracker.is_open(*ticket));
        let has_passed_first = tracker.delivered() > 0 && !tracker.is_open(Ticket::first_of(tracker.generation()));
        if let Some(carried) = self.carried.as_mut().filter(|_| is_held) {
            carried.seen_at = now;
        }
        self.carried.take_if(|carried| {
            let is_passed = has_passed_first && !carried.is_of_sets && !tracker.has_open(&carried.number);
            is_passed || now - carried.seen_at >= FAILURE_RETENTION
        });
    }

    pub(super) fn relieve(&mut self, now: Instant) {
        self.relieved_at = Some(now);
    }

    /// Takes the time since the last check off the records whose pause is over: they wait for an overloaded sink.
    pub(super) fn excuse_overdue(&mut self, now: Instant) {
        for history in self.open.values_mut().filter(|history| history.retry_at < now) {
            history.since = now.min(history.since + WATCHDOG_INTERVAL);
        }
    }

    /// The first record that keeps failing.
    pub(crate) fn first_repeated(&self, tracker: &Tracker) -> Option<Ticket> {
        let mut repeated =
            self.open.iter().filter(|(_, history)| history.is_repeated()).map(|((ticket, _), _)| *ticket);
        repeated.find(|ticket| tracker.is_open(*ticket))
    }

    /// Whether a record is in the pause before its next attempt.
    pub(super) fn awaits_retry(&self, ticket: Ticket, now: Instant) -> bool {
        self.histories(ticket).any(|(_, history)| now < history.retry_at)
    }

    /// How long a record has waited for its dead letter, if an earlier lease has given it up, too.
    pub(super) fn letter_owed_for(&self, ticket: Ticket, now: Instant) -> Option<Duration> {
        let mut given_up = self.histories(ticket).filter(|(_, history)| history.is_given_up);
        let since = given_up.find_map(|(_, history)| history.letter_owed_since)?;
        Some(now - since.max(self.relieved_at.unwrap_or(since)))
    }

    /// The failures of a record that has kept failing until it was given up, before its dead letter or error is late.
    pub(super) fn of_just_given_up(&self, ticket: Ticket, now: Instant) -> Option<LastFailure> {
        let (_, history) = self.gravest(ticket)?;
        let is_recent = history.letter_owed_since.is_none() && now - history.failed_at < STALL_LIMIT;
        (history.is_given_up && history.has_repeated() && is_recent)
            .then(|| history.last_failure(Some(now - history.since)))
    }

    pub(crate) fn of(&self, ticket: Ticket, now: Instant) -> Option<LastFailure> {
        let (_, history) = self.gravest(ticket)?;
        let since =
            self.relieved_at.filter(|at| history.failed_at < *at).map_or(history.since, |at| at.max(history.since));
        Some(history.last_failure(history.is_repeated().then(|| now - since)))
    }

    /// The record that has failed under an earlier lease. `given_up` holds it if it has exhausted its attempts.
    pub(super) fn carried(&self, given_up: HeldBy, now: Instant) -> Option<WatchedRecord> {
        let carried = self.carried.as_ref()?;
        let FailedAttempts { since, failed_at, is_given_up, letter_owed_since, .. } = carried.history;
        let (holder, idle_for) = match (is_given_up, carried.is_of_sets) {
            (true, _) => (given_up, now - letter_owed_since.unwrap_or(failed_at)),
            (false, false) => (HeldBy::NextLease, now - since),
            // The next set may stay open for long before it shows whether it fails, too.
            (false, true) => (HeldBy::NextLease, Duration::ZERO),
        };
        let (sequence_number, failure, zero) =
            (carried.number.clone(), Some(carried.last_failure(now)), Duration::ZERO);
        Some(WatchedRecord { sequence_number, holder, age: zero, idle_for, awaited_for: zero, failure })
    }

    /// The last failure of the sets of the shard.
    pub(crate) fn of_sets(&self, now: Instant) -> Option<LastFailure> {
        self.carried.as_ref().filter(|carried| carried.is_of_sets).map(|carried| carried.last_failure(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::extended_sequence_number::ExtendedSequenceNumber;

    const FAILURE: Setback<'_> =
        Setback { pause: Duration::from_secs(1), ..Setback::without_pause(&NackReason::Nacked) };

    fn deliver(tracker: &mut Tracker, number: &str) -> Ticket {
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
            let (mut failed, mut tracker) = (FailedRecords::default(), Tracker::new());
            let ticket = deliver(&mut tracker, "a");
            for second in times {
                failed.failed((ticket, 1), &Setback { is_deferral, ..FAILURE }, &tracker, at(*second));
            }
            assert_eq!(seconds(failed.of(ticket, at(20))), expected, "{times:?}, {is_deferral}");
        }
    }

    // L10
    #[test]
    fn the_age_of_a_failure_outlasts_its_lease_until_the_shard_moves_on() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let after_a_lease = || {
            let (mut failed, mut tracker) = (FailedRecords::default(), Tracker::new());
            failed.failed((deliver(&mut tracker, "a"), 1), &FAILURE, &tracker, at(0));
            failed.end_generation(&tracker, 1, at(1));
            tracker.begin();
            (failed, tracker)
        };
        // The epoch of the row at 10 s, whether its checkpoint has moved, a later second, and the age then.
        let table = [(2, false, 30, None), (3, false, 30, Some(30)), (3, true, 30, None), (3, false, 70, None)];
        for (epoch, has_moved, second, expected) in table {
            let (mut failed, tracker) = after_a_lease();
            failed.row_seen(epoch, has_moved, at(10));
            failed.sample(&tracker, false, at(second));
            assert_eq!(
                seconds(failed.carried(HeldBy::DeadLetter, at(second)).and_then(|carried| carried.failure)),
                expected,
                "{epoch}, {second}"
            );
        }
        let (mut failed, mut tracker) = after_a_lease();
        let again = deliver(&mut tracker, "a");
        failed.failed((again, 2), &FAILURE, &tracker, at(20));
        assert_eq!(seconds(failed.of(again, at(30))), Some(30));
    }

    // L10
    #[test]
    fn the_age_of_a_failing_part_outlasts_its_lease_and_the_success_of_another_part() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let (mut failed, mut tracker) = (FailedRecords::default(), Tracker::new());
        for (epoch, second, expected) in [(1, 0, None), (2, 20, Some(21))] {
            let ticket = deliver(&mut tracker, "a");
            failed.failed((ticket, epoch), &Setback { part: Some(1), ..FAILURE }, &tracker, at(second));
            failed.part_recovered(ticket, 1, at(second + 1));
            failed.failed((ticket, epoch), &Setback { part: Some(2), ..FAILURE }, &tracker, at(second + 2));
            assert_eq!(seconds(failed.of(ticket, at(second + 3))), expected);
            failed.end_generation(&tracker, epoch, at(second + 4));
            tracker.begin();
        }
    }

    // L10
    #[test]
    fn the_wait_for_a_dead_letter_outlasts_its_lease() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let (mut failed, mut tracker) = (FailedRecords::default(), Tracker::new());
        for (epoch, second, owed_for) in [(1, 0, None), (2, 20, Some(21)), (3, 30, Some(31))] {
            let ticket = deliver(&mut tracker, "a");
            failed.failed((ticket, epoch), &FAILURE, &tracker, at(second));
            failed.give_up(ticket, &tracker);
            assert_eq!(failed.letter_owed_for(ticket, at(second + 1)), owed_for.map(Duration::from_secs));
            failed.end_generation(&tracker, epoch, at(second + 2));
            tracker.begin();
        }
    }
}

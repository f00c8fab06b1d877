//! Measures how long a shard's first unsettled records have made no progress. The logic is pure: callers pass the time
//! in.
//!
//! **A record that is queued behind older records is not stuck.** So its timer restarts whenever a record that was
//! delivered no later than it advances, in any shard. There are only finitely many older records, so a stuck record is
//! still detected eventually.

use tokio::time::{Duration, Instant};

use crate::{config::timing::MAX_WAIT_REPORT_GAP, engine::state::progress::tracker::RecordId};

/// The earliest delivery time among the records that have advanced since the last check, separately for open records
/// and for records in an `AckSet`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OldestProgress {
    pub(super) open_delivered_at: Option<Instant>,
    pub(super) set_delivered_at: Option<Instant>,
}

impl OldestProgress {
    /// Treats a record that an overloaded sink refuses, and that was delivered at `delivered_at`, as having advanced. A
    /// refused record has a separate timer, and younger records may be queued behind it.
    pub(crate) fn with_refused(self, delivered_at: Option<Instant>) -> Self {
        self.merge(Self { open_delivered_at: delivered_at, set_delivered_at: None })
    }

    /// Combines the progress of two shards, keeping the earlier delivery time in each field.
    pub(super) fn merge(self, other: Self) -> Self {
        let earlier = |one: Option<Instant>, other| one.into_iter().chain(other).min();
        Self {
            open_delivered_at: earlier(self.open_delivered_at, other.open_delivered_at),
            set_delivered_at: earlier(self.set_delivered_at, other.set_delivered_at),
        }
    }
}

/// The stall timer for a shard's first open record, or for its first record in an `AckSet`.
#[derive(Debug, Default)]
pub(super) struct HeadOfLineTimer {
    /// The record that was first at the last check, and its delivery time.
    record: Option<(RecordId, Instant)>,
    restarted_at: Option<Instant>,
}

impl HeadOfLineTimer {
    /// Stores `first`, the shard's oldest open record or its oldest record in an `AckSet`, with its delivery time.
    /// Called at each watchdog check.
    ///
    /// Returns the delivery time of the previous first record if that record has advanced within `generation`, and
    /// `None` otherwise. The watchdog uses that time to restart the stall timers of records that were queued behind it.
    pub(super) fn sample(&mut self, first: Option<(RecordId, Instant)>, generation: u64) -> Option<Instant> {
        let (before, delivered_at) = std::mem::replace(&mut self.record, first)?;
        (before.generation() == generation && first.is_none_or(|(record_id, _)| before < record_id))
            .then_some(delivered_at)
    }

    /// Restarts the stall timer if a record that was delivered no later than the timed record has advanced, because the
    /// timed record may only be queued behind it. `progress` is the earliest delivery time among the records that
    /// advanced.
    pub(super) fn restart_on_progress(&mut self, progress: Option<Instant>, now: Instant) {
        if progress.zip(self.record).is_some_and(|(progress, (_, delivered_at))| progress <= delivered_at) {
            self.restart(now);
        }
    }

    pub(super) fn restart(&mut self, now: Instant) {
        self.restarted_at = Some(now);
    }

    pub(super) fn record_id(&self) -> Option<RecordId> {
        self.record.map(|(record_id, _)| record_id)
    }

    /// Returns how long `record_id` has made no progress, for the stall assessment: the time since it was delivered or
    /// the timer last restarted, whichever is later. Returns zero if `record_id` was not the first record at the last
    /// check.
    pub(super) fn idle_for(&self, record_id: RecordId, now: Instant) -> Duration {
        let Some((_, delivered_at)) = self.record.filter(|(first, _)| *first == record_id) else {
            return Duration::ZERO;
        };
        now - self.restarted_at.map_or(delivered_at, |at| at.max(delivered_at))
    }
}

/// The kind of adapter that is waiting for a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitingAdapter {
    /// A resequencer or a fold. For these adapters, a record that has joined an `AckSet` counts as having arrived.
    Resequencer,
    /// `in_order`, which waits before it calls the sink.
    InOrderSink,
}

/// The earliest record that an adapter is waiting for, and how long the shard has been unable to deliver anything more
/// during that wait (A12, Z4).
#[derive(Clone, Copy, Debug)]
pub(super) struct AwaitedRecord {
    pub(super) record_id: RecordId,
    /// Whether `in_order` is waiting for an `AckSet` that contains the record to be settled.
    pub(super) is_for_set: bool,
    pub(super) blocked_for: Duration,
    reported_at: Instant,
}

impl AwaitedRecord {
    /// Updates `wait` with an adapter's report that it is waiting for `record_id`. The watchdog uses `wait` to detect a
    /// shard that is stalled because this record never arrives. `is_for_set` means that the adapter waits for the
    /// record's `AckSet` to be settled.
    ///
    /// Only the earliest awaited record is tracked, until its reports stop. `is_blocked` is whether only the record's
    /// holder can end the wait. While it is `true`, `blocked_for` grows by the time between reports, and otherwise it
    /// is reset.
    pub(super) fn report(
        wait: &mut Option<Self>,
        record_id: RecordId,
        is_for_set: bool,
        is_blocked: bool,
        now: Instant,
    ) {
        let is_over = |wait: &mut Self| {
            if wait.record_id == record_id {
                wait.is_for_set != is_for_set
            } else {
                record_id < wait.record_id || !wait.is_current(now)
            }
        };
        wait.take_if(is_over);
        let wait = wait.get_or_insert(Self { record_id, is_for_set, blocked_for: Duration::ZERO, reported_at: now });
        if wait.record_id == record_id {
            let elapsed = MAX_WAIT_REPORT_GAP.min(now - wait.reported_at);
            wait.blocked_for = if is_blocked { wait.blocked_for + elapsed } else { Duration::ZERO };
            wait.reported_at = now;
        }
    }

    /// Returns whether the wait was reported recently, which shows that the adapter is still waiting and is being
    /// polled.
    pub(super) fn is_current(&self, now: Instant) -> bool {
        now - self.reported_at <= MAX_WAIT_REPORT_GAP
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // L10
    #[test]
    fn only_the_progress_of_an_older_record_starts_the_clock_anew() {
        let (mut first, start) = (HeadOfLineTimer::default(), Instant::now());
        let at = |second| start + Duration::from_secs(second);
        // The second; the first record and its delivery; the delivery of what has advanced elsewhere; the idle time.
        let table = [
            (12, 0, 10, None, 2),
            (20, 0, 10, Some(11), 10),
            (30, 0, 10, Some(10), 0),
            (35, 0, 10, None, 5),
            (40, 1, 12, None, 0),
            (70, 1, 12, Some(69), 30),
        ];
        for (second, offset, delivered, elsewhere, idle) in table {
            let record_id = RecordId::new(1, offset);
            let own = OldestProgress {
                open_delivered_at: first.sample(Some((record_id, at(delivered))), 1),
                set_delivered_at: None,
            };
            first.restart_on_progress(
                own.merge(OldestProgress { open_delivered_at: elsewhere.map(at), set_delivered_at: None })
                    .open_delivered_at,
                at(second),
            );
            assert_eq!(first.idle_for(record_id, at(second)).as_secs(), idle, "at {second} s");
        }
        assert_eq!(first.sample(None, 2), None, "the end of a lease is no progress");
    }

    // A12
    #[test]
    fn a_wait_counts_while_it_is_reported_and_blocked() {
        let (mut wait, start) = (None, Instant::now());
        // The second; the record; whether the wait is blocked; the record that counts, and for how long.
        let table = [
            (0, 5, true, (5, 0)),
            (1, 5, true, (5, 1)),
            (1, 9, true, (5, 1)),
            (60, 5, true, (5, 2)),
            (61, 5, false, (5, 0)),
            (62, 3, true, (3, 0)),
            (64, 9, true, (9, 0)),
        ];
        for (second, offset, is_blocked, (counted, lasted)) in table {
            let now = start + Duration::from_secs(second);
            AwaitedRecord::report(&mut wait, RecordId::new(1, offset), false, is_blocked, now);
            let seen = wait.map(|wait| (wait.record_id, wait.blocked_for.as_secs()));
            assert_eq!(seen, Some((RecordId::new(1, counted), lasted)), "at {second} s");
        }
    }
}

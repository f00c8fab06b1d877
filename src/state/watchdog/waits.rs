//! How long the first unsettled records of a shard have made no progress: pure, with the time passed in.
//!
//! **A record that is queued behind older ones is not stuck.** So its clock starts anew whenever a record advances that
//! was delivered no later than it, in any shard. Only so many are older, so a record that is stuck is found.

use tokio::time::{Duration, Instant};

use crate::{config::timing::MAX_WAIT_REPORT_GAP, state::progress::tracker::Ticket};

/// When the oldest records were delivered that have advanced since the last check.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Advanced {
    pub(super) of_open: Option<Instant>,
    pub(super) of_sets: Option<Instant>,
}

impl Advanced {
    /// Counts a record that was delivered at this time, and that an overloaded sink refuses, as one that advances. Such
    /// a record has a clock of its own, and younger ones may be queued behind it.
    pub(crate) fn with_refused(self, delivered_at: Option<Instant>) -> Self {
        self.merge(Self { of_open: delivered_at, of_sets: None })
    }

    pub(super) fn merge(self, other: Self) -> Self {
        let earlier = |one: Option<Instant>, other| one.into_iter().chain(other).min();
        Self { of_open: earlier(self.of_open, other.of_open), of_sets: earlier(self.of_sets, other.of_sets) }
    }
}

/// The clock of the first open record of a shard, or of the first one in a set.
#[derive(Debug, Default)]
pub(super) struct FirstRecord {
    /// The record at the last check, and when it was delivered.
    record: Option<(Ticket, Instant)>,
    restarted_at: Option<Instant>,
}

impl FirstRecord {
    /// Notes which record is first now. Returns when the one before was delivered, if it has advanced.
    pub(super) fn sample(&mut self, first: Option<(Ticket, Instant)>, generation: u64) -> Option<Instant> {
        let (before, delivered_at) = std::mem::replace(&mut self.record, first)?;
        (before.generation() == generation && first.is_none_or(|(ticket, _)| before < ticket)).then_some(delivered_at)
    }

    /// Starts the clock anew if a record that is no younger has advanced.
    pub(super) fn follow(&mut self, advanced: Option<Instant>, now: Instant) {
        if advanced.zip(self.record).is_some_and(|(advanced, (_, delivered_at))| advanced <= delivered_at) {
            self.restart(now);
        }
    }

    pub(super) fn restart(&mut self, now: Instant) {
        self.restarted_at = Some(now);
    }

    pub(super) fn ticket(&self) -> Option<Ticket> {
        self.record.map(|(ticket, _)| ticket)
    }

    /// How long this record has been first without progress. Zero for any other one.
    pub(super) fn idle(&self, ticket: Ticket, now: Instant) -> Duration {
        let Some((_, delivered_at)) = self.record.filter(|(first, _)| *first == ticket) else { return Duration::ZERO };
        now - self.restarted_at.map_or(delivered_at, |at| at.max(delivered_at))
    }
}

/// Which adapter waits for a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Waiter {
    /// A resequencer or a fold, for which a record in a set has arrived.
    Resequencer,
    /// `in_order`, before a call.
    Sink,
}

/// The first record for which an adapter waits while the shard can deliver nothing more (A12, Z4).
#[derive(Clone, Copy, Debug)]
pub(super) struct AwaitedRecord {
    pub(super) ticket: Ticket,
    /// `in_order` waits until a set with the record is settled.
    pub(super) is_for_set: bool,
    pub(super) lasted: Duration,
    reported_at: Instant,
}

impl AwaitedRecord {
    /// Notes a report of an adapter. `is_blocked`: nothing but the holder of the record can end the wait.
    pub(super) fn report(wait: &mut Option<Self>, ticket: Ticket, is_for_set: bool, is_blocked: bool, now: Instant) {
        let is_over = |wait: &mut Self| {
            if wait.ticket == ticket {
                wait.is_for_set != is_for_set
            } else {
                ticket < wait.ticket || !wait.is_current(now)
            }
        };
        wait.take_if(is_over);
        let wait = wait.get_or_insert(Self { ticket, is_for_set, lasted: Duration::ZERO, reported_at: now });
        if wait.ticket == ticket {
            let step = MAX_WAIT_REPORT_GAP.min(now - wait.reported_at);
            wait.lasted = if is_blocked { wait.lasted + step } else { Duration::ZERO };
            wait.reported_at = now;
        }
    }

    /// Whether the adapter still waits, and is polled.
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
        let (mut first, start) = (FirstRecord::default(), Instant::now());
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
            let ticket = Ticket::of(1, offset);
            let own = Advanced { of_open: first.sample(Some((ticket, at(delivered))), 1), of_sets: None };
            first.follow(own.merge(Advanced { of_open: elsewhere.map(at), of_sets: None }).of_open, at(second));
            assert_eq!(first.idle(ticket, at(second)).as_secs(), idle, "at {second} s");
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
            AwaitedRecord::report(&mut wait, Ticket::of(1, offset), false, is_blocked, now);
            let seen = wait.map(|wait| (wait.ticket, wait.lasted.as_secs()));
            assert_eq!(seen, Some((Ticket::of(1, counted), lasted)), "at {second} s");
        }
    }
}

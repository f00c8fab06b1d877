//! Decides whether a reader whose calls fail retries or gives up its lease (R10). The logic is pure: callers pass the
//! time in.
//!
//! **A reader gives up only so that another instance can take over.** Giving up has a cost: the deliveries in flight
//! are read again. It only helps if another instance can read a shard that this instance cannot. So a reader that sees
//! no other instance keeps its lease and waits for the outage to end.
//!
//! **An instance without a lease is invisible,** because instances see each other only through the lease rows. So after
//! some minutes, a reader gives up even if it sees no peer, provided that this costs nothing because all its deliveries
//! are settled.

use std::mem;

use tokio::time::{Duration, Instant};

use crate::util::backoff::exponential_backoff;

/// A reader with live peers gives up after this many consecutive failures, or after failing for
/// [`MAX_FAILURE_DURATION`].
const MAX_CONSECUTIVE_FAILURES: u32 = 11;
const MAX_FAILURE_DURATION: Duration = Duration::from_mins(1);

/// After failing for this long, a reader without live peers also gives up, provided that it has no unsettled
/// deliveries.
const MAX_FAILURE_DURATION_WITHOUT_PEERS: Duration = Duration::from_mins(5);

/// The backoff after a failure. It starts to double once the reader would give up but has no peer to take over.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(10);

/// A reader's consecutive failed calls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReadFailureStreak {
    count: u32,
    /// The total time spent in the failed calls and their backoffs. Time spent waiting for capacity between two calls
    /// is not a failure, and is not counted.
    duration: Duration,
    /// The backoff after the last failure.
    last_backoff: Duration,
}

/// The reader's next action after a failed call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadRetryDecision {
    /// Retry the call after this backoff.
    Retry(Duration),
    /// Stop reading and release the lease, so that another instance can try.
    GiveUp,
}

/// The facts that determine the benefit and the cost of giving up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GiveUpContext {
    /// Whether another instance holds a live lease for this consumer and stream.
    pub(crate) has_live_peers: bool,
    /// Whether the shard has unsettled deliveries.
    pub(crate) has_open_deliveries: bool,
}

impl ReadFailureStreak {
    /// Returns the number of consecutive failed calls.
    pub(crate) fn count(self) -> u32 {
        self.count
    }

    /// Records a call that was sent at `sent_at` and failed at `now`, and decides whether to retry or to give up the
    /// lease. Giving up only helps if another instance can take the shard, so a reader without live peers retries for
    /// much longer, and gives up only once all its deliveries are settled.
    pub(crate) fn on_failure(&mut self, sent_at: Instant, now: Instant, context: GiveUpContext) -> ReadRetryDecision {
        self.count = self.count.saturating_add(1);
        self.duration += mem::take(&mut self.last_backoff) + (now - sent_at);
        if self.count < MAX_CONSECUTIVE_FAILURES && self.duration < MAX_FAILURE_DURATION {
            return self.retry_after(INITIAL_BACKOFF);
        }
        let GiveUpContext { has_live_peers, has_open_deliveries } = context;
        if has_live_peers || self.duration >= MAX_FAILURE_DURATION_WITHOUT_PEERS && !has_open_deliveries {
            return ReadRetryDecision::GiveUp;
        }
        self.retry_after(exponential_backoff(
            INITIAL_BACKOFF,
            MAX_BACKOFF,
            self.count.saturating_sub(MAX_CONSECUTIVE_FAILURES - 1),
        ))
    }

    fn retry_after(&mut self, backoff: Duration) -> ReadRetryDecision {
        self.last_backoff = backoff;
        ReadRetryDecision::Retry(backoff)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEEN: GiveUpContext = GiveUpContext { has_live_peers: true, has_open_deliveries: true };
    const ALONE: GiveUpContext = GiveUpContext { has_live_peers: false, has_open_deliveries: false };
    const ALONE_AND_BUSY: GiveUpContext = GiveUpContext { has_live_peers: false, has_open_deliveries: true };

    /// The failures of calls that each take this many seconds, until the reader gives up or for an hour: the pauses in
    /// seconds, and the second in which it gave up.
    fn fails(latency: u64, surroundings: GiveUpContext) -> (Vec<u64>, Option<u64>) {
        let (mut calls, start) = (ReadFailureStreak::default(), Instant::now());
        let (mut pauses, mut second) = (Vec::new(), 0);
        while second < 3_600 {
            let at = |second| start + Duration::from_secs(second);
            let sent = second;
            second += latency;
            match calls.on_failure(at(sent), at(second), surroundings) {
                ReadRetryDecision::GiveUp => return (pauses, Some(second)),
                ReadRetryDecision::Retry(pause) => {
                    pauses.push(pause.as_secs());
                    second += pause.as_secs();
                }
            }
        }
        (pauses, None)
    }

    // R10
    #[test]
    fn where_another_instance_is_in_sight_a_reader_gives_up_after_eleven_failures_or_a_minute() {
        assert_eq!(fails(0, SEEN), (vec![1; 10], Some(10)));
        assert_eq!(fails(5, SEEN), (vec![1; 10], Some(11 * 5 + 10)));
        assert_eq!(fails(6, SEEN), (vec![1; 8], Some(9 * 6 + 8)));
        assert_eq!(fails(30, SEEN), (vec![1], Some(61)));
        assert_eq!(fails(90, SEEN), (vec![], Some(90)));
    }

    // R10
    #[test]
    fn a_reader_alone_goes_on_with_growing_pauses() {
        let (pauses, gave_up) = fails(0, ALONE_AND_BUSY);
        assert_eq!(pauses[..10], [1; 10]);
        assert_eq!(pauses[10..16], [1, 2, 4, 8, 10, 10]);
        assert_eq!(gave_up, None);
        assert_eq!(fails(30, ALONE_AND_BUSY).0[..14], [1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 2, 4, 8]);
    }

    // R10
    #[test]
    fn a_reader_alone_gives_up_after_five_minutes_if_no_delivery_is_open() {
        assert_eq!(fails(0, ALONE).1, Some(305));
        assert_eq!(fails(30, ALONE).1, Some(10 * 31 - 1));
    }

    // R10
    #[test]
    fn a_reader_that_another_instance_joins_gives_up_at_its_next_failure() {
        let (mut calls, start) = (ReadFailureStreak::default(), Instant::now());
        for second in 0..20 {
            let at = start + Duration::from_secs(second);
            assert_ne!(calls.on_failure(at, at, ALONE), ReadRetryDecision::GiveUp);
        }
        let at = start + Duration::from_secs(20);
        assert_eq!(calls.on_failure(at, at, SEEN), ReadRetryDecision::GiveUp);
        assert_eq!(calls.count(), 21);
    }

    // R10
    #[test]
    fn the_time_between_two_failures_in_which_the_reader_waits_for_room_does_not_count() {
        let (mut calls, start) = (ReadFailureStreak::default(), Instant::now());
        for minute in 0..10 {
            let at = start + Duration::from_mins(minute);
            assert_eq!(calls.on_failure(at, at, SEEN), ReadRetryDecision::Retry(INITIAL_BACKOFF));
        }
    }
}

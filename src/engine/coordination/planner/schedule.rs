//! Schedules shard listings and reads of the lease table. The logic is pure: callers pass the time in.

use tokio::time::{Duration, Instant};

/// The delay before repeating a listing that failed while no shard was known, or that does not show the children of an
/// ended shard yet.
const EAGER_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum interval between two passes while `subscribe` or a seek is waiting. The lease store's own retries come
/// in addition.
pub(super) const URGENT_PASS_INTERVAL: Duration = Duration::from_secs(1);

/// The minimum interval between table reads while this instance awaits a hand-over. It equals the shortest renewal
/// interval that can be configured.
const MIN_HAND_OVER_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The maximum interval between table reads while this instance awaits a hand-over. It equals the default renewal
/// interval.
const MAX_HAND_OVER_POLL_INTERVAL: Duration = Duration::from_secs(3);

/// Returns the interval until the next read of the lease table.
///
/// This is the renewal interval, or less while a seek is waiting or this instance awaits a hand-over. In the latter
/// case `others_ttl` is the shortest TTL of the other owners, because an owner with a short TTL soon takes a released
/// shard back.
pub(super) fn read_interval(renew_interval: Duration, others_ttl: Option<Duration>, is_seeking: bool) -> Duration {
    let hand_over_interval =
        others_ttl.map(|ttl| (ttl / 3).clamp(MIN_HAND_OVER_POLL_INTERVAL, MAX_HAND_OVER_POLL_INTERVAL));
    let seek_interval = is_seeking.then_some(URGENT_PASS_INTERVAL);
    hand_over_interval.into_iter().chain(seek_interval).fold(renew_interval, Duration::min)
}

/// Returns the first time after `now` that is a whole number of `interval`s after `origin`, or `now + interval` if
/// there is no origin. Subscriptions with the same origin thus read the table at the same time (E7).
pub(super) fn next_aligned_tick(origin: Option<Instant>, interval: Duration, now: Instant) -> Instant {
    let elapsed_nanos = origin.and_then(|origin| (now - origin).as_nanos().checked_rem(interval.as_nanos()));
    now + interval.saturating_sub(Duration::from_nanos_u128(elapsed_nanos.unwrap_or(0)))
}

/// Decides when the next listing is due.
#[derive(Debug)]
pub(super) struct ListingSchedule {
    /// The interval between routine listings.
    interval: Duration,
    state: ListingState,
    /// Until this time, a listing that does not show the children of an ended shard is repeated after
    /// [`EAGER_INTERVAL`].
    eager_until: Instant,
    /// When the last successful listing completed.
    completed_at: Instant,
    /// Whether a listing has ended, successfully or not, since the last pass.
    ended_since_pass: bool,
    /// Whether the last pass could not take some shards because no recent listing showed them.
    needs_fresh_listing: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ListingState {
    Waiting {
        due: Instant,
    },
    InFlight {
        /// Whether another listing was requested in the meantime. The listing in flight predates the reason for that
        /// request.
        needs_repeat: bool,
    },
}

impl ListingSchedule {
    /// Creates a schedule whose first listing is due immediately.
    pub(super) fn new(interval: Duration, now: Instant) -> Self {
        Self {
            interval,
            state: ListingState::Waiting { due: now },
            eager_until: now,
            completed_at: now,
            ended_since_pass: false,
            needs_fresh_listing: false,
        }
    }

    /// Returns when the next listing is due, or `None` while a listing is in flight.
    pub(super) fn due_at(&self) -> Option<Instant> {
        match self.state {
            ListingState::Waiting { due } => Some(due),
            ListingState::InFlight { .. } => None,
        }
    }

    pub(super) fn is_in_flight(&self) -> bool {
        matches!(self.state, ListingState::InFlight { .. })
    }

    /// Records that a listing has started.
    pub(super) fn on_started(&mut self) {
        self.state = ListingState::InFlight { needs_repeat: false };
    }

    /// Makes the next listing of the shards due no later than `at`. Has no effect while a listing is in flight.
    pub(super) fn schedule_by(&mut self, at: Instant) {
        if let ListingState::Waiting { due } = &mut self.state {
            *due = at.min(*due);
        }
    }

    /// Requests a listing, for example because a shard ended or was not found. The listing is due immediately, or as
    /// soon as the listing in flight ends. Also extends the eager period, in which a listing that lacks the children of
    /// an ended shard is repeated quickly.
    pub(super) fn request(&mut self, now: Instant) {
        self.extend_eager_period(now);
        self.state = match self.state {
            ListingState::Waiting { .. } => ListingState::Waiting { due: now },
            ListingState::InFlight { .. } => ListingState::InFlight { needs_repeat: true },
        };
    }

    /// Extends the eager period to one listing interval from `now`. In that period, a listing that does not show the
    /// children of an ended shard is repeated after [`EAGER_INTERVAL`].
    pub(super) fn extend_eager_period(&mut self, now: Instant) {
        self.eager_until = now + self.interval;
    }

    /// Records whether a planner pass needs a fresh listing (`is_needed`), because it could not take shards without a
    /// lease row that no recent listing showed. If so, a listing is due immediately, unless a listing is in flight or
    /// the pass directly followed a listing.
    pub(super) fn record_stale_sightings(&mut self, is_needed: bool, follows_listing: bool, now: Instant) {
        self.needs_fresh_listing = is_needed;
        if is_needed && !follows_listing && !self.is_in_flight() {
            self.state = ListingState::Waiting { due: now };
        }
    }

    /// Records that a listing completed successfully.
    pub(super) fn on_success(&mut self, now: Instant) {
        self.completed_at = now;
    }

    /// Schedules the next listing after a listing has ended, successfully or not. `retry_soon` shortens the delay, and
    /// is set if no shard is known yet or the children of an ended shard are missing.
    pub(super) fn schedule_next(&mut self, retry_soon: bool, now: Instant) {
        let due = match self.state {
            ListingState::InFlight { needs_repeat: true } => now,
            _ if retry_soon => now + self.interval.min(EAGER_INTERVAL),
            _ => now + self.interval,
        };
        self.state = ListingState::Waiting { due };
        self.ended_since_pass = true;
    }

    /// Returns whether the eager period is active: a shard ended, or a listing was requested, within the last listing
    /// interval. Listings may not show the children of an ended shard yet.
    pub(super) fn is_eager(&self, now: Instant) -> bool {
        now < self.eager_until
    }

    /// Returns whether a pass should follow the listing immediately.
    pub(super) fn is_awaited(&self, now: Instant) -> bool {
        self.is_eager(now) || self.needs_fresh_listing
    }

    /// Returns when the last successful listing completed, or when the schedule was created if there has been none.
    pub(super) fn completed_at(&self) -> Instant {
        self.completed_at
    }

    /// Returns whether a listing has ended since the last call, and clears the flag.
    pub(super) fn take_ended(&mut self) -> bool {
        std::mem::take(&mut self.ended_since_pass)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(30);

    /// One step of a schedule.
    #[derive(Clone, Copy, Debug)]
    enum Step {
        Begin,
        Request,
        /// A pass left out shards, and whether it followed a listing.
        Stale(bool),
        /// A listing ended, and whether the next one should follow eagerly.
        End(bool),
    }

    fn after(start: Instant, seconds: u64) -> Instant {
        start + Duration::from_secs(seconds)
    }

    /// A name, steps with their times in seconds, and when the next listing is due.
    type Case = (&'static str, &'static [(u64, Step)], Option<u64>);

    // H4, H6
    #[test]
    fn the_next_listing_is_due_as_the_last_one_and_the_requests_say() {
        use Step::{Begin, End, Request, Stale};
        // What it shows, the steps with their seconds, and the second at which the next listing is due.
        let table: [Case; 13] = [
            ("the first is due at once", &[], Some(0)),
            ("none is due while one is in flight", &[(0, Begin)], None),
            ("a routine listing follows after an interval", &[(0, Begin), (2, End(false))], Some(32)),
            ("an eager one follows after a second", &[(0, Begin), (2, End(true))], Some(3)),
            ("a request is due at once", &[(0, Begin), (2, End(false)), (9, Request)], Some(9)),
            ("a request does not start a second listing", &[(0, Begin), (1, Request)], None),
            ("a request during a listing repeats it", &[(0, Begin), (1, Request), (2, End(false))], Some(2)),
            ("also if it would be eager", &[(0, Begin), (1, Request), (2, End(true))], Some(2)),
            ("once", &[(0, Begin), (1, Request), (2, End(false)), (2, Begin), (3, End(false))], Some(33)),
            ("stale sightings are due at once", &[(0, Begin), (2, End(false)), (9, Stale(false))], Some(9)),
            ("but not right after a listing", &[(0, Begin), (2, End(false)), (2, Stale(true))], Some(32)),
            ("and not while one is in flight", &[(0, Begin), (1, Stale(false))], None),
            ("which is not repeated", &[(0, Begin), (1, Stale(false)), (2, End(false))], Some(32)),
        ];
        for (what, steps, due) in table {
            let start = Instant::now();
            let mut schedule = ListingSchedule::new(INTERVAL, start);
            for (seconds, step) in steps {
                let now = after(start, *seconds);
                match step {
                    Begin => schedule.on_started(),
                    Request => schedule.request(now),
                    Stale(after_listing) => schedule.record_stale_sightings(true, *after_listing, now),
                    End(eagerly) => schedule.schedule_next(*eagerly, now),
                }
            }
            assert_eq!(schedule.due_at(), due.map(|seconds| after(start, seconds)), "{what}");
            assert_eq!(schedule.is_in_flight(), due.is_none(), "{what}");
        }
    }

    #[test]
    fn an_interval_below_a_second_is_also_the_eager_one() {
        let (start, interval) = (Instant::now(), Duration::from_millis(200));
        let mut schedule = ListingSchedule::new(interval, start);
        schedule.on_started();
        schedule.schedule_next(true, start);
        assert_eq!(schedule.due_at(), Some(start + interval));
    }

    #[test]
    fn a_listing_is_awaited_for_an_interval_after_a_request_and_while_sightings_are_stale() {
        let start = Instant::now();
        let mut schedule = ListingSchedule::new(INTERVAL, start);
        assert!(!schedule.is_awaited(start));
        schedule.request(start);
        assert!(schedule.is_eager(after(start, 29)) && schedule.is_awaited(after(start, 29)));
        assert!(!schedule.is_eager(after(start, 30)) && !schedule.is_awaited(after(start, 30)));
        schedule.record_stale_sightings(true, true, after(start, 40));
        assert!(schedule.is_awaited(after(start, 40)) && !schedule.is_eager(after(start, 40)));
        schedule.record_stale_sightings(false, true, after(start, 41));
        assert!(!schedule.is_awaited(after(start, 41)));
    }

    #[test]
    fn a_listing_that_failed_counts_as_ended_but_not_as_complete() {
        let start = Instant::now();
        let mut schedule = ListingSchedule::new(INTERVAL, start);
        assert!(!schedule.take_ended());
        schedule.on_started();
        schedule.schedule_next(true, after(start, 5));
        assert_eq!((schedule.take_ended(), schedule.take_ended(), schedule.completed_at()), (true, false, start));
        schedule.on_started();
        schedule.on_success(after(start, 9));
        schedule.schedule_next(false, after(start, 9));
        assert_eq!((schedule.take_ended(), schedule.completed_at()), (true, after(start, 9)));
    }
}

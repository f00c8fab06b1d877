//! The congestion window of a throttled shard: how much may be under way to it. Pure.
//!
//! **Responses set the rate; no quota is assumed.** Other producers may use any part of a shard. A stored entry widens
//! the window by a third of its cost, and a throttled one narrows it by all of it. So the window settles where the
//! shard is full and one entry is resent for three that are stored, whichever limit binds.

use tokio::time::{Duration, Instant};

use crate::publishing::prepared::MIN_RECORD_COST;

/// How many stored entries make up for a throttled one.
const STORED_PER_THROTTLED: usize = 3;

/// What probes a shard that stores nothing.
const MIN_WINDOW_SIZE: usize = 8 * MIN_RECORD_COST;

/// The window holds at least what the shard stores in this time. A quota that is renewed once a second throttles a
/// whole window each time, and growing from the narrowest one would take too many round trips.
const MIN_WINDOW_DURATION: Duration = Duration::from_millis(50);

/// A shard's quota counts for this long, so a shorter measurement says nothing.
pub(super) const QUOTA_PERIOD: Duration = Duration::from_secs(1);

/// A measurement covers this much of the past at most.
const MAX_AVERAGING_PERIOD: Duration = Duration::from_secs(10);

/// See the module. All amounts are [costs](super::QueuedEntry::quota_cost).
#[derive(Debug)]
pub(super) struct ShardWindow {
    size: usize,
    store_rate: Throughput,
}

impl ShardWindow {
    pub(super) fn new(now: Instant) -> Self {
        Self { size: MIN_WINDOW_SIZE, store_rate: Throughput::new(now) }
    }

    pub(super) fn size(&self) -> usize {
        self.size
    }

    pub(super) fn widen(&mut self, cost: usize, now: Instant) {
        self.size = self.size.saturating_add(cost / STORED_PER_THROTTLED);
        self.store_rate.add(cost, now);
    }

    pub(super) fn narrow(&mut self, cost: usize, now: Instant) {
        let min_size = self.store_rate.expected_in(MIN_WINDOW_DURATION, now).unwrap_or_default().max(MIN_WINDOW_SIZE);
        self.size = self.size.saturating_sub(cost).max(min_size);
    }
}

/// A moving average of an amount per time.
#[derive(Debug)]
pub(super) struct Throughput {
    since: Instant,
    amount: usize,
}

impl Throughput {
    pub(super) fn new(now: Instant) -> Self {
        Self { since: now, amount: 0 }
    }

    pub(super) fn add(&mut self, amount: usize, now: Instant) {
        while now - self.since > MAX_AVERAGING_PERIOD {
            self.since += (now - self.since) / 2;
            self.amount /= 2;
        }
        self.amount = self.amount.saturating_add(amount);
    }

    /// The amount to expect in this time. None if it is too early to tell.
    pub(super) fn expected_in(&self, period: Duration, now: Instant) -> Option<usize> {
        let measured = Some(now - self.since).filter(|measured| *measured >= QUOTA_PERIOD)?;
        Some(usize::try_from(self.amount as u128 * period.as_micros() / measured.as_micros()).unwrap_or(usize::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // P4
    #[test]
    fn three_stored_entries_make_up_for_a_throttled_one_down_to_a_twentieth_of_the_rate() {
        let start = Instant::now();
        let mut window = ShardWindow::new(start);
        // The second, and KiB: stored, throttled, the window afterwards.
        let table = [(0, 0, 500, 8), (0, 300, 0, 108), (0, 300, 100, 108), (1, 0, 500, 30), (60, 0, 500, 8)];
        for (second, stored, throttled, size) in table {
            let now = start + Duration::from_secs(second);
            window.widen(stored << 10, now);
            window.narrow(throttled << 10, now);
            assert_eq!(window.size(), size << 10, "{second} s");
        }
    }
}

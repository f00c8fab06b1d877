//! The congestion window of a throttled shard, which limits the bytes in flight to it. The logic is pure.
//!
//! **The rate comes from responses, not from an assumed quota,** because other producers may use any part of a shard. A
//! stored entry widens the window by a third of its cost, and a throttled entry narrows it by its full cost. So the
//! window converges where the shard is full and one entry is resent for every three that are stored, whether the record
//! limit or the byte limit is the bottleneck.

use tokio::time::{Duration, Instant};

use crate::publishing::prepared::MIN_RECORD_COST;

/// How many stored entries offset one throttled entry.
const STORED_PER_THROTTLED: usize = 3;

/// The initial and smallest window, which keeps testing a shard that stores nothing.
const MIN_WINDOW_SIZE: usize = 8 * MIN_RECORD_COST;

/// The window holds at least as much as the shard stores in this time. A quota that refills once per second throttles a
/// whole window each time, and growing back from `MIN_WINDOW_SIZE` would take too many round trips.
const MIN_WINDOW_DURATION: Duration = Duration::from_millis(50);

/// The period of a shard's quota. A rate measured over a shorter time is meaningless.
pub(super) const QUOTA_PERIOD: Duration = Duration::from_secs(1);

/// The maximum time that a `Throughput` averages over.
const MAX_AVERAGING_PERIOD: Duration = Duration::from_secs(10);

/// The congestion window of one throttled shard. All amounts are [quota costs](super::QueuedEntry::quota_cost), in
/// bytes.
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

    /// Grows the window by a fraction of the `cost` of a stored entry, and updates the measured rate.
    pub(super) fn widen(&mut self, cost: usize, now: Instant) {
        self.size = self.size.saturating_add(cost / STORED_PER_THROTTLED);
        self.store_rate.add(cost, now);
    }

    /// Shrinks the window by the `cost` of a throttled entry, but not below `MIN_WINDOW_SIZE` or the amount that the
    /// shard stores in `MIN_WINDOW_DURATION`.
    pub(super) fn narrow(&mut self, cost: usize, now: Instant) {
        let min_size = self.store_rate.expected_in(MIN_WINDOW_DURATION, now).unwrap_or_default().max(MIN_WINDOW_SIZE);
        self.size = self.size.saturating_sub(cost).max(min_size);
    }
}

/// A moving average of a rate.
#[derive(Debug)]
pub(super) struct Throughput {
    since: Instant,
    amount: usize,
}

impl Throughput {
    pub(super) fn new(now: Instant) -> Self {
        Self { since: now, amount: 0 }
    }

    /// Adds an amount to the moving average. Older data decays first: the measured period and its amount are halved
    /// until the period is within `MAX_AVERAGING_PERIOD`.
    pub(super) fn add(&mut self, amount: usize, now: Instant) {
        while now - self.since > MAX_AVERAGING_PERIOD {
            self.since += (now - self.since) / 2;
            self.amount /= 2;
        }
        self.amount = self.amount.saturating_add(amount);
    }

    /// Returns the amount expected within `period`, or `None` if the rate was measured for less than `QUOTA_PERIOD`.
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

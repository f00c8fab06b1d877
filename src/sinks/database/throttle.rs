//! Limits how many shards a sink writes concurrently, and how many items a transaction has (Z6). The logic is pure:
//! callers pass the time in.
//!
//! **After a conflict, the sink writes one shard at a time.** The server takes a second to detect each deadlock, so
//! reducing the concurrency gradually would cost more than it saves. Batches shrink too, which reduces conflicts with
//! other instances.
//!
//! **This serial period gets longer each time that raising the concurrency leads to another conflict.**

use tokio::time::{Duration, Instant};

use crate::adapters::process::sub_batches::WriteLimits;

/// The time between two doublings of the limits, and between a conflict and the first doubling.
const RAMP_UP_INTERVAL: Duration = Duration::from_secs(5);

/// The maximum length of a serial period, in which the sink writes one shard at a time.
const MAX_SERIAL_PERIOD: Duration = Duration::from_mins(1);

/// A conflict within this time after a serial period ends shows that the period was too short.
const REPEAT_CONFLICT_WINDOW: Duration = Duration::from_secs(30);

/// The smallest batch size that a conflict can cause. With smaller batches, round trips would dominate.
const MIN_BATCH_ITEMS: usize = 16;

/// Lowers a sink's concurrency and batch size after a transaction conflict, and raises them again as transactions
/// succeed.
#[derive(Debug)]
pub(super) struct ConflictThrottle {
    max_limits: WriteLimits,
    limits: WriteLimits,
    /// The end and the length of the most recent serial period.
    serial_period: Option<(Instant, Duration)>,
    /// The earliest time at which the limits double again. `None` while they are at their maximum.
    next_ramp_up_at: Option<Instant>,
    /// The number of transactions that had started when the limits were last lowered. Their conflicts are ignored,
    /// because they started under the old limits.
    ignore_conflicts_through: u64,
}

impl ConflictThrottle {
    pub(super) fn new(max_limits: WriteLimits) -> Self {
        Self { max_limits, limits: max_limits, serial_period: None, next_ramp_up_at: None, ignore_conflicts_through: 0 }
    }

    pub(super) fn limits(&self) -> WriteLimits {
        self.limits
    }

    /// Handles a conflict in transaction `number`: switches to one shard at a time, and cuts the batch size to a
    /// quarter. `started_count` is the number of transactions that the sink has started so far.
    ///
    /// The serial period, in which the sink writes only one shard at a time, is four times as long as the previous
    /// period if the conflict comes soon after that period ended. A conflict in a transaction that started before the
    /// limits were last lowered is ignored.
    pub(super) fn on_conflict(&mut self, number: u64, started_count: u64, now: Instant) {
        if number <= self.ignore_conflicts_through {
            return;
        }
        if self.limits.max_shards > 1 {
            let last = self.serial_period.filter(|(until, _)| now < *until + REPEAT_CONFLICT_WINDOW);
            let period = last.map_or(RAMP_UP_INTERVAL, |(_, period)| (period * 4).min(MAX_SERIAL_PERIOD));
            self.serial_period = Some((now + period, period));
        }
        self.limits = WriteLimits {
            max_shards: 1,
            max_items: (self.limits.max_items / 4).max(MIN_BATCH_ITEMS).min(self.max_limits.max_items),
        };
        (self.next_ramp_up_at, self.ignore_conflicts_through) = (Some(now + RAMP_UP_INTERVAL), started_count);
    }

    /// Handles a successful transaction: doubles the limits that a conflict has lowered, up to their maximum, if a
    /// ramp-up is due. The number of concurrent shards stays at one until the serial period (the cool-down after the
    /// conflict) has ended.
    pub(super) fn on_success(&mut self, now: Instant) {
        if self.next_ramp_up_at.is_none_or(|at| now < at) {
            return;
        }
        self.limits.max_items = (self.limits.max_items * 2).min(self.max_limits.max_items);
        if self.serial_period.is_none_or(|(until, _)| now >= until) {
            self.limits.max_shards = (self.limits.max_shards * 2).min(self.max_limits.max_shards);
        }
        self.next_ramp_up_at = (self.limits != self.max_limits).then_some(now + RAMP_UP_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Z6
    #[test]
    fn a_conflict_narrows_at_once_and_successes_widen_slowly() {
        // The second, the number of the transaction if it conflicts, and the shards and items after it.
        let table = [
            (0, None, 8, 1_000),
            (1, Some(1), 1, 250),
            // This transaction began before the first conflict.
            (2, Some(1), 1, 250),
            (5, None, 1, 250),
            (6, None, 2, 500),
            (7, Some(7), 1, 125),
            (12, None, 1, 250),
            // With another instance.
            (13, Some(13), 1, 62),
            (14, Some(14), 1, 16),
            (26, None, 1, 32),
            (31, None, 2, 64),
            (36, None, 4, 128),
            (41, None, 8, 256),
            (46, None, 8, 512),
            (51, None, 8, 1_000),
            (99, Some(99), 1, 250),
            (104, None, 2, 500),
        ];
        let (mut throttle, start) =
            (ConflictThrottle::new(WriteLimits { max_shards: 8, max_items: 1_000 }), Instant::now());
        for (second, conflict, max_shards, max_items) in table {
            let now = start + Duration::from_secs(second);
            match conflict {
                Some(number) => throttle.on_conflict(number, second, now),
                None => throttle.on_success(now),
            }
            assert_eq!(throttle.limits(), WriteLimits { max_shards, max_items }, "{second}");
        }
    }
}

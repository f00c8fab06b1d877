//! Rate limits the passes that events request. The logic is pure: callers pass the time in.
//!
//! Each pass reads all lease rows. A short burst of requested passes runs without delay, so that the children of an
//! ended shard start immediately (H4). If many shards keep requesting passes, for example because all their reads are
//! refused, the passes are spaced out.

use tokio::time::{Duration, Instant};

/// How many requested passes may run back to back without a delay.
const MAX_BURST: u32 = 4;

/// A rate limiter that allows a burst of [`MAX_BURST`] requested passes, and then one pass per `interval`.
#[derive(Debug)]
pub(super) struct PassRateLimiter {
    /// The interval between passes once the burst is used up.
    interval: Duration,
    /// The time at which the full burst is available again. Each pass moves it forward by `interval`.
    used_until: Instant,
}

impl PassRateLimiter {
    pub(super) fn new(interval: Duration, now: Instant) -> Self {
        Self { interval, used_until: now }
    }

    /// Acquires a permit for a planner pass that an event requested ahead of schedule, if the rate limit allows a pass
    /// at `now`. Passes are limited because each pass reads the whole lease table.
    ///
    /// # Errors
    ///
    /// Returns the earliest time at which the pass may start, if that is later than `now`.
    pub(super) fn try_acquire(&mut self, now: Instant) -> Result<(), Instant> {
        let used_until = self.used_until.max(now);
        let burst_window = self.interval * (MAX_BURST - 1);
        if used_until > now + burst_window {
            return Err(used_until - burst_window);
        }
        self.used_until = used_until + self.interval;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // E1, H4
    #[test]
    fn a_few_requested_passes_start_at_once_and_many_keep_a_distance() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut passes = PassRateLimiter::new(Duration::from_millis(1_500), start);
        // The millisecond of the request, and when the pass may start.
        let table = [
            (0, 0),
            (0, 0),
            (10, 10),
            (20, 20),
            (30, 1_500),
            (1_499, 1_500),
            (1_500, 1_500),
            (1_501, 3_000),
            (20_000, 20_000),
            (20_000, 20_000),
            (20_000, 20_000),
            (20_000, 20_000),
            (20_000, 21_500),
        ];
        for (asked, starts) in table {
            let expected = if asked == starts { Ok(()) } else { Err(at(starts)) };
            assert_eq!(passes.try_acquire(at(asked)), expected, "{asked} ms");
        }
    }
}

//! How soon a pass that an event asks for may follow the last one. Pure, with the time passed in.
//!
//! Each pass reads all lease rows. A few requested passes start at once, so that the children of an ended shard start
//! at once (H4). Where many shards ask again and again, for example because all their reads are refused, the passes
//! keep a distance.

use tokio::time::{Duration, Instant};

/// How many requested passes may follow each other at once.
const MAX_BURST: u32 = 4;

/// See the module.
#[derive(Debug)]
pub(super) struct PassRateLimiter {
    /// The distance between two of many.
    interval: Duration,
    /// When as many passes will be due at this distance as were made.
    used_until: Instant,
}

impl PassRateLimiter {
    pub(super) fn new(interval: Duration, now: Instant) -> Self {
        Self { interval, used_until: now }
    }

    /// Counts a pass that was asked for, if it may start now.
    ///
    /// # Errors
    ///
    /// Returns the time at which the pass may start, if it may not start now.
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

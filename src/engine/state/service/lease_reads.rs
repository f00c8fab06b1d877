//! The adaptive timeout for reading all lease rows.
//!
//! A large or throttled table needs many round trips, so a fixed timeout would make it unusable. A read that times out
//! doubles the timeout for the next read, and a successful read sets it to twice the read's duration. The store itself
//! limits the time of a single round trip.

use std::{sync::Mutex, time::Duration};

use crate::util::mutex::lock;

/// The maximum timeout, so that a read from a store that hangs for a long time is eventually retried.
const MAX_TIMEOUT: Duration = Duration::from_mins(5);

/// The current timeout for reading all lease rows, adapted to the duration of the previous read.
#[derive(Debug)]
pub(crate) struct LeaseReadTimeout {
    min_timeout: Duration,
    current: Mutex<Duration>,
}

impl LeaseReadTimeout {
    /// Creates a timeout that starts at `min_timeout` and never falls below it.
    pub(crate) fn new(min_timeout: Duration) -> Self {
        Self { min_timeout, current: Mutex::new(min_timeout) }
    }

    pub(crate) fn current(&self) -> Duration {
        *lock(&self.current)
    }

    /// Records that a read succeeded or timed out after `elapsed`. Sets the timeout for the next read to twice that,
    /// clamped to the minimum and maximum, and returns it.
    pub(crate) fn adapt_to(&self, elapsed: Duration) -> Duration {
        let next = elapsed.saturating_mul(2).min(MAX_TIMEOUT).max(self.min_timeout);
        *lock(&self.current) = next;
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // E1
    #[test]
    fn the_limit_follows_the_time_that_reads_take() {
        let seconds = Duration::from_secs;
        let limit = LeaseReadTimeout::new(seconds(3));
        let mut limits = Vec::new();
        for _ in 0..9 {
            limits.push(limit.current().as_secs());
            limit.adapt_to(limit.current());
        }
        assert_eq!(limits, [3, 6, 12, 24, 48, 96, 192, 300, 300]);
        for (took, next) in [(100, 200), (20, 40), (1, 3), (200, 300)] {
            limit.adapt_to(seconds(took));
            assert_eq!(limit.current(), seconds(next), "after {took} s");
        }
        let limit = LeaseReadTimeout::new(seconds(600));
        assert_eq!(limit.adapt_to(seconds(600)), seconds(600));
    }
}

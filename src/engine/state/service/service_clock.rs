//! Estimates the Kinesis service's clock from the times in its responses (A8).
//!
//! **The estimate is a lower bound.** The service reports whole seconds, and a host that was suspended undercounts the
//! elapsed time until the clock is next calibrated. So a record never appears older than it is.
//!
//! **Every reported time calibrates the clock,** because a monotonic clock can run fast, by up to 7 % under WSL 2. Each
//! listing reports a time, so the error does not accumulate: it is 0.7 s after the default `list_interval`.

use std::sync::atomic::{AtomicI64, Ordering};

use tokio::time::Instant;

use crate::client::kinesis::ServiceTime;

/// The sentinel for a time that no response has reported yet.
const UNKNOWN: i64 = i64::MIN;

/// A lower bound on the service's current time, advanced by the local monotonic clock.
#[derive(Debug)]
pub(crate) struct ServiceClock {
    started_at: Instant,
    /// The service's time at `started_at`, in Unix milliseconds.
    millis_at_start: AtomicI64,
    /// The time in the last response that reported a time, in Unix milliseconds.
    last_reported: AtomicI64,
}

impl ServiceClock {
    pub(crate) fn new() -> Self {
        Self {
            started_at: Instant::now(),
            millis_at_start: AtomicI64::new(UNKNOWN),
            last_reported: AtomicI64::new(UNKNOWN),
        }
    }

    /// Records that the service's clock is at least `unix_millis` at `now`. Each call replaces the previous
    /// calibration, so a wrong time in one response does not persist.
    pub(crate) fn calibrate(&self, unix_millis: i64, now: Instant) {
        let millis_at_start = unix_millis.saturating_sub(self.elapsed_millis(now)).max(UNKNOWN + 1);
        self.millis_at_start.store(millis_at_start, Ordering::Relaxed);
    }

    pub(crate) fn on_response(&self, reported: Option<ServiceTime>) {
        if let Some(ServiceTime(unix_millis)) = reported {
            self.last_reported.store(unix_millis, Ordering::Relaxed);
            self.calibrate(unix_millis, Instant::now());
        }
    }

    /// Returns the time that the service last reported, in Unix milliseconds. The service's clock has passed this time,
    /// however wrong this host's clocks are.
    pub(crate) fn last_reported(&self) -> Option<i64> {
        Some(self.last_reported.load(Ordering::Relaxed)).filter(|reported| *reported != UNKNOWN)
    }

    /// Returns a time that the service's clock has certainly reached, in Unix milliseconds. Returns `None` before the
    /// first calibration.
    ///
    /// `now` must be the present. For an earlier instant, the result would include any suspension of the host since.
    pub(crate) fn lower_bound(&self, now: Instant) -> Option<i64> {
        let millis_at_start = self.millis_at_start.load(Ordering::Relaxed);
        (millis_at_start != UNKNOWN).then(|| millis_at_start.saturating_add(self.elapsed_millis(now)))
    }

    fn elapsed_millis(&self, now: Instant) -> i64 {
        i64::try_from(now.saturating_duration_since(self.started_at).as_millis()).unwrap_or(i64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    // A8
    #[tokio::test(start_paused = true)]
    async fn the_clock_goes_on_from_the_newest_time_that_was_told() {
        let (clock, start) = (ServiceClock::new(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(clock.lower_bound(at(5)), None);
        clock.calibrate(1_000_000, at(5));
        assert_eq!([clock.lower_bound(at(5)), clock.lower_bound(at(65))], [Some(1_000_000), Some(1_060_000)]);
        clock.calibrate(2_000_000, at(65));
        clock.calibrate(1_500_000, at(70));
        assert_eq!(clock.lower_bound(at(70)), Some(1_500_000));
        for extreme in [i64::MIN, i64::MAX] {
            clock.calibrate(extreme, at(70));
            assert!(clock.lower_bound(at(70)).is_some());
        }
    }
}

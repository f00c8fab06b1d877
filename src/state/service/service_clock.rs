//! The service's clock, as far as its responses have told it (A8).
//!
//! **It is a lower bound.** The service tells whole seconds, and a host that was suspended counts too little time since
//! then, until the next response tells it. So a record never seems older than it is.

use std::sync::atomic::{AtomicI64, Ordering};

use tokio::time::Instant;

use crate::kinesis::ServiceTime;

/// The value of a time that no response has told yet.
const UNKNOWN: i64 = i64::MIN;

/// See the module.
#[derive(Debug)]
pub(crate) struct ServiceClock {
    started_at: Instant,
    /// What the service's clock showed at `began`, in Unix milliseconds.
    millis_at_start: AtomicI64,
    /// The time in the last response that told one.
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

    /// Notes that the service shows this time, in Unix milliseconds, or a later one. The newest response counts, so an
    /// error of one response does not last.
    pub(crate) fn calibrate(&self, unix_millis: i64, now: Instant) {
        let millis_at_start = unix_millis.saturating_sub(self.elapsed_millis(now)).max(UNKNOWN + 1);
        self.millis_at_start.store(millis_at_start, Ordering::Relaxed);
    }

    /// Notes the time of a response, if it tells one.
    pub(crate) fn on_response(&self, reported: Option<ServiceTime>) {
        if let Some(ServiceTime(unix_millis)) = reported {
            self.last_reported.store(unix_millis, Ordering::Relaxed);
        }
    }

    /// The time that the service told last. The service has passed it, however wrong the clocks of this host are.
    pub(crate) fn last_reported(&self) -> Option<i64> {
        Some(self.last_reported.load(Ordering::Relaxed)).filter(|reported| *reported != UNKNOWN)
    }

    /// The time that the service's clock has certainly reached. None if it is not known.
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

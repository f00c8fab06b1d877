//! Wall-clock time, which only this file reads.
//!
//! It is used where the monotonic clock is not enough: as a fallback if the service does not report its own time, to
//! detect that the host was suspended, and for the expiry of credentials and the timestamps of metrics. Wall time can
//! only make a lease end earlier, never later.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Instant;

/// The minimum amount by which the wall clock must run ahead of the monotonic clock to count as a host suspension.
/// Smaller differences are normal, because a wall clock runs slightly faster while it is being corrected.
const SUSPENSION_THRESHOLD: Duration = Duration::from_secs(1);

/// Returns the milliseconds since the Unix epoch according to this host's clock, which may be wrong.
#[expect(clippy::disallowed_methods, reason = "the one place that reads wall time")]
pub(crate) fn unix_millis() -> i64 {
    to_unix_millis(SystemTime::now()).max(0)
}

/// Converts `time` to milliseconds since the Unix epoch, discarding any fraction of a millisecond.
pub(crate) fn to_unix_millis(time: SystemTime) -> i64 {
    match time.duration_since(UNIX_EPOCH) {
        Ok(since) => to_millis(since),
        Err(before) => -to_millis(before.duration()),
    }
}

/// Returns `duration` in whole milliseconds, saturating at `i64::MAX`.
#[inline]
pub(crate) fn to_millis(duration: Duration) -> i64 {
    // Avoid the 128-bit division in `as_millis`, because this runs once per delivery.
    let seconds = i64::try_from(duration.as_secs()).unwrap_or(i64::MAX);
    seconds.saturating_mul(1_000).saturating_add(i64::from(duration.subsec_millis()))
}

/// A simultaneous reading of the monotonic clock and the wall clock, used to detect that the host was suspended.
///
/// On most systems, the monotonic clock stops while the host is suspended, and the wall clock continues. A wall clock
/// that is set forward is indistinguishable from a suspension.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DualInstant {
    monotonic: Instant,
    wall_millis: i64,
}

impl DualInstant {
    pub(crate) fn now() -> Self {
        Self::at(Instant::now())
    }

    /// Pairs `monotonic`, which the caller has just read, with the current wall time.
    #[inline]
    pub(crate) fn at(monotonic: Instant) -> Self {
        Self { monotonic, wall_millis: wall_millis(monotonic) }
    }

    pub(crate) fn monotonic(self) -> Instant {
        self.monotonic
    }

    /// Returns how long the host was suspended between `earlier` and this reading, or zero if it was not suspended. The
    /// monotonic clock stops during a suspension, so this is the amount by which the wall clock ran ahead of it. A
    /// lease may have expired in that time without the monotonic clock showing it.
    #[inline]
    pub(crate) fn suspended_since(self, earlier: Self) -> Duration {
        let wall = u64::try_from(self.wall_millis.saturating_sub(earlier.wall_millis)).unwrap_or_default();
        let wall = Duration::from_millis(wall);
        // Fast path, because this runs once per delivery.
        if wall < SUSPENSION_THRESHOLD {
            return Duration::ZERO;
        }
        let gap = wall.saturating_sub(self.monotonic - earlier.monotonic);
        if gap >= SUSPENSION_THRESHOLD { gap } else { Duration::ZERO }
    }

    /// Returns this reading's monotonic time, moved back by how long the host has been suspended since the reading.
    /// Time elapsed since the returned instant therefore includes the suspension.
    pub(crate) fn adjusted_for_suspension(self) -> Instant {
        let gap = Self::now().suspended_since(self);
        self.monotonic.checked_sub(gap).unwrap_or(self.monotonic)
    }
}

/// Returns the wall time in milliseconds since the Unix epoch, which may lag by a tick of the kernel: at most 10 ms.
/// Each delivery reads it, and the precise clock takes four times as long.
///
/// Only the test version uses the monotonic time, from which it simulates wall time.
#[cfg(all(not(test), target_os = "linux"))]
#[inline]
pub(crate) fn wall_millis(_monotonic: Instant) -> i64 {
    use rustix::time::{ClockId, clock_gettime};

    clock_gettime(ClockId::RealtimeCoarse).try_into().map_or(0, to_millis)
}

#[cfg(all(not(test), not(target_os = "linux")))]
pub(crate) fn wall_millis(_monotonic: Instant) -> i64 {
    unix_millis()
}

/// Simulates wall time for tests. It follows tokio's paused clock, plus any suspension that a test adds with
/// [`suspended::for_millis`].
#[cfg(test)]
pub(crate) fn wall_millis(monotonic: Instant) -> i64 {
    suspended::wall_millis(monotonic)
}

/// A host that is suspended, for tests on one thread.
#[cfg(test)]
pub(crate) mod suspended {
    use std::{cell::Cell, sync::OnceLock};

    use tokio::time::Instant;

    thread_local! {
        static SUSPENDED: Cell<i64> = const { Cell::new(0) };
    }

    static BEGAN: OnceLock<Instant> = OnceLock::new();

    /// Suspends the host: wall time advances by this much.
    pub(crate) fn for_millis(millis: i64) {
        SUSPENDED.set(SUSPENDED.get() + millis);
    }

    pub(super) fn wall_millis(monotonic: Instant) -> i64 {
        let since = monotonic.saturating_duration_since(*BEGAN.get_or_init(|| monotonic));
        i64::try_from(since.as_millis()).unwrap() + SUSPENDED.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // E3
    #[test]
    fn the_host_was_suspended_where_wall_time_ran_ahead() {
        let start = Instant::now();
        let at = |monotonic: u64, wall_millis| DualInstant {
            monotonic: start + Duration::from_millis(monotonic),
            wall_millis,
        };
        // The milliseconds that passed on the monotonic clock and on the wall clock, and the suspension.
        let table =
            [(0, 0, 0), (500, 500, 0), (500, 1_400, 0), (500, 1_500, 1_000), (100, 30_100, 30_000), (900, -5_000, 0)];
        for (monotonic, wall, suspended) in table {
            let gap = at(monotonic, 7_000 + wall).suspended_since(at(0, 7_000));
            assert_eq!(gap, Duration::from_millis(suspended), "{monotonic} ms, {wall} ms");
        }
    }
}

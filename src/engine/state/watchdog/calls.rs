//! Detects that the calls for a shard have stopped completing. Only calls without a timeout are tracked, because a
//! timeout already defines how long a call may take.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use tokio::time::{Duration, Instant};

use crate::config::timing::{STALL_LIMIT, UNSETTLED_LIMIT};

/// The minimum time for which no call must have completed, and a shard must have been unable to deliver, before a
/// record's wait is attributed to hung calls.
pub(crate) const MIN_HANG_DURATION: Duration = Duration::from_secs(5);

/// A period without a completed call counts as a hang once it is this many times as long as any earlier such period.
/// The margin is needed because calls that are merely slow complete in bursts.
const HANG_FACTOR: u32 = 4;

/// Counters through which the steps report their calls for one shard.
#[derive(Debug, Default)]
pub(crate) struct CallCounts {
    /// The number of steps that are running calls without a timeout for the shard.
    running_steps: AtomicUsize,
    /// The number of steps that are running calls with a default timeout for the shard.
    timed_steps: AtomicUsize,
    ended: AtomicUsize,
}

impl CallCounts {
    pub(crate) fn on_step_started(&self, has_default_timeout: bool) {
        self.steps(has_default_timeout).fetch_add(1, Relaxed);
    }

    #[inline]
    pub(crate) fn on_call_ended(&self) {
        self.ended.fetch_add(1, Relaxed);
    }

    /// Records that a step's last running call for the shard has ended.
    pub(crate) fn on_step_ended(&self, has_default_timeout: bool) {
        self.on_call_ended();
        self.steps(has_default_timeout).fetch_sub(1, Relaxed);
    }

    fn steps(&self, has_default_timeout: bool) -> &AtomicUsize {
        if has_default_timeout { &self.timed_steps } else { &self.running_steps }
    }

    /// Returns whether a call is running that a default timeout is going to end.
    pub(crate) fn has_timed_call(&self) -> bool {
        self.timed_steps.load(Relaxed) > 0
    }

    /// Returns a counter that changes whenever a call ends, or `None` while no call is running.
    pub(crate) fn progress(&self) -> Option<usize> {
        (self.running_steps.load(Relaxed) > 0).then(|| self.ended.load(Relaxed))
    }
}

/// Detects hung calls by measuring the periods in which calls are running but none ends. The logic is pure: callers
/// pass the time in.
#[derive(Debug, Default)]
pub(super) struct CallHangDetector {
    /// The [progress](CallCounts::progress) counter at the last check, and when that value was first seen.
    current: Option<(usize, Instant)>,
    max_idle: Duration,
}

impl CallHangDetector {
    pub(super) fn sample(&mut self, progress: Option<usize>, now: Instant) {
        if self.current.map(|(before, _)| before) != progress {
            self.max_idle = self.max_idle.max(self.idle_for(now));
            self.current = progress.map(|progress| (progress, now));
        }
    }

    /// Returns whether the calls appear to hang: none has ended for [`HANG_FACTOR`] times the longest earlier idle
    /// period, clamped to between [`MIN_HANG_DURATION`] and `STALL_LIMIT`.
    pub(super) fn is_hanging(&self, now: Instant) -> bool {
        self.idle_for(now) >= (HANG_FACTOR * self.max_idle).clamp(MIN_HANG_DURATION, STALL_LIMIT)
    }

    /// Returns whether a single call appears to hang.
    ///
    /// This is stricter than [`is_hanging`](Self::is_hanging), because a long call is normal if an earlier call took
    /// about as long. The call must also have run twice as long as any earlier call, or for half of `UNSETTLED_LIMIT`.
    pub(super) fn is_single_call_hanging(&self, now: Instant) -> bool {
        self.is_hanging(now) && self.idle_for(now) >= (2 * self.max_idle).min(UNSETTLED_LIMIT / 2)
    }

    /// Returns how long calls have been running without any of them ending.
    fn idle_for(&self, now: Instant) -> Duration {
        self.current.map_or(Duration::ZERO, |(_, since)| now - since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // L10
    #[test]
    fn a_silence_is_unusual_after_four_times_the_longest_one_and_within_5_to_25_seconds() {
        for (earlier, limit) in [(0_u64, 5_u64), (1, 5), (3, 12), (6, 24), (60, 25)] {
            let (mut silences, start) = (CallHangDetector::default(), Instant::now());
            let at = |second: u64| start + Duration::from_secs(earlier + second);
            silences.sample(Some(0), start);
            silences.sample(Some(1), at(0));
            silences.sample(Some(1), at(1));
            assert_eq!([limit - 1, limit].map(|second| silences.is_hanging(at(second))), [false, true], "{earlier} s");
            silences.sample(None, at(limit));
            assert!(!silences.is_hanging(at(1_000)), "no call runs");
        }
    }
}

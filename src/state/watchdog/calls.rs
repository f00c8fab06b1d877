//! Whether the calls for a shard still end. Only calls without a timeout count, because a timeout says how long a call
//! may take.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use tokio::time::{Duration, Instant};

use crate::config::timing::{STALL_LIMIT, UNSETTLED_LIMIT};

/// For how long at least no call has ended, and a shard has been kept from delivering, before the calls are blamed for
/// the wait of a record.
pub(crate) const MIN_HANG_DURATION: Duration = Duration::from_secs(5);

/// Calls that are merely slow end in bursts. A silence counts once it is this many times as long as any earlier one.
const HANG_FACTOR: u32 = 4;

/// What the steps report of their calls for one shard.
#[derive(Debug, Default)]
pub(crate) struct CallCounts {
    /// How many steps run such calls.
    running_steps: AtomicUsize,
    ended: AtomicUsize,
}

impl CallCounts {
    pub(crate) fn on_step_started(&self) {
        self.running_steps.fetch_add(1, Relaxed);
    }

    #[inline]
    pub(crate) fn on_call_ended(&self) {
        self.ended.fetch_add(1, Relaxed);
    }

    /// The last call of a step has ended.
    pub(crate) fn on_step_ended(&self) {
        self.on_call_ended();
        self.running_steps.fetch_sub(1, Relaxed);
    }

    /// A number that changes whenever a call ends. None while no call runs.
    pub(crate) fn progress(&self) -> Option<usize> {
        (self.running_steps.load(Relaxed) > 0).then(|| self.ended.load(Relaxed))
    }
}

/// The times in which calls ran and none ended: pure, with the time passed in.
#[derive(Debug, Default)]
pub(super) struct CallHangDetector {
    /// The [progress](CallCounts::progress) at the last check, and since when.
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

    /// Whether the calls seem to hang.
    pub(super) fn is_hanging(&self, now: Instant) -> bool {
        self.idle_for(now) >= (HANG_FACTOR * self.max_idle).clamp(MIN_HANG_DURATION, STALL_LIMIT)
    }

    /// Whether a single call seems to hang. Unlike a silence of many calls, a call is no surprise if an earlier call
    /// has taken about as long.
    pub(super) fn is_single_call_hanging(&self, now: Instant) -> bool {
        self.is_hanging(now) && self.idle_for(now) >= (2 * self.max_idle).min(UNSETTLED_LIMIT / 2)
    }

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

//! Whether the calls for a shard still end. Only calls without a timeout count, because a timeout says how long a call
//! may take.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use tokio::time::{Duration, Instant};

use crate::config::timing::{STALL_LIMIT, UNSETTLED_LIMIT};

/// For how long at least no call has ended, and a shard has been kept from delivering, before the calls are blamed for
/// the wait of a record.
pub(crate) const CALLS_SILENCE: Duration = Duration::from_secs(5);

/// Calls that are merely slow end in bursts. A silence counts once it is this many times as long as any earlier one.
const UNUSUAL: u32 = 4;

/// What the steps report of their calls for one shard.
#[derive(Debug, Default)]
pub(crate) struct CallCounts {
    /// How many steps run such calls.
    steps: AtomicUsize,
    ended: AtomicUsize,
}

impl CallCounts {
    pub(crate) fn step_begins(&self) {
        self.steps.fetch_add(1, Relaxed);
    }

    #[inline]
    pub(crate) fn call_ends(&self) {
        self.ended.fetch_add(1, Relaxed);
    }

    /// The last call of a step has ended.
    pub(crate) fn step_ends(&self) {
        self.call_ends();
        self.steps.fetch_sub(1, Relaxed);
    }

    /// A number that changes whenever a call ends. None while no call runs.
    pub(crate) fn progress(&self) -> Option<usize> {
        (self.steps.load(Relaxed) > 0).then(|| self.ended.load(Relaxed))
    }
}

/// The times in which calls ran and none ended: pure, with the time passed in.
#[derive(Debug, Default)]
pub(super) struct CallSilences {
    /// The [progress](CallCounts::progress) at the last check, and since when.
    current: Option<(usize, Instant)>,
    longest: Duration,
}

impl CallSilences {
    pub(super) fn sample(&mut self, progress: Option<usize>, now: Instant) {
        if self.current.map(|(before, _)| before) != progress {
            self.longest = self.longest.max(self.lasted(now));
            self.current = progress.map(|progress| (progress, now));
        }
    }

    /// Whether the calls seem to hang.
    pub(super) fn is_unusual(&self, now: Instant) -> bool {
        self.lasted(now) >= (UNUSUAL * self.longest).clamp(CALLS_SILENCE, STALL_LIMIT)
    }

    /// Whether a single call seems to hang. Unlike a silence of many calls, a call is no surprise if an earlier call
    /// has taken about as long.
    pub(super) fn is_unusual_for_one_call(&self, now: Instant) -> bool {
        self.is_unusual(now) && self.lasted(now) >= (2 * self.longest).min(UNSETTLED_LIMIT / 2)
    }

    fn lasted(&self, now: Instant) -> Duration {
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
            let (mut silences, start) = (CallSilences::default(), Instant::now());
            let at = |second: u64| start + Duration::from_secs(earlier + second);
            silences.sample(Some(0), start);
            silences.sample(Some(1), at(0));
            silences.sample(Some(1), at(1));
            assert_eq!([limit - 1, limit].map(|second| silences.is_unusual(at(second))), [false, true], "{earlier} s");
            silences.sample(None, at(limit));
            assert!(!silences.is_unusual(at(1_000)), "no call runs");
        }
    }
}

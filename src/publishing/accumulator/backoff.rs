//! Computes the delay before a retry.
//!
//! **Entries that fail together back off together.** All entries of one response that are at the same backoff step
//! share one delay. Otherwise the jitter would turn 500 failed entries into 500 separate requests.

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};

use super::shard_window::QUOTA_PERIOD;

/// The first retry delay, before jitter. It is a fraction of the one-second period of a shard's quota.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The limit up to which retry delays double, before jitter.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The backoff step at which the delay reaches `MAX_RETRY_DELAY`.
pub(super) const MAX_BACKOFF_STEPS: u32 = 7;

/// Returns the minimum backoff for a throttled entry of `bytes`: the time in which a shard gains quota for two such
/// entries, at 1 MiB per second. The result is capped at one second, because a shard accumulates no more quota than
/// that.
pub(super) fn quota_refill_time(bytes: usize) -> Duration {
    Duration::from_micros(2 * bytes as u64).min(QUOTA_PERIOD)
}

/// Exponential backoff with jitter of up to 100%, so that producers that failed together do not retry together. The
/// jitter depends only on the seed.
#[derive(Debug)]
pub(super) struct Backoff {
    seed: u64,
}

impl Backoff {
    pub(super) fn new(seed: u64) -> Self {
        Self { seed }
    }

    /// Returns the delay after `attempts` consecutive failed attempts. Zero counts as one attempt.
    pub(super) fn delay(&mut self, attempts: u32) -> Duration {
        self.seed = self.seed.wrapping_add(1);
        let delays = ExponentialBuilder::new()
            .with_min_delay(MIN_RETRY_DELAY)
            .with_max_delay(MAX_RETRY_DELAY)
            .without_max_times()
            .with_jitter()
            .with_jitter_seed(self.seed);
        let doublings = attempts.clamp(1, 16) - 1;
        delays.build().nth(doublings as usize).unwrap_or(MAX_RETRY_DELAY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_from_100_ms_to_5_s_with_jitter_up_to_the_same_length() {
        let mut backoff = Backoff::new(7);
        for (attempts, millis) in [(1, 100), (2, 200), (3, 400), (6, 3_200), (7, 5_000), (8, 5_000), (u32::MAX, 5_000)]
        {
            let pauses: Vec<_> = (0..100).map(|_| backoff.delay(attempts)).collect();
            let (least, most) = (Duration::from_millis(millis), Duration::from_millis(2 * millis));
            assert!(pauses.iter().all(|pause| (least..=most).contains(pause)), "{attempts}: {pauses:?}");
            assert!(pauses.iter().any(|pause| *pause != pauses[0]), "{attempts}");
        }
    }

    #[test]
    fn zero_attempts_wait_as_long_as_one() {
        assert!(Backoff::new(0).delay(0) < Duration::from_millis(201));
    }
}

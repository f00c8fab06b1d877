//! How long to wait before a retry.
//!
//! **Entries that failed back off together.** One pause covers all entries of one response that failed as often;
//! otherwise five hundred of them would return as five hundred requests.

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};

use super::shard_window::QUOTA_PERIOD;

/// The first pause, before jitter. It is a part of the second for which a shard's limits count.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Pauses double up to this, before jitter.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

/// From this number of attempts on, all pauses are the longest one.
pub(super) const MAX_BACKOFF_STEPS: u32 = 7;

/// The least pause of a throttled entry of this size: until a shard has quota for two of them, at 1 MiB a second. A
/// shard saves up no more than the quota of a second.
pub(super) fn quota_refill_time(bytes: usize) -> Duration {
    Duration::from_micros(2 * bytes as u64).min(QUOTA_PERIOD)
}

/// Pauses that double, each with up to as much again as jitter, so that producers that failed together do not retry
/// together. The jitter depends on the seed alone.
#[derive(Debug)]
pub(super) struct Backoff {
    seed: u64,
}

impl Backoff {
    pub(super) fn new(seed: u64) -> Self {
        Self { seed }
    }

    /// The pause after this number of attempts in a row, at least one.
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

//! Exponential backoff and jitter.

use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use backon::{BackoffBuilder, ConstantBuilder};

/// Returns the delay after the `nth` consecutive failure: `initial` for the first failure, doubled for each further
/// failure, and capped at `max`.
pub(crate) fn exponential_backoff(initial: Duration, max: Duration, nth: u32) -> Duration {
    let factor = 1_u32.checked_shl(nth.saturating_sub(1)).unwrap_or(u32::MAX);
    initial.saturating_mul(factor).min(max)
}

/// A source of random jitter. It is seeded, so that a simulation can be replayed.
#[derive(Debug)]
pub(crate) struct Jitter(AtomicU64);

impl Jitter {
    pub(crate) fn new(seed: u64) -> Self {
        Self(AtomicU64::new(seed))
    }

    /// Returns a random duration between half of `delay` and `delay`.
    pub(crate) fn equal_jitter(&self, delay: Duration) -> Duration {
        let seed = BuildHasherDefault::<DefaultHasher>::new().hash_one(self.0.fetch_add(1, Relaxed));
        // `backon` adds a random jitter of up to the base delay, so use half of `delay` as the base.
        let mut jittered = ConstantBuilder::new().with_delay(delay / 2).with_jitter().with_jitter_seed(seed).build();
        jittered.next().unwrap_or(delay).min(delay)
    }
}

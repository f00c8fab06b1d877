//! Pauses that double, and jitter.

use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use backon::{BackoffBuilder, ConstantBuilder};

/// The pause after the `nth` failure in a row: `first`, doubled with each failure, at most `longest`.
pub(crate) fn exponential_backoff(initial: Duration, max: Duration, nth: u32) -> Duration {
    let factor = 1_u32.checked_shl(nth.saturating_sub(1)).unwrap_or(u32::MAX);
    initial.saturating_mul(factor).min(max)
}

/// Draws pauses from a seed, so that a simulation replays.
#[derive(Debug)]
pub(crate) struct Jitter(AtomicU64);

impl Jitter {
    pub(crate) fn new(seed: u64) -> Self {
        Self(AtomicU64::new(seed))
    }

    /// A random time between half of the pause and all of it.
    pub(crate) fn equal_jitter(&self, delay: Duration) -> Duration {
        let seed = BuildHasherDefault::<DefaultHasher>::new().hash_one(self.0.fetch_add(1, Relaxed));
        // The jitter of `backon` adds up to the delay itself.
        let mut jittered = ConstantBuilder::new().with_delay(delay / 2).with_jitter().with_jitter_seed(seed).build();
        jittered.next().unwrap_or(delay).min(delay)
    }
}

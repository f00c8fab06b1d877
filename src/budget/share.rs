//! The one rule for a bound that shards share (B10): pure. It divides waiting bytes, slots, and the places behind keys.
//!
//! **A shard may take more while it holds less than seven times what is still free,** as the ports of a switch share a
//! buffer. A lone busy shard then gets seven eighths. When others become busy, less is free, so all come to hold the
//! same as their work ends.
//!
//! **A shard may always take its even part.** Work that hangs gives nothing back, so each shard that hangs takes seven
//! eighths of the rest, and a few of them leave nothing. With the even parts, the total may reach twice the bound. A
//! bound that must not be exceeded needs a check of its own.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

/// The greatest ratio of what one shard holds to what is free.
const MAX_HELD_TO_FREE_RATIO: usize = 7;

/// How much of a bound is in use.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SharedLimitUsage {
    /// What one shard holds.
    pub(crate) own: usize,
    /// What all shards hold together.
    pub(crate) total: usize,
    pub(crate) limit: usize,
}

impl SharedLimitUsage {
    /// Whether the shard may take more, if `shards` says how many share the bound.
    #[inline]
    pub(crate) fn allows_more(self, shards: impl FnOnce() -> usize) -> bool {
        self.own == 0 || self.has_headroom() || self.own < self.limit / shards().max(1)
    }

    /// Whether so much is free that the shard may take more, however many shards there are.
    #[inline]
    pub(crate) fn has_headroom(self) -> bool {
        self.own < self.limit.saturating_sub(self.total).saturating_mul(MAX_HELD_TO_FREE_RATIO)
    }
}

/// How many shards a subscription reads. Clones share the count.
#[derive(Clone, Debug, Default)]
pub(crate) struct ShardCount(Arc<AtomicUsize>);

impl ShardCount {
    #[inline]
    pub(crate) fn get(&self) -> usize {
        self.0.load(Relaxed)
    }

    /// Counts one more shard, until the result is dropped.
    pub(crate) fn register(&self) -> ShardCountGuard {
        self.0.fetch_add(1, Relaxed);
        ShardCountGuard(self.clone())
    }

    /// Whether both count the shards of one subscription.
    pub(crate) fn ptr_eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// One shard of a [`ShardCount`].
#[derive(Debug)]
pub(crate) struct ShardCountGuard(ShardCount);

impl Drop for ShardCountGuard {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What each shard gets of a bound if they take all they may, one after another, and give nothing back.
    fn taken_in_turn(limit: usize, greedy: usize, shards: usize) -> Vec<usize> {
        let mut taken = Vec::new();
        for _ in 0..greedy {
            let before: usize = taken.iter().sum();
            let is_refused =
                |own: &usize| !SharedLimitUsage { own: *own, total: before + own, limit }.allows_more(|| shards);
            taken.push((0..=limit).find(is_refused).unwrap());
        }
        taken
    }

    // B10
    #[test]
    fn a_shard_takes_seven_eighths_of_what_is_left_or_its_even_part() {
        // The bound, how many shards share it, and what the greedy ones among them get.
        let table: [(usize, usize, &[usize]); 6] = [
            (800, 1, &[800]),
            (800, 2, &[700, 400]),
            (800, 10, &[700, 88, 80, 80]),
            (800, 1_000, &[700, 88, 11, 1, 1]),
            (1, 3, &[1, 1, 1]),
            (800, 0, &[800]),
        ];
        for (bound, shards, expected) in table {
            assert_eq!(taken_in_turn(bound, expected.len(), shards), expected, "{bound} among {shards}");
        }
    }

    // B10
    #[test]
    fn all_shards_together_take_at_most_twice_the_bound() {
        for shards in [1, 2, 3, 10, 100] {
            assert!(taken_in_turn(1_000, shards, shards).iter().sum::<usize>() <= 2_000, "{shards} shards");
        }
    }
}

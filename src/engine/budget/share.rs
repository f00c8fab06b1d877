//! The fairness rule for every limit that shards share (B10): waiting bytes, slots, and deliveries that wait for their
//! key. The logic is pure.
//!
//! **A shard may take more while it holds less than seven times the free capacity.** The ports of a network switch
//! share a buffer in the same way. A single busy shard therefore gets seven eighths of the limit. When other shards
//! become busy, less capacity is free, so all shards converge on equal amounts as their work completes.
//!
//! **A shard may always take its even share,** the limit divided by the number of shards. Work that hangs never
//! releases its capacity, so each hanging shard takes seven eighths of what remains, and a few such shards would leave
//! nothing. Because of the even shares, the total can reach twice the limit. A hard limit needs a separate check.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use crate::util::count_guard::CountGuard;

/// The maximum ratio of the amount that one shard holds to the free capacity.
const MAX_HELD_TO_FREE_RATIO: usize = 7;

/// The usage of a shared limit, from the perspective of one shard.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SharedLimitUsage {
    /// The amount that this shard holds.
    pub(crate) own: usize,
    /// The amount that all shards hold together.
    pub(crate) total: usize,
    pub(crate) limit: usize,
}

impl SharedLimitUsage {
    /// Returns whether the shard may take more: it holds nothing, has headroom, or is below its even share. `shards`
    /// returns the number of shards that share the limit.
    #[inline]
    pub(crate) fn allows_more(self, shards: impl FnOnce() -> usize) -> bool {
        self.own == 0 || self.has_headroom() || self.own < self.limit / shards().max(1)
    }

    /// Returns whether enough capacity is free for the shard to take more, regardless of the number of shards.
    #[inline]
    pub(crate) fn has_headroom(self) -> bool {
        self.own < self.limit.saturating_sub(self.total).saturating_mul(MAX_HELD_TO_FREE_RATIO)
    }
}

/// The number of shards that a subscription reads. Clones share the count.
#[derive(Clone, Debug, Default)]
pub(crate) struct ShardCount(Arc<AtomicUsize>);

impl ShardCount {
    #[inline]
    pub(crate) fn get(&self) -> usize {
        self.0.load(Relaxed)
    }

    /// Increments the count until the returned guard is dropped.
    pub(crate) fn register(&self) -> CountGuard {
        CountGuard::new(&self.0, 1)
    }

    /// Returns whether both values share the same counter, and so belong to the same subscription.
    pub(crate) fn ptr_eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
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

//! Computes the increase in the shard counters between snapshots, and finds the held shards. Both metrics exporters use
//! this module.

use std::{collections::BTreeMap, mem, sync::Arc};

use super::stats::{ShardStats, SubscriptionStats};
use crate::types::id::ShardId;

/// Accumulates the increase in `N` per-shard counters, summed over all shards.
///
/// A shard that leaves the stream disappears from the snapshots together with its counters, so an exporter adds a
/// snapshot every second.
#[derive(Default)]
pub(crate) struct ShardCounterDeltas<const N: usize> {
    previous: BTreeMap<ShardId, [u64; N]>,
    sums: Option<[u64; N]>,
}

impl<const N: usize> ShardCounterDeltas<N> {
    /// Adds the increase in each shard's counters since the previous snapshot. `read` extracts the `N` counters from a
    /// shard's statistics.
    pub(crate) fn add(&mut self, stats: &SubscriptionStats, read: impl Fn(&ShardStats) -> [u64; N]) {
        let current = stats.shards.iter().map(|shard| (shard.shard.clone(), read(shard))).collect();
        let previous = mem::replace(&mut self.previous, current);
        for (shard, now) in &self.previous {
            let before = previous.get(shard).unwrap_or(&[0; N]);
            for (sum, (now, before)) in self.sums.get_or_insert([0; N]).iter_mut().zip(now.iter().zip(before)) {
                // A counter only decreases if its shard was removed and added again, which restarts the count at 0.
                *sum += now.checked_sub(*before).unwrap_or(*now);
            }
        }
    }

    /// Returns the accumulated sums, and resets them to zero.
    pub(crate) fn take(&mut self) -> [u64; N] {
        self.sums.take().unwrap_or([0; N])
    }
}

/// Returns whether the instance `owner` holds the shard's lease.
pub(crate) fn is_held(shard: &ShardStats, owner: &Arc<str>) -> bool {
    shard.epoch.is_some() && shard.owner.as_ref() == Some(owner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::monitoring::status::stats::samples::{shard, stats};

    // L8, L11
    #[test]
    fn a_forgotten_shard_counts_from_zero() {
        let mut growth = ShardCounterDeltas::default();
        for (acked, expected) in [(Some(5), 5), (Some(8), 3), (Some(2), 2), (None, 0), (Some(9), 9)] {
            let mut stats = stats();
            stats.shards = acked.map(|acked| ShardStats { acked, ..shard("a") }).into_iter().collect();
            growth.add(&stats, |shard| [shard.acked]);
            assert_eq!(growth.take(), [expected], "{acked:?}");
        }
    }
}

//! What both exporters of metrics take from snapshots: the growth of the shards' counters, and the held shards.

use std::{collections::BTreeMap, mem, sync::Arc};

use super::stats::{ShardStats, SubscriptionStats};
use crate::types::id::ShardId;

/// The growth of `N` counters over all shards. A shard that leaves the stream is forgotten with its counters, so an
/// exporter adds a snapshot each second.
#[derive(Default)]
pub(crate) struct ShardCounterDeltas<const N: usize> {
    previous: BTreeMap<ShardId, [u64; N]>,
    sums: Option<[u64; N]>,
}

impl<const N: usize> ShardCounterDeltas<N> {
    /// Adds what the shards have counted since the previous snapshot.
    pub(crate) fn add(&mut self, stats: &SubscriptionStats, read: impl Fn(&ShardStats) -> [u64; N]) {
        let current = stats.shards.iter().map(|shard| (shard.shard.clone(), read(shard))).collect();
        let previous = mem::replace(&mut self.previous, current);
        for (shard, now) in &self.previous {
            let before = previous.get(shard).unwrap_or(&[0; N]);
            for (sum, (now, before)) in self.sums.get_or_insert([0; N]).iter_mut().zip(now.iter().zip(before)) {
                // A shard that was forgotten and came back counts from 0.
                *sum += now.checked_sub(*before).unwrap_or(*now);
            }
        }
    }

    /// Returns the sums, and begins new ones.
    pub(crate) fn take(&mut self) -> [u64; N] {
        self.sums.take().unwrap_or([0; N])
    }
}

/// Whether this instance holds the shard.
pub(crate) fn is_held(shard: &ShardStats, owner: &Arc<str>) -> bool {
    shard.epoch.is_some() && shard.owner.as_ref() == Some(owner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::stats::samples::{shard, stats};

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

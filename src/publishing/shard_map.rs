//! Learns from responses which shard owns each hash. The logic is pure.
//!
//! **Pacing needs no listing.** A response names the shard of each stored record. A shard owns one contiguous hash
//! range, so it owns every hash between two of its records. After a split or merge, the next responses correct the map.
//!
//! Aggregates of several keys need the exact ranges. The `listed` module holds these, and decides when to list the
//! shards.

use std::{collections::BTreeMap, hash::BuildHasher};

use foldhash::fast::FixedState;

use crate::types::id::ShardId;

mod listed;

pub(super) use self::listed::{ListRequest, ListResponse, ListedShardMap, MAX_LISTING_WAIT};

/// Bounds the map's memory if a server does not assign records to shards by hash. The map is cleared at this size.
const MAX_KNOWN_RANGES: usize = 1 << 16;

/// A compact shard identifier: the hash of the shard's id, or the number of an assumed shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct ShardKey(u64);

impl ShardKey {
    pub(super) fn from_shard_id(shard: impl AsRef<[u8]>) -> Self {
        Self(FixedState::default().hash_one(shard.as_ref()))
    }

    /// Returns the key of a placeholder shard, which admission uses until responses show the real shards.
    pub(super) fn assumed(number: u16) -> Self {
        Self(number.into())
    }
}

/// The 128-bit hash key of a record, in two halves. The alignment of a `u128` would add padding to every waiting
/// record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct HashKey {
    pub(super) upper: u64,
    pub(super) lower: u64,
}

impl From<u128> for HashKey {
    #[expect(clippy::cast_possible_truncation, reason = "each half is kept")]
    fn from(number: u128) -> Self {
        Self { upper: (number >> 64) as u64, lower: number as u64 }
    }
}

impl From<HashKey> for u128 {
    fn from(HashKey { upper, lower }: HashKey) -> Self {
        Self::from(upper) << 64 | Self::from(lower)
    }
}

/// The key and hash of a record, which select its queues, its capacity shares and its pacing lane.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Route {
    /// The id of the record's partition key.
    pub(super) key: u64,
    pub(super) hash_key: HashKey,
    /// Whether the accumulator held no other record of the same key when it accepted this record.
    pub(super) is_quiet_key: bool,
}

/// A partial map from hash prefixes (the upper 64 bits of a hash key) to shards, learned from stored records.
#[derive(Debug, Default)]
pub(super) struct LearnedShardMap {
    /// The known ranges, keyed by their first hash. They do not overlap.
    ranges: BTreeMap<u64, KnownRange>,
    /// A cache of the range that contained the last stored record, which saves the lookup in `ranges` if the next
    /// record falls into the same range.
    last_confirmed: Option<KnownRange>,
    names: BTreeMap<ShardKey, ShardId>,
}

/// An inclusive range of hash prefixes that one shard is known to own.
#[derive(Clone, Copy, Debug)]
struct KnownRange {
    first: u64,
    last: u64,
    shard: ShardKey,
}

impl LearnedShardMap {
    /// Records that the shard with the id `name` stored a record with this hash, and returns the shard's key.
    #[inline]
    pub(super) fn learn(&mut self, hash: u64, name: impl AsRef<[u8]>) -> ShardKey {
        let shard = ShardKey::from_shard_id(&name);
        if !self.last_confirmed.is_some_and(|known| known.shard == shard && (known.first..=known.last).contains(&hash))
        {
            self.update_ranges(hash, shard, name.as_ref());
        }
        shard
    }

    /// Adds `hash` to the known range of `shard`, merging it with adjacent ranges of the same shard. If another shard's
    /// range contained the hash, that shard was closed by a split or merge, so its range is removed.
    fn update_ranges(&mut self, hash: u64, shard: ShardKey, name: &[u8]) {
        let containing = self.containing(hash);
        self.last_confirmed = containing.filter(|known| known.shard == shard);
        match containing {
            Some(known) if known.shard == shard => return,
            Some(closed) => drop(self.ranges.remove(&closed.first)),
            None if self.ranges.len() >= MAX_KNOWN_RANGES => *self = Self::default(),
            None => {}
        }
        let mut range = KnownRange { first: hash, last: hash, shard };
        for same in [self.below(hash), self.above(hash)].into_iter().flatten().filter(|next| next.shard == shard) {
            self.ranges.remove(&same.first);
            (range.first, range.last) = (range.first.min(same.first), range.last.max(same.last));
        }
        self.ranges.insert(range.first, range);
        self.names.entry(shard).or_insert_with(|| String::from_utf8_lossy(name).as_ref().into());
    }

    /// Returns the shard that is known to own `hash`, if any.
    pub(super) fn owner(&self, hash: u64) -> Option<ShardId> {
        self.names.get(&self.containing(hash)?.shard).cloned()
    }

    /// Returns the shard whose known range is closest to `hash`, or the default key if the map is empty. The pacer uses
    /// this to guess the shard of a throttled entry, whose result has no shard id.
    pub(super) fn nearest(&self, hash: u64) -> ShardKey {
        let below = self.below(hash).map(|known| (hash.saturating_sub(known.last), known.shard));
        let above = self.above(hash).map(|known| (known.first - hash, known.shard));
        below.into_iter().chain(above).min().unwrap_or_default().1
    }

    fn containing(&self, hash: u64) -> Option<KnownRange> {
        self.below(hash).filter(|known| hash <= known.last)
    }

    /// Returns the last range that starts at or before `hash`. The range may contain `hash`.
    fn below(&self, hash: u64) -> Option<KnownRange> {
        self.ranges.range(..=hash).next_back().map(|(_, known)| *known)
    }

    /// Returns the first range that starts at or after `hash`.
    fn above(&self, hash: u64) -> Option<KnownRange> {
        self.ranges.range(hash..).next().map(|(_, known)| *known)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // P4
    #[test]
    fn a_shard_owns_the_hashes_between_its_records_until_another_one_stores_one_of_them() {
        let mut map = LearnedShardMap::default();
        let [a, _, _, b] = [(20, "a"), (30, "a"), (10, "a"), (50, "b")].map(|(hash, shard)| map.learn(hash, shard));
        assert_eq!(map.ranges.len(), 2);
        assert_eq!([0, 15, 39, 41, u64::MAX].map(|hash| map.nearest(hash)), [a, a, a, b, b]);
        let merged = map.learn(25, "c");
        assert_eq!([10, 25, 50].map(|hash| map.nearest(hash)), [merged, merged, b]);
        map.learn(50, "c");
        assert_eq!((map.nearest(50), map.ranges.len()), (merged, 1));
    }
}

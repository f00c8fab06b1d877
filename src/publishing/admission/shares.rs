//! How much room each key and each shard has in a sink. Pure.
//!
//! **The formula.** A record has room while the bytes of its key, of its shard and of the whole sink are together
//! within the limit. So one busy key holds a third of the limit at most, and one busy shard half of it. The more of
//! them are busy, the less each may hold, and some room is always left for the others. Switches share the memory of
//! their ports in this way ("dynamic thresholds").
//!
//! A throttled shard has a limit of its own, by the same formula: one key holds half of it at most.
//!
//! **A part of the hashes counts for a shard only once that shard has stored a record of it.** There are 4,096 equal
//! parts. Until then the sink assumes sixteen shards of equal size, so a new sink can use most of its room.

use std::collections::HashMap;

use foldhash::fast::RandomState;

use crate::publishing::shard_map::{Route, ShardKey};

/// The number of parts of all hashes: the upper 12 bits of a hash.
const HASH_RANGES: u16 = 1 << RANGE_BITS;
const RANGE_BITS: u32 = 12;

/// How many shards a stream is assumed to have.
const ASSUMED_SHARDS: u16 = 16;

/// A record counts as at most this part of the limit when it asks for room. So a large record finds room while one
/// shard holds its half.
const RECORD_SIZE_CAP_DIVISOR: usize = 4;

/// If a sink holds fewer bytes than this for a shard, some fifty records, it is not what fills the shard.
const MIN_SHARD_CAPACITY: usize = 64 << 10;

/// The room of one record. It is given back with [`CapacityShares::release`].
#[derive(Clone, Copy, Debug, Default)]
#[must_use = "room that is not given back is lost"]
pub(in crate::publishing) struct Reservation {
    /// The number of the shard that was known when the record got its room.
    shard: usize,
    bytes: usize,
}

/// Whether there is room for a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ShareAvailability {
    Free,
    /// Its key or its shard holds its share already.
    OverShare,
    /// There is no room for anybody.
    Full,
}

/// The bytes that are held: in all, and by shard. The accumulator knows those of each key.
#[derive(Debug)]
pub(super) struct CapacityShares {
    limit: usize,
    total: usize,
    /// Each shard that was assumed or has stored a record, with its bytes, by its number.
    shards: Vec<(ShardKey, usize)>,
    shard_indices: HashMap<ShardKey, u32, RandomState>,
    /// The number of the shard that owns each part of the hashes.
    range_owners: Vec<u32>,
    /// The limits of throttled shards.
    capacities: HashMap<ShardKey, usize, RandomState>,
}

impl CapacityShares {
    pub(super) fn new(limit: usize) -> Self {
        Self {
            limit,
            total: 0,
            shards: (0..ASSUMED_SHARDS).map(|number| (ShardKey::assumed(number), 0)).collect(),
            shard_indices: HashMap::default(),
            range_owners: (0..HASH_RANGES).map(|range| u32::from(range / (HASH_RANGES / ASSUMED_SHARDS))).collect(),
            capacities: HashMap::default(),
        }
    }

    /// `of_key` is the room that the records of its key have.
    #[inline]
    pub(super) fn availability(&self, route: Route, key_bytes: usize, bytes: usize) -> ShareAvailability {
        let (shard, shard_bytes) = self.shards[self.range_owners[range_index(route)] as usize];
        let (reserved, free) = (key_bytes + shard_bytes, self.limit.saturating_sub(self.total));
        if reserved > free || self.capacities.get(&shard).is_some_and(|capacity| reserved > *capacity) {
            ShareAvailability::OverShare
        } else if bytes.min(self.limit / RECORD_SIZE_CAP_DIVISOR) > free {
            ShareAvailability::Full
        } else {
            ShareAvailability::Free
        }
    }

    #[inline]
    pub(super) fn reserve(&mut self, route: Route, bytes: usize) -> Reservation {
        let shard = self.range_owners[range_index(route)] as usize;
        self.total += bytes;
        self.shards[shard].1 += bytes;
        Reservation { shard, bytes }
    }

    #[inline]
    pub(super) fn release(&mut self, Reservation { shard, bytes }: Reservation) {
        self.total -= bytes;
        self.shards[shard].1 -= bytes;
    }

    #[inline]
    pub(super) fn learn_shard(&mut self, route: Route, shard: ShardKey) {
        let owner = &mut self.range_owners[range_index(route)];
        if self.shards[*owner as usize].0 != shard {
            *owner = *self.shard_indices.entry(shard).or_insert_with(|| {
                self.shards.push((shard, 0));
                u32::try_from(self.shards.len() - 1).expect("no stream has had four billion shards")
            });
        }
    }

    pub(super) fn limit_shards(&mut self, capacities: impl Iterator<Item = (ShardKey, usize)>) {
        self.capacities.clear();
        self.capacities.extend(capacities.map(|(shard, bytes)| (shard, bytes.max(MIN_SHARD_CAPACITY))));
    }

    pub(super) fn total(&self) -> usize {
        self.total
    }
}

fn range_index(route: Route) -> usize {
    let [first, second, ..] = route.hash_key.upper.to_be_bytes();
    usize::from(u16::from_be_bytes([first, second]) >> (u16::BITS - RANGE_BITS))
}

#[cfg(test)]
mod tests {
    use super::*;

    // P4
    #[test]
    fn a_shard_is_known_by_the_records_that_it_stored_and_corrected_by_later_ones() {
        let mut shares = CapacityShares::new(1_000);
        let [one, other, far] =
            [1 << 116, 2 << 116, u128::MAX].map(|hash| Route { hash_key: hash.into(), ..Route::default() });
        let held = shares.reserve(one, 600);
        assert_eq!(shares.availability(other, 0, 10), ShareAvailability::OverShare, "both are in one assumed shard");
        assert_eq!(shares.availability(far, 0, 10), ShareAvailability::Free);
        shares.learn_shard(one, ShardKey::from_shard_id("shardId-000000000000"));
        assert_eq!(
            (shares.availability(one, 600, 10), shares.availability(other, 0, 10)),
            (ShareAvailability::OverShare, ShareAvailability::OverShare)
        );
        let stored = shares.reserve(other, 0);
        shares.learn_shard(other, ShardKey::from_shard_id("shardId-000000000001"));
        assert_eq!(
            (shares.availability(one, 600, 10), shares.availability(other, 0, 10)),
            (ShareAvailability::OverShare, ShareAvailability::Free)
        );
        shares.release(stored);
        shares.release(held);
        assert_eq!(shares.total(), 0);
    }
}

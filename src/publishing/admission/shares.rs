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

use std::{
    collections::{HashMap, hash_map},
    hash::Hash,
};

use foldhash::fast::RandomState;
use md5::{Digest, Md5};

use crate::publishing::{
    prepared::Prepared,
    shard_map::{HashKey, Route, ShardKey},
};

/// The number of parts of all hashes: the upper 12 bits of a hash.
const RANGES: u16 = 1 << RANGE_BITS;
const RANGE_BITS: u32 = 12;

/// How many shards a stream is assumed to have.
const ASSUMED_SHARDS: u16 = 16;

/// A record counts as at most this part of the limit when it asks for room. So a large record finds room while one
/// shard holds its half.
const LARGEST_PART: usize = 4;

/// If a sink holds fewer bytes than this for a shard, some fifty records, it is not what fills the shard.
const LEAST_CAPACITY: usize = 64 << 10;

/// Where a record goes, as far as shares are concerned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::publishing) struct Destination {
    /// The hash of its partition key.
    pub(super) key: u64,
    pub(super) hash_key: HashKey,
}

impl Destination {
    pub(in crate::publishing) fn of(record: &Prepared) -> Self {
        let digest = u128::from_be_bytes(Md5::digest(record.partition_key()).into());
        Self { key: HashKey::from(digest).lower, hash_key: record.explicit_hash_key().unwrap_or(digest).into() }
    }
}

/// The room of one record. It is given back with [`Shares::leave`].
#[derive(Clone, Copy, Debug)]
#[must_use = "room that is not given back is lost"]
pub(in crate::publishing) struct Reservation {
    pub(in crate::publishing) route: Route,
    /// The shard that was known when the record got its room.
    shard: ShardKey,
    bytes: usize,
}

/// Whether there is room for a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Room {
    Free,
    /// Its key or its shard holds its share already.
    OverShare,
    /// There is no room for anybody.
    Full,
}

/// The bytes that are held: in all, by key, and by shard.
#[derive(Debug)]
pub(super) struct Shares {
    limit: usize,
    total: usize,
    keys: HashMap<u64, usize, RandomState>,
    shards: HashMap<ShardKey, usize, RandomState>,
    /// The shard that owns each part of the hashes.
    shard_of: Vec<ShardKey>,
    /// The limits of throttled shards.
    capacities: HashMap<ShardKey, usize, RandomState>,
}

impl Shares {
    pub(super) fn new(limit: usize) -> Self {
        Self {
            limit,
            total: 0,
            keys: HashMap::default(),
            shards: HashMap::default(),
            shard_of: (0..RANGES).map(|range| ShardKey::assumed(range / (RANGES / ASSUMED_SHARDS))).collect(),
            capacities: HashMap::default(),
        }
    }

    pub(super) fn room(&self, destination: Destination, bytes: usize) -> Room {
        let shard = self.shard_of[range_of(destination.hash_key.upper)];
        let held = held_by(&self.keys, &destination.key) + held_by(&self.shards, &shard);
        let free = self.limit.saturating_sub(self.total);
        if held > free || self.capacities.get(&shard).is_some_and(|capacity| held > *capacity) {
            Room::OverShare
        } else if bytes.min(self.limit / LARGEST_PART) > free {
            Room::Full
        } else {
            Room::Free
        }
    }

    pub(super) fn enter(&mut self, destination: Destination, bytes: usize) -> Reservation {
        let shard = self.shard_of[range_of(destination.hash_key.upper)];
        self.total += bytes;
        let of_key = self.keys.entry(destination.key).or_default();
        let route = Route { key: destination.key, hash_key: destination.hash_key, is_quiet: *of_key == 0 };
        *of_key += bytes;
        *self.shards.entry(shard).or_default() += bytes;
        Reservation { route, shard, bytes }
    }

    pub(super) fn leave(&mut self, Reservation { route, shard, bytes }: Reservation) {
        self.total -= bytes;
        take(&mut self.keys, route.key, bytes);
        take(&mut self.shards, shard, bytes);
    }

    pub(super) fn learn(&mut self, held: Reservation, shard: &str) {
        self.shard_of[range_of(held.route.hash_key.upper)] = ShardKey::of(shard);
    }

    pub(super) fn limit_shards(&mut self, capacities: impl Iterator<Item = (ShardKey, usize)>) {
        self.capacities.clear();
        self.capacities.extend(capacities.map(|(shard, bytes)| (shard, bytes.max(LEAST_CAPACITY))));
    }

    pub(super) fn total(&self) -> usize {
        self.total
    }
}

fn range_of(hash: u64) -> usize {
    let [first, second, ..] = hash.to_be_bytes();
    usize::from(u16::from_be_bytes([first, second]) >> (u16::BITS - RANGE_BITS))
}

fn held_by<K: Eq + Hash>(bytes: &HashMap<K, usize, RandomState>, hash: &K) -> usize {
    bytes.get(hash).copied().unwrap_or_default()
}

/// Subtracts these bytes, and forgets a key or a shard that holds nothing.
fn take<K: Eq + Hash>(held: &mut HashMap<K, usize, RandomState>, hash: K, bytes: usize) {
    if let hash_map::Entry::Occupied(mut entry) = held.entry(hash) {
        *entry.get_mut() -= bytes;
        if *entry.get() == 0 {
            entry.remove();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::publishing::record::Outgoing;

    // S1
    #[test]
    fn the_hash_of_a_record_is_that_of_its_key_unless_it_is_explicit() {
        // The MD5 of "x" is 9dd4e461268c8034f5c8564e155c67a6.
        let of = |record| Destination::of(&Prepared::new(record).unwrap());
        let (key, hash_key) = (0xf5c8_564e_155c_67a6, 0x9dd4_e461_268c_8034_f5c8_564e_155c_67a6_u128.into());
        assert_eq!(of(Outgoing::new("x", "")), Destination { key, hash_key });
        assert_eq!(of(Outgoing::new("x", "").explicit_hash_key(7)), Destination { key, hash_key: 7_u128.into() });
    }

    // P4
    #[test]
    fn a_shard_is_known_by_the_records_that_it_stored_and_corrected_by_later_ones() {
        let mut shares = Shares::new(1_000);
        let (one, other) = (
            Destination { key: 1, hash_key: (1_u128 << 116).into() },
            Destination { key: 2, hash_key: (2_u128 << 116).into() },
        );
        let held = shares.enter(one, 600);
        assert_eq!(shares.room(other, 10), Room::OverShare, "both are in one assumed shard");
        assert_eq!(shares.room(Destination { hash_key: u128::MAX.into(), ..other }, 10), Room::Free);
        shares.learn(held, "shardId-000000000000");
        assert_eq!((shares.room(one, 10), shares.room(other, 10)), (Room::OverShare, Room::OverShare));
        let stored = shares.enter(other, 0);
        shares.learn(stored, "shardId-000000000001");
        assert_eq!((shares.room(one, 10), shares.room(other, 10)), (Room::OverShare, Room::Free));
        shares.leave(stored);
        shares.leave(held);
        assert_eq!(shares.total(), 0);
    }
}

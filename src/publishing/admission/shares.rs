//! Divides a sink's capacity among partition keys and shards. The logic is pure.
//!
//! **The formula.** A record is admitted while the bytes of its key, the bytes of its shard and the bytes of the whole
//! sink add up to at most the limit. So one busy key holds at most a third of the limit, and one busy shard at most
//! half. The more keys or shards are busy, the less each may hold, and some capacity always remains for the others.
//! Network switches share buffer memory among their ports in the same way ("dynamic thresholds").
//!
//! A throttled shard has an additional limit with the same formula, so one key holds at most half of that limit.
//!
//! **A hash range counts towards a shard only after that shard has stored a record from the range.** The hash space is
//! divided into 4,096 equal ranges. Until a range's owner is known, the sink assumes 16 shards of equal size, so that a
//! new sink can use most of its capacity.

use std::collections::HashMap;

use foldhash::fast::RandomState;

use crate::publishing::shard_map::{Route, ShardKey};

/// The number of equal ranges in the hash space. The upper 12 bits of a hash select its range.
const HASH_RANGES: u16 = 1 << RANGE_BITS;
const RANGE_BITS: u32 = 12;

/// How many shards a stream is assumed to have until responses show the real shards.
const ASSUMED_SHARDS: u16 = 16;

/// The check for free capacity counts a record as at most the limit divided by this number, so that a large record is
/// still admitted while one shard holds its half of the limit.
const RECORD_SIZE_CAP_DIVISOR: usize = 4;

/// The lowest limit for a throttled shard, about 50 records. A sink that holds less for a shard is not the cause of
/// that shard's throttling.
const MIN_SHARD_CAPACITY: usize = 64 << 10;

/// The capacity reserved for one record. Return it with [`CapacityShares::release`].
#[derive(Clone, Copy, Debug, Default)]
#[must_use = "room that is not given back is lost"]
pub(in crate::publishing) struct Reservation {
    /// The index in `CapacityShares::shards` of the shard that was charged for the record.
    shard: usize,
    bytes: usize,
}

/// Whether a record can be admitted, and if not, why.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ShareAvailability {
    /// The record can be admitted now.
    Admissible,
    /// The record's key or shard already holds its share.
    OverShare,
    /// The sink as a whole lacks the capacity for the record.
    SinkFull,
}

/// The bytes reserved in a sink, in total and per shard. The accumulator tracks the bytes per key.
#[derive(Debug)]
pub(super) struct CapacityShares {
    limit: usize,
    total: usize,
    /// Each shard that is assumed or has stored a record, with its reserved bytes.
    shards: Vec<(ShardKey, usize)>,
    shard_indices: HashMap<ShardKey, u32, RandomState>,
    /// For each hash range, the index of its owner in `shards`.
    range_owners: Vec<u32>,
    /// The limits of the throttled shards, in bytes.
    capacities: HashMap<ShardKey, usize, RandomState>,
}

impl CapacityShares {
    /// Creates the accounting for a sink's capacity of `limit` bytes. It assumes `ASSUMED_SHARDS` shards of equal size
    /// until responses show the real shards.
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

    /// Returns whether a record of `bytes` can be admitted. If not, either its key and shard already hold their share
    /// of the capacity (`ShareAvailability::OverShare`), which blocks only such records, or the whole sink lacks space
    /// (`ShareAvailability::SinkFull`). `key_bytes` is the capacity that its key has already reserved.
    #[inline]
    pub(super) fn availability(&self, route: Route, key_bytes: usize, bytes: usize) -> ShareAvailability {
        let (shard, shard_bytes) = self.shards[self.range_owners[range_index(route)] as usize];
        let (reserved, free) = (key_bytes + shard_bytes, self.limit.saturating_sub(self.total));
        if reserved > free || self.capacities.get(&shard).is_some_and(|capacity| reserved > *capacity) {
            ShareAvailability::OverShare
        } else if bytes.min(self.limit / RECORD_SIZE_CAP_DIVISOR) > free {
            ShareAvailability::SinkFull
        } else {
            ShareAvailability::Admissible
        }
    }

    /// Charges `bytes` to the sink and to the route's shard, without checking the limits.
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

    /// Makes `shard` the owner of the route's hash range, so that later reservations in that range are charged to it.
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

    /// Replaces the limits of the throttled shards. Each limit is raised to at least `MIN_SHARD_CAPACITY`.
    pub(super) fn limit_shards(&mut self, capacities: impl Iterator<Item = (ShardKey, usize)>) {
        self.capacities.clear();
        self.capacities.extend(capacities.map(|(shard, bytes)| (shard, bytes.max(MIN_SHARD_CAPACITY))));
    }

    pub(super) fn total(&self) -> usize {
        self.total
    }
}

/// Returns the index of the hash range that contains the route's hash key: the upper `RANGE_BITS` bits of that key.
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
        assert_eq!(shares.availability(far, 0, 10), ShareAvailability::Admissible);
        shares.learn_shard(one, ShardKey::from_shard_id("shardId-000000000000"));
        assert_eq!(
            (shares.availability(one, 600, 10), shares.availability(other, 0, 10)),
            (ShareAvailability::OverShare, ShareAvailability::OverShare)
        );
        let stored = shares.reserve(other, 0);
        shares.learn_shard(other, ShardKey::from_shard_id("shardId-000000000001"));
        assert_eq!(
            (shares.availability(one, 600, 10), shares.availability(other, 0, 10)),
            (ShareAvailability::OverShare, ShareAvailability::Admissible)
        );
        shares.release(stored);
        shares.release(held);
        assert_eq!(shares.total(), 0);
    }
}

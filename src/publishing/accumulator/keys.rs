//! The state of each partition key in a sink: its reserved bytes, and the records queued behind its entry.
//!
//! Only a new record looks up its key by hash. The record then stores the key's slab index, so settling a response
//! needs no hash lookup. Each key also caches its MD5 hash, which would otherwise take a tenth of a sink's CPU time.

use std::{collections::VecDeque, hash::BuildHasher, num::NonZeroU64};

use foldhash::quality::RandomState;
use hashbrown::{HashTable, hash_table::OccupiedEntry};
use md5::{Digest, Md5};
use slab::Slab;

use crate::publishing::{
    pending_record::PendingRecord,
    prepared::PreparedRecord,
    shard_map::{HashKey, Route},
};

/// The records that wait behind their key's entry, oldest first.
type Queue<T> = VecDeque<Box<PendingRecord<T>>>;

/// The partition keys that have unsettled records.
#[derive(Debug)]
pub(super) struct KeyTable<T> {
    keys: Slab<PartitionKeyState<T>>,
    /// The indices into `keys`, hashed by key id. The table omits the ids so that it is small enough for the CPU cache.
    indices: HashTable<u32>,
    /// Hashes a partition key to its id. Two keys with the same id wait for each other, and share their capacity.
    id_hasher: RandomState,
}

#[derive(Debug)]
struct PartitionKeyState<T> {
    id: u64,
    reserved_bytes: usize,
    /// The upper half of the key's MD5 hash, cached once a record without an explicit hash key has needed it.
    hash_prefix: Option<NonZeroU64>,
    queue: Queue<T>,
}

impl<T> KeyTable<T> {
    pub(super) fn new() -> Self {
        Self { keys: Slab::new(), indices: HashTable::new(), id_hasher: RandomState::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    /// Returns the route of a record (the id of its partition key, and its hash key), and the bytes of the sink's
    /// capacity that the records of its key have reserved.
    ///
    /// Unless `is_exact` is set, the route's hash key may come from the cache. It then lacks its lower half, and may
    /// belong to another key with the same id. That is precise enough for capacity shares and pacing, its only uses in
    /// that case.
    #[inline]
    pub(super) fn route(&self, record: &PreparedRecord, is_exact: bool) -> (Route, usize) {
        let key = self.id_hasher.hash_one(record.partition_key());
        let known = self.get(key);
        let hash_key = match (record.explicit_hash_key(), known.and_then(|known| known.hash_prefix)) {
            (Some(explicit), _) => explicit.into(),
            (None, Some(upper)) if !is_exact => HashKey { upper: upper.get(), lower: 0 },
            (None, _) => u128::from_be_bytes(Md5::digest(record.partition_key()).into()).into(),
        };
        (Route { key, hash_key, is_quiet_key: false }, known.map_or(0, |known| known.reserved_bytes))
    }

    /// Returns the bytes of the sink's capacity that the records of the key `id` have reserved.
    pub(super) fn reserved_bytes(&self, id: u64) -> usize {
        self.get(id).map_or(0, |key| key.reserved_bytes)
    }

    /// Adds a record to its key. Returns the record if it is ready to send, or `None` if `keeps_order` is set and the
    /// record was queued behind an earlier record of the key.
    #[inline]
    pub(super) fn add_record(
        &mut self,
        mut item: Box<PendingRecord<T>>,
        keeps_order: bool,
    ) -> Option<Box<PendingRecord<T>>> {
        let id = item.route.key;
        item.key_index = self.index_of(id).unwrap_or_else(|| self.insert(id));
        let key = &mut self.keys[item.key_index];
        if item.record.explicit_hash_key().is_none() {
            key.hash_prefix = NonZeroU64::new(item.route.hash_key.upper);
        }
        item.route.is_quiet_key = key.reserved_bytes == 0;
        key.reserved_bytes += item.record.reservation_size();
        if item.route.is_quiet_key || !keeps_order {
            return Some(item);
        }
        key.queue.push_back(item);
        None
    }

    /// Releases `bytes` from the key at `index` after some of its records were settled or recalled, and removes the key
    /// if it has no records left. Returns the key's id and, if `is_unblocked`, its next queued record.
    #[inline]
    pub(super) fn release(
        &mut self,
        index: usize,
        bytes: usize,
        is_unblocked: bool,
    ) -> (u64, Option<Box<PendingRecord<T>>>) {
        let key = &mut self.keys[index];
        key.reserved_bytes -= bytes;
        let (id, next) = (key.id, key.queue.pop_front_if(|_| is_unblocked));
        if key.reserved_bytes == 0 {
            self.keys.remove(index);
            _ = self.indices.find_entry(id, |known| *known as usize == index).map(OccupiedEntry::remove);
        }
        (id, next)
    }

    /// Removes and returns the matching records from all key queues. No key is removed, because each key with a queue
    /// still has bytes reserved for its entry.
    pub(super) fn remove_queued(&mut self, matches: impl Fn(&PendingRecord<T>) -> bool) -> Vec<Box<PendingRecord<T>>> {
        let mut removed = Vec::new();
        for (_, key) in self.keys.iter_mut().filter(|(_, key)| key.queue.iter().any(|item| matches(item))) {
            for item in std::mem::take(&mut key.queue) {
                if matches(&item) {
                    key.reserved_bytes -= item.record.reservation_size();
                    removed.push(item);
                } else {
                    key.queue.push_back(item);
                }
            }
        }
        removed
    }

    /// Returns the queue of the key that an unsettled record belongs to.
    pub(super) fn queue_mut(&mut self, item: &PendingRecord<T>) -> &mut Queue<T> {
        &mut self.keys[item.key_index].queue
    }

    #[inline]
    fn get(&self, id: u64) -> Option<&PartitionKeyState<T>> {
        self.index_of(id).map(|index| &self.keys[index])
    }

    /// Returns the slab index of the key `id`, if that key has unsettled records.
    #[inline]
    fn index_of(&self, id: u64) -> Option<usize> {
        self.indices.find(id, |index| self.keys[*index as usize].id == id).map(|index| *index as usize)
    }

    /// Adds a key without records, and returns its slab index.
    fn insert(&mut self, id: u64) -> usize {
        let index =
            self.keys.insert(PartitionKeyState { id, reserved_bytes: 0, hash_prefix: None, queue: Queue::new() });
        let compact_index = u32::try_from(index).expect("four billion records do not fit into memory");
        self.indices.insert_unique(id, compact_index, |index| self.keys[*index as usize].id);
        index
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::publishing::record::Outgoing;

    // S1, P5
    #[test]
    fn the_hash_of_a_record_is_that_of_its_key_unless_it_is_explicit() {
        const MD5_OF_X: u128 = 0x9dd4_e461_268c_8034_f5c8_564e_155c_67a6;
        let (plain, explicit) = (Outgoing::new("x", ""), Outgoing::new("x", "").explicit_hash_key(7));
        let table = [
            (&explicit, false, 7),
            (&plain, false, MD5_OF_X),
            (&explicit, false, 7),
            (&plain, false, MD5_OF_X >> 64 << 64),
            (&plain, true, MD5_OF_X),
        ];
        let mut keys = KeyTable::new();
        for (before, (record, is_exact, hash_key)) in table.into_iter().enumerate() {
            let record = PreparedRecord::new(record).unwrap();
            let (route, room) = keys.route(&record, is_exact);
            assert_eq!((u128::from(route.hash_key), room), (hash_key, before * record.reservation_size()));
            assert_eq!(keys.add_record(PendingRecord::new(record, route, ()), true).is_some(), before == 0);
        }
    }
}

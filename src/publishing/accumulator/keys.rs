//! What a sink holds of each partition key: the room that its records take, and those that wait for their turn.
//!
//! It is one table, so that a record costs one cache miss when it is accepted and one when it is settled. The table
//! also remembers the MD5 of each key, which would otherwise be a tenth of a sink's CPU.

use std::{
    collections::{HashMap, hash_map},
    hash::BuildHasher,
    num::NonZeroU64,
};

use foldhash::{fast::RandomState, quality};
use md5::{Digest, Md5};

use super::queue::Queue;
use crate::publishing::{
    held::{PendingRecord, preload},
    prepared::Prepared,
    shard_map::{HashKey, Route},
};

/// The keys that have open records, by their ids.
#[derive(Debug)]
pub(super) struct KeyTable<T> {
    table: HashMap<u64, Key<T>, RandomState>,
    /// Makes the id of a key. Two keys with one id wait for each other, and share their room.
    ids: quality::RandomState,
}

#[derive(Debug)]
struct Key<T> {
    room: usize,
    /// The upper half of its MD5, once a record without an explicit hash key has needed it.
    upper: Option<NonZeroU64>,
    queue: Queue<T>,
}

impl<T> KeyTable<T> {
    pub(super) fn new() -> Self {
        Self { table: HashMap::default(), ids: quality::RandomState::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.table.len()
    }

    /// Where a record goes, and the room that its key has. Unless the hash key must be exact, it may lack its lower
    /// half, or be that of another key with the same id: only shares and pacing then use it.
    #[inline]
    pub(super) fn route(&self, record: &Prepared, is_exact: bool) -> (Route, usize) {
        let key = self.ids.hash_one(record.partition_key());
        let known = self.table.get(&key);
        let hash_key = match (record.explicit_hash_key(), known.and_then(|known| known.upper)) {
            (Some(explicit), _) => explicit.into(),
            (None, Some(upper)) if !is_exact => HashKey { upper: upper.get(), lower: 0 },
            (None, _) => u128::from_be_bytes(Md5::digest(record.partition_key()).into()).into(),
        };
        (Route { key, hash_key, is_quiet: false }, known.map_or(0, |known| known.room))
    }

    /// The bytes of room that the records of a key take.
    pub(super) fn room_of(&self, key: u64) -> usize {
        self.table.get(&key).map_or(0, |key| key.room)
    }

    /// Adds a record. Returns it, unless order is kept and it has to wait behind another one.
    #[inline]
    pub(super) fn enter(
        &mut self,
        mut item: Box<PendingRecord<T>>,
        keeps_order: bool,
    ) -> Option<Box<PendingRecord<T>>> {
        let key = self.table.entry(item.route.key).or_insert_with(|| Key { room: 0, upper: None, queue: Queue::new() });
        if item.record.explicit_hash_key().is_none() {
            key.upper = NonZeroU64::new(item.route.hash_key.upper);
        }
        item.route.is_quiet = key.room == 0;
        key.room += item.record.room();
        if item.route.is_quiet || !keeps_order {
            return Some(item);
        }
        key.queue.push_back(item);
        None
    }

    /// Brings these keys and their next records into the cache.
    pub(super) fn preload(&self, keys: impl Iterator<Item = u64>) {
        let tops: Vec<_> = keys.filter_map(|key| self.table.get(&key)).map(|key| key.queue.top()).collect();
        preload(tops.iter().flatten().copied());
        preload(tops.iter().flatten().filter_map(|top| top.next.as_deref()));
    }

    /// Takes back the room of settled records. Returns the next record of their key if it is its turn.
    #[inline]
    pub(super) fn leave(&mut self, key: u64, room: usize, is_free: bool) -> Option<Box<PendingRecord<T>>> {
        let hash_map::Entry::Occupied(mut key) = self.table.entry(key) else { return None };
        key.get_mut().room -= room;
        if key.get().room == 0 {
            key.remove();
            return None;
        }
        key.into_mut().queue.pop_front_if(|_| is_free)
    }

    pub(super) fn queue(&mut self, key: u64) -> Option<&mut Queue<T>> {
        self.table.get_mut(&key).map(|key| &mut key.queue)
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
            let record = Prepared::new(record).unwrap();
            let (route, room) = keys.route(&record, is_exact);
            assert_eq!((u128::from(route.hash_key), room), (hash_key, before * record.room()));
            assert_eq!(keys.enter(PendingRecord::new(record, route, ()), true).is_some(), before == 0);
        }
    }
}

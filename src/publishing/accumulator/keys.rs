//! What a sink holds of each partition key: the room that its records take, and those that wait for their turn.
//!
//! Only a new record looks its key up by hash. From then on it knows the *place* of its key, so settling a response
//! probes no table. A key also remembers its MD5, which would otherwise be a tenth of a sink's CPU.

use std::{collections::VecDeque, hash::BuildHasher, num::NonZeroU64};

use foldhash::quality::RandomState;
use hashbrown::{HashTable, hash_table::OccupiedEntry};
use md5::{Digest, Md5};
use slab::Slab;

use crate::publishing::{
    held::PendingRecord,
    prepared::Prepared,
    shard_map::{HashKey, Route},
};

/// The records that wait behind the entry of their key, in order.
type Queue<T> = VecDeque<Box<PendingRecord<T>>>;

/// The keys that have open records.
#[derive(Debug)]
pub(super) struct KeyTable<T> {
    keys: Slab<Key<T>>,
    /// The places in `keys`, by id. Without the ids it is small enough to stay in the cache.
    places: HashTable<u32>,
    /// Makes the id of a key. Two keys with one id wait for each other, and share their room.
    ids: RandomState,
}

#[derive(Debug)]
struct Key<T> {
    id: u64,
    room: usize,
    /// The upper half of its MD5, once a record without an explicit hash key has needed it.
    upper: Option<NonZeroU64>,
    queue: Queue<T>,
}

impl<T> KeyTable<T> {
    pub(super) fn new() -> Self {
        Self { keys: Slab::new(), places: HashTable::new(), ids: RandomState::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    /// Where a record goes, and the room that its key has. Unless the hash key must be exact, it may lack its lower
    /// half, or be that of another key with the same id: only shares and pacing then use it.
    #[inline]
    pub(super) fn route(&self, record: &Prepared, is_exact: bool) -> (Route, usize) {
        let key = self.ids.hash_one(record.partition_key());
        let known = self.get(key);
        let hash_key = match (record.explicit_hash_key(), known.and_then(|known| known.upper)) {
            (Some(explicit), _) => explicit.into(),
            (None, Some(upper)) if !is_exact => HashKey { upper: upper.get(), lower: 0 },
            (None, _) => u128::from_be_bytes(Md5::digest(record.partition_key()).into()).into(),
        };
        (Route { key, hash_key, is_quiet: false }, known.map_or(0, |known| known.room))
    }

    /// The bytes of room that the records of a key take.
    pub(super) fn room_of(&self, id: u64) -> usize {
        self.get(id).map_or(0, |key| key.room)
    }

    /// Adds a record. Returns it, unless order is kept and it has to wait behind another one.
    #[inline]
    pub(super) fn enter(
        &mut self,
        mut item: Box<PendingRecord<T>>,
        keeps_order: bool,
    ) -> Option<Box<PendingRecord<T>>> {
        let id = item.route.key;
        item.key_place = self.place_of(id).unwrap_or_else(|| self.insert(id));
        let key = &mut self.keys[item.key_place];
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

    /// Takes back the room of settled records. Returns the id of their key, and its next record if it is its turn.
    #[inline]
    pub(super) fn leave(&mut self, place: usize, room: usize, is_free: bool) -> (u64, Option<Box<PendingRecord<T>>>) {
        let key = &mut self.keys[place];
        key.room -= room;
        let (id, next) = (key.id, key.queue.pop_front_if(|_| is_free));
        if key.room == 0 {
            self.keys.remove(place);
            _ = self.places.find_entry(id, |known| *known as usize == place).map(OccupiedEntry::remove);
        }
        (id, next)
    }

    /// Removes such records from the queues. Each key keeps the room of its entry, and so its place.
    pub(super) fn remove_queued(&mut self, matches: impl Fn(&PendingRecord<T>) -> bool) -> Vec<Box<PendingRecord<T>>> {
        let mut removed = Vec::new();
        for (_, key) in self.keys.iter_mut().filter(|(_, key)| key.queue.iter().any(|item| matches(item))) {
            for item in std::mem::take(&mut key.queue) {
                if matches(&item) {
                    key.room -= item.record.room();
                    removed.push(item);
                } else {
                    key.queue.push_back(item);
                }
            }
        }
        removed
    }

    /// The queue of the key of an open record.
    pub(super) fn queue(&mut self, open: &PendingRecord<T>) -> &mut Queue<T> {
        &mut self.keys[open.key_place].queue
    }

    #[inline]
    fn get(&self, id: u64) -> Option<&Key<T>> {
        self.place_of(id).map(|place| &self.keys[place])
    }

    #[inline]
    fn place_of(&self, id: u64) -> Option<usize> {
        self.places.find(id, |place| self.keys[*place as usize].id == id).map(|place| *place as usize)
    }

    fn insert(&mut self, id: u64) -> usize {
        let place = self.keys.insert(Key { id, room: 0, upper: None, queue: Queue::new() });
        let short = u32::try_from(place).expect("four billion records do not fit into memory");
        self.places.insert_unique(id, short, |place| self.keys[*place as usize].id);
        place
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

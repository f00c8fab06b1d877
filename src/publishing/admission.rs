//! Which records of a sink have room, and which wait for it. Pure rules.
//!
//! ```text
//! try_enter ─► room ──────────────► release (the record is settled)
//!     │ none     ▲                      │
//!     └► wait ───┴────── admit_next ◄───┘
//! ```
//!
//! **No caller has to be polled for a waiting record to get its room.** The record itself waits here, not a future that
//! fetches the room. So a program can stop polling some of its futures, and nothing stands still.
//!
//! **A throttled key or shard never takes the room of the others** ([`shares`] has the formula). A record that is over
//! the share of its key or shard waits, and records of other keys overtake it. Only a record that finds no room *in
//! all* stops the others, so that small records cannot starve a large one.
//!
//! **A throttled shard has room for what it can store in time.** Its other records wait, and use no delivery timeout.
//!
//! **Order.** A record never overtakes an earlier one of its key: waiting records queue by key, and a pass looks at the
//! first record of each queue.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    mem,
};

use foldhash::fast::RandomState;

mod shares;

use self::shares::{CapacityShares, ShareAvailability};
use super::shard_map::{Route, ShardKey};
pub(super) use crate::publishing::admission::shares::Reservation;

/// The records of a sink that wait, and the bytes of those that have room.
#[derive(Debug)]
pub(super) struct Admission<T> {
    shares: CapacityShares,
    /// Waiting records by key, each queue in order.
    queues: HashMap<u64, VecDeque<CapacityWaiter<T>>, RandomState>,
    /// What the first record of each queue needs, by its ticket.
    heads: BTreeMap<u64, CapacityRequest>,
    next_serial: u64,
    waiting: usize,
    /// The oldest waiting record that is within its share finds no room in all.
    is_full: bool,
}

/// What a record needs.
#[derive(Clone, Copy, Debug)]
struct CapacityRequest {
    route: Route,
    bytes: usize,
}

#[derive(Debug)]
struct CapacityWaiter<T> {
    serial: u64,
    request: CapacityRequest,
    record: T,
}

/// Identifies a waiting record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AdmissionWaitId {
    key: u64,
    serial: u64,
}

impl<T> Admission<T> {
    pub(super) fn new(limit: usize) -> Self {
        Self {
            shares: CapacityShares::new(limit),
            queues: HashMap::default(),
            heads: BTreeMap::new(),
            next_serial: 0,
            waiting: 0,
            is_full: false,
        }
    }

    /// Room for a record, if there is room now and no earlier record has to come first. `of_key` is the room that the
    /// records of its key have.
    pub(super) fn try_reserve(&mut self, route: Route, key_bytes: usize, bytes: usize) -> Option<Reservation> {
        if self.is_full || self.queues.contains_key(&route.key) {
            return None;
        }
        match self.shares.availability(route, key_bytes, bytes) {
            ShareAvailability::Free => Some(self.shares.reserve(route, bytes)),
            ShareAvailability::OverShare => None,
            ShareAvailability::Full => {
                self.is_full = true;
                None
            }
        }
    }

    /// Queues a record that found no room.
    pub(super) fn enqueue(&mut self, route: Route, bytes: usize, record: T) -> AdmissionWaitId {
        let (key, serial, request) = (route.key, self.next_serial, CapacityRequest { route, bytes });
        self.next_serial += 1;
        self.waiting += 1;
        let queue = self.queues.entry(key).or_default();
        if queue.is_empty() {
            self.heads.insert(serial, request);
        }
        queue.push_back(CapacityWaiter { serial, request, record });
        AdmissionWaitId { key, serial }
    }

    /// Takes back the room of a settled record.
    pub(super) fn release(&mut self, reservation: Reservation) {
        self.shares.release(reservation);
    }

    /// Notes which shard stored a record.
    pub(super) fn learn_shard(&mut self, route: Route, shard: ShardKey) {
        self.shares.learn_shard(route, shard);
    }

    /// Limits the room of these shards to these bytes, and lifts the limits of all others.
    pub(super) fn limit_shards(&mut self, capacities: impl Iterator<Item = (ShardKey, usize)>) {
        self.shares.limit_shards(capacities);
    }

    /// The oldest waiting record that has room now. `from` is 0 at first, and notes how far the calls have looked.
    /// `of_key` tells the room that the records of a key have.
    pub(super) fn admit_next(
        &mut self,
        cursor: &mut u64,
        key_bytes: impl Fn(u64) -> usize,
    ) -> Option<(T, Reservation)> {
        let availability = |request: &CapacityRequest| {
            self.shares.availability(request.route, key_bytes(request.route.key), request.bytes)
        };
        let mut heads = self.heads.range(*cursor..).map(|(serial, request)| (*serial, *request, availability(request)));
        let next = heads.find(|(.., availability)| *availability != ShareAvailability::OverShare);
        self.is_full = matches!(next, Some((.., ShareAvailability::Full)));
        let (serial, CapacityRequest { route, bytes }, _) = next.filter(|_| !self.is_full)?;
        *cursor = serial + 1;
        Some((self.remove(route.key, 0)?, self.shares.reserve(route, bytes)))
    }

    /// Removes a record that still waits. Also returns whether another one may have room now: the record held none, but
    /// it may have been in the way.
    pub(super) fn withdraw(&mut self, AdmissionWaitId { key, serial }: AdmissionWaitId) -> Option<(T, bool)> {
        let queue = self.queues.get(&key)?;
        let index = queue.binary_search_by_key(&serial, |waiting| waiting.serial).ok()?;
        let was_blocking = self.is_full || index == 0 && queue.len() > 1;
        Some((self.remove(key, index)?, was_blocking))
    }

    /// Removes such waiting records, in no order. Others may have room afterwards.
    pub(super) fn recall(&mut self, matches: impl Fn(&T) -> bool) -> Vec<T> {
        let matching = self.queues.values().flatten().filter(|waiting| matches(&waiting.record));
        let wait_ids: Vec<_> = matching
            .map(|waiting| AdmissionWaitId { key: waiting.request.route.key, serial: waiting.serial })
            .collect();
        wait_ids.into_iter().filter_map(|wait_id| self.withdraw(wait_id)).map(|(record, _)| record).collect()
    }

    /// Removes all waiting records, whether or not there is room. The sink takes no record after that.
    pub(super) fn admit_all(&mut self) -> Vec<(T, Reservation)> {
        self.heads.clear();
        self.waiting = 0;
        let mut waiting: Vec<_> = mem::take(&mut self.queues).into_values().flatten().collect();
        waiting.sort_unstable_by_key(|waiting| waiting.serial);
        waiting
            .into_iter()
            .map(|waiter| (waiter.record, self.shares.reserve(waiter.request.route, waiter.request.bytes)))
            .collect()
    }

    pub(super) fn is_waiting(&self, AdmissionWaitId { key, serial }: AdmissionWaitId) -> bool {
        let queue = self.queues.get(&key);
        queue.is_some_and(|queue| queue.binary_search_by_key(&serial, |waiting| waiting.serial).is_ok())
    }

    /// The ticket of the oldest waiting record, or the next one.
    pub(super) fn first_waiting_serial(&self) -> u64 {
        self.heads.keys().next().copied().unwrap_or(self.next_serial)
    }

    /// The ticket that the next waiting record gets.
    pub(super) fn next_serial(&self) -> u64 {
        self.next_serial
    }

    /// How many records wait.
    pub(super) fn waiting_count(&self) -> usize {
        self.waiting
    }

    /// The bytes of the records that have room.
    pub(super) fn reserved_bytes(&self) -> usize {
        self.shares.total()
    }

    fn remove(&mut self, key: u64, index: usize) -> Option<T> {
        let queue = self.queues.get_mut(&key)?;
        let removed = queue.remove(index)?;
        self.waiting -= 1;
        if index == 0 {
            self.heads.remove(&removed.serial);
            match queue.front() {
                Some(next) => drop(self.heads.insert(next.serial, next.request)),
                None => drop(self.queues.remove(&key)),
            }
        }
        Some(removed.record)
    }
}

#[cfg(test)]
mod tests;

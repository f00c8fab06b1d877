//! Admission control: reserves a sink's capacity for records, and queues the records that do not fit. The logic is
//! pure.
//!
//! ```text
//! try_reserve ─────► admitted ─────────► release (the record is settled)
//!     │ no capacity     ▲                   │
//!     └► enqueue ───────┴──── admit_next ◄──┘
//! ```
//!
//! **A waiting record is admitted without any caller being polled.** The queue holds the record itself, rather than a
//! future that acquires the capacity. So a program can stop polling some of its futures without stalling the sink.
//!
//! **A throttled key or shard never takes all the capacity** ([`shares`] has the formula). A record that exceeds the
//! share of its key or shard waits, and records of other keys overtake it. A record blocks other keys only if the sink
//! *as a whole* lacks capacity for it, so that small records cannot starve a large record.
//!
//! **A throttled shard gets only as much capacity as it can store in time.** Its other records wait here, where their
//! delivery timeout has not started yet.
//!
//! **Order.** A record never overtakes an earlier record of its key: waiting records are queued by key, and only the
//! head of each queue can be admitted.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    mem,
};

use foldhash::fast::RandomState;

mod shares;

use self::shares::{CapacityShares, ShareAvailability};
use super::shard_map::{Route, ShardKey};
pub(super) use crate::publishing::admission::shares::Reservation;

/// Tracks the bytes that a sink's admitted records have reserved, and queues the records that wait for capacity.
#[derive(Debug)]
pub(super) struct Admission<T> {
    shares: CapacityShares,
    /// The waiting records by key id, oldest first.
    queues: HashMap<u64, VecDeque<CapacityWaiter<T>>, RandomState>,
    /// The request of each queue's first record, keyed by that record's serial.
    heads: BTreeMap<u64, CapacityRequest>,
    next_serial: u64,
    waiting: usize,
    /// Whether the oldest waiting record that is within its share does not fit into the sink's free capacity. No other
    /// record is admitted meanwhile.
    is_full: bool,
}

/// The capacity that a record needs, with the route that selects its key's and shard's shares.
#[derive(Clone, Copy, Debug)]
struct CapacityRequest {
    route: Route,
    bytes: usize,
}

/// A record that waits for capacity.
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
    /// Creates the admission control of a sink whose unsettled records may reserve `limit` bytes.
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

    /// Reserves `bytes` of the sink's capacity for a record. Returns `None` if the sink is full, if the record's key or
    /// shard already holds its share, or if a waiting record must go first. The caller then queues the record.
    ///
    /// `key_bytes` is the capacity that the records of the same key have already reserved.
    pub(super) fn try_reserve(&mut self, route: Route, key_bytes: usize, bytes: usize) -> Option<Reservation> {
        if self.is_full || self.queues.contains_key(&route.key) {
            return None;
        }
        match self.shares.availability(route, key_bytes, bytes) {
            ShareAvailability::Admissible => Some(self.shares.reserve(route, bytes)),
            ShareAvailability::OverShare => None,
            ShareAvailability::SinkFull => {
                self.is_full = true;
                None
            }
        }
    }

    /// Queues a record for which [`try_reserve`](Self::try_reserve) failed, and returns an id for its wait.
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

    /// Releases the capacity of a settled or recalled record.
    pub(super) fn release(&mut self, reservation: Reservation) {
        self.shares.release(reservation);
    }

    /// Records which shard stored a record with this route, so that later records count towards that shard's share.
    pub(super) fn learn_shard(&mut self, route: Route, shard: ShardKey) {
        self.shares.learn_shard(route, shard);
    }

    /// Limits each given shard to the given number of bytes, and removes the limits of all other shards.
    pub(super) fn limit_shards(&mut self, capacities: impl Iterator<Item = (ShardKey, usize)>) {
        self.shares.limit_shards(capacities);
    }

    /// Removes the oldest waiting record that fits now, and returns it with its reservation. Records whose key or shard
    /// already holds its share are skipped. But a record that does not fit into the sink as a whole ends the scan with
    /// `None`, so that small records cannot starve it.
    ///
    /// `cursor` must be 0 at the start of a series of calls, and lets each call resume the scan where the previous call
    /// ended. `key_bytes` returns the capacity that the records of a key have reserved.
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
        self.is_full = matches!(next, Some((.., ShareAvailability::SinkFull)));
        let (serial, CapacityRequest { route, bytes }, _) = next.filter(|_| !self.is_full)?;
        *cursor = serial + 1;
        Some((self.remove(route.key, 0)?, self.shares.reserve(route, bytes)))
    }

    /// Removes a record from the queue, or returns `None` if it is no longer waiting.
    ///
    /// The `bool` is `true` if other records may be admissible now: the record held no capacity, but it may have
    /// blocked them.
    pub(super) fn withdraw(&mut self, AdmissionWaitId { key, serial }: AdmissionWaitId) -> Option<(T, bool)> {
        let queue = self.queues.get(&key)?;
        let index = queue.binary_search_by_key(&serial, |waiting| waiting.serial).ok()?;
        let was_blocking = self.is_full || index == 0 && queue.len() > 1;
        Some((self.remove(key, index)?, was_blocking))
    }

    /// Removes and returns the matching waiting records, in no particular order. Other records may be admissible
    /// afterwards.
    pub(super) fn recall(&mut self, matches: impl Fn(&T) -> bool) -> Vec<T> {
        let matching = self.queues.values().flatten().filter(|waiting| matches(&waiting.record));
        let wait_ids: Vec<_> = matching
            .map(|waiting| AdmissionWaitId { key: waiting.request.route.key, serial: waiting.serial })
            .collect();
        wait_ids.into_iter().filter_map(|wait_id| self.withdraw(wait_id)).map(|(record, _)| record).collect()
    }

    /// Admits all waiting records in order, regardless of capacity. The sink must accept no records afterwards. A
    /// stopping sender uses this to fail the waiting records together with the accepted records.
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

    /// Returns the serial of the oldest waiting record, or the next serial if no record is waiting.
    pub(super) fn first_waiting_serial(&self) -> u64 {
        self.heads.keys().next().copied().unwrap_or(self.next_serial)
    }

    /// Returns the serial that the next waiting record will get. These serials are separate from the accumulator's.
    pub(super) fn next_serial(&self) -> u64 {
        self.next_serial
    }

    /// Returns the number of records that wait for capacity.
    pub(super) fn waiting_count(&self) -> usize {
        self.waiting
    }

    /// Returns the total bytes reserved by admitted records.
    pub(super) fn reserved_bytes(&self) -> usize {
        self.shares.total()
    }

    /// Removes the record at `index` from a key's queue, and updates `heads` if it was the first record.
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

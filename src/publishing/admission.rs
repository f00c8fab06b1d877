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

use self::shares::{Room, Shares};
use super::shard_map::{Route, ShardKey};
pub(super) use crate::publishing::admission::shares::Reservation;

/// The records of a sink that wait, and the bytes of those that have room.
#[derive(Debug)]
pub(super) struct Admission<T> {
    shares: Shares,
    /// Waiting records by key, each queue in order.
    queues: HashMap<u64, VecDeque<QueuedRecord<T>>, RandomState>,
    /// What the first record of each queue needs, by its ticket.
    heads: BTreeMap<u64, RoomRequest>,
    next_ticket: u64,
    waiting: usize,
    /// The oldest waiting record that is within its share finds no room in all.
    is_full: bool,
}

/// What a record needs.
#[derive(Clone, Copy, Debug)]
struct RoomRequest {
    route: Route,
    bytes: usize,
}

#[derive(Debug)]
struct QueuedRecord<T> {
    ticket: u64,
    need: RoomRequest,
    record: T,
}

/// Identifies a waiting record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct WaitingTicket {
    key: u64,
    ticket: u64,
}

impl<T> Admission<T> {
    pub(super) fn new(limit: usize) -> Self {
        Self {
            shares: Shares::new(limit),
            queues: HashMap::default(),
            heads: BTreeMap::new(),
            next_ticket: 0,
            waiting: 0,
            is_full: false,
        }
    }

    /// Room for a record, if there is room now and no earlier record has to come first. `of_key` is the room that the
    /// records of its key have.
    pub(super) fn try_enter(&mut self, route: Route, of_key: usize, bytes: usize) -> Option<Reservation> {
        if self.is_full || self.queues.contains_key(&route.key) {
            return None;
        }
        match self.shares.room(route, of_key, bytes) {
            Room::Free => Some(self.shares.enter(route, bytes)),
            Room::OverShare => None,
            Room::Full => {
                self.is_full = true;
                None
            }
        }
    }

    /// Queues a record that found no room.
    pub(super) fn wait(&mut self, route: Route, bytes: usize, record: T) -> WaitingTicket {
        let (key, ticket, need) = (route.key, self.next_ticket, RoomRequest { route, bytes });
        self.next_ticket += 1;
        self.waiting += 1;
        let queue = self.queues.entry(key).or_default();
        if queue.is_empty() {
            self.heads.insert(ticket, need);
        }
        queue.push_back(QueuedRecord { ticket, need, record });
        WaitingTicket { key, ticket }
    }

    /// Takes back the room of a settled record.
    pub(super) fn release(&mut self, held: Reservation) {
        self.shares.leave(held);
    }

    /// Notes which shard stored a record.
    pub(super) fn learn(&mut self, route: Route, shard: ShardKey) {
        self.shares.learn(route, shard);
    }

    /// Limits the room of these shards to these bytes, and lifts the limits of all others.
    pub(super) fn limit_shards(&mut self, capacities: impl Iterator<Item = (ShardKey, usize)>) {
        self.shares.limit_shards(capacities);
    }

    /// The oldest waiting record that has room now. `from` is 0 at first, and notes how far the calls have looked.
    /// `of_key` tells the room that the records of a key have.
    pub(super) fn admit_next(&mut self, from: &mut u64, of_key: impl Fn(u64) -> usize) -> Option<(T, Reservation)> {
        let room = |need: &RoomRequest| self.shares.room(need.route, of_key(need.route.key), need.bytes);
        let mut heads = self.heads.range(*from..).map(|(ticket, need)| (*ticket, *need, room(need)));
        let next = heads.find(|(.., room)| *room != Room::OverShare);
        self.is_full = matches!(next, Some((.., Room::Full)));
        let (ticket, RoomRequest { route, bytes }, _) = next.filter(|_| !self.is_full)?;
        *from = ticket + 1;
        Some((self.remove(route.key, 0)?, self.shares.enter(route, bytes)))
    }

    /// Removes a record that still waits. Also returns whether another one may have room now: the record held none, but
    /// it may have been in the way.
    pub(super) fn withdraw(&mut self, WaitingTicket { key, ticket }: WaitingTicket) -> Option<(T, bool)> {
        let queue = self.queues.get(&key)?;
        let place = queue.binary_search_by_key(&ticket, |waiting| waiting.ticket).ok()?;
        let was_in_the_way = self.is_full || place == 0 && queue.len() > 1;
        Some((self.remove(key, place)?, was_in_the_way))
    }

    /// Removes such waiting records, in no order. Others may have room afterwards.
    pub(super) fn recall(&mut self, matches: impl Fn(&T) -> bool) -> Vec<T> {
        let matching = self.queues.values().flatten().filter(|waiting| matches(&waiting.record));
        let tickets: Vec<_> =
            matching.map(|waiting| WaitingTicket { key: waiting.need.route.key, ticket: waiting.ticket }).collect();
        tickets.into_iter().filter_map(|ticket| self.withdraw(ticket)).map(|(record, _)| record).collect()
    }

    /// Removes all waiting records, whether or not there is room. The sink takes no record after that.
    pub(super) fn admit_all(&mut self) -> Vec<(T, Reservation)> {
        self.heads.clear();
        self.waiting = 0;
        let mut waiting: Vec<_> = mem::take(&mut self.queues).into_values().flatten().collect();
        waiting.sort_unstable_by_key(|waiting| waiting.ticket);
        waiting.into_iter().map(|each| (each.record, self.shares.enter(each.need.route, each.need.bytes))).collect()
    }

    pub(super) fn is_waiting(&self, WaitingTicket { key, ticket }: WaitingTicket) -> bool {
        let queue = self.queues.get(&key);
        queue.is_some_and(|queue| queue.binary_search_by_key(&ticket, |waiting| waiting.ticket).is_ok())
    }

    /// The ticket of the oldest waiting record, or the next one.
    pub(super) fn waiting_from(&self) -> u64 {
        self.heads.keys().next().copied().unwrap_or(self.next_ticket)
    }

    /// The ticket that the next waiting record gets.
    pub(super) fn next_ticket(&self) -> u64 {
        self.next_ticket
    }

    /// How many records wait.
    pub(super) fn waiting(&self) -> usize {
        self.waiting
    }

    /// The bytes of the records that have room.
    pub(super) fn held(&self) -> usize {
        self.shares.total()
    }

    fn remove(&mut self, key: u64, place: usize) -> Option<T> {
        let queue = self.queues.get_mut(&key)?;
        let removed = queue.remove(place)?;
        self.waiting -= 1;
        if place == 0 {
            self.heads.remove(&removed.ticket);
            match queue.front() {
                Some(next) => drop(self.heads.insert(next.ticket, next.need)),
                None => drop(self.queues.remove(&key)),
            }
        }
        Some(removed.record)
    }
}

#[cfg(test)]
mod tests;

//! Which records of a sink have room, and which wait for it. Pure rules.
//!
//! ```text
//! try_enter ─► room ──────────────► release (the record is settled)
//!     │ none     ▲                      │
//!     └► wait ───┴──── admit_waiting ◄──┘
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
use super::shard_map::ShardKey;
pub(super) use crate::publishing::admission::shares::{Destination, Reservation};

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
    destination: Destination,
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

    /// Room for a record, if there is room now and no earlier record has to come first.
    pub(super) fn try_enter(&mut self, destination: Destination, bytes: usize) -> Option<Reservation> {
        if self.is_full || self.queues.contains_key(&destination.key) {
            return None;
        }
        match self.shares.room(destination, bytes) {
            Room::Free => Some(self.shares.enter(destination, bytes)),
            Room::OverShare => None,
            Room::Full => {
                self.is_full = true;
                None
            }
        }
    }

    /// Queues a record that found no room.
    pub(super) fn wait(&mut self, destination: Destination, bytes: usize, record: T) -> WaitingTicket {
        let (key, ticket, need) = (destination.key, self.next_ticket, RoomRequest { destination, bytes });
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
    pub(super) fn learn(&mut self, held: Reservation, shard: &str) {
        self.shares.learn(held, shard);
    }

    /// Limits the room of these shards to these bytes, and lifts the limits of all others.
    pub(super) fn limit_shards(&mut self, capacities: impl Iterator<Item = (ShardKey, usize)>) {
        self.shares.limit_shards(capacities);
    }

    /// The waiting records that have room now, the oldest first.
    pub(super) fn admit_waiting(&mut self) -> Vec<(T, Reservation)> {
        let (mut admitted, mut from) = (Vec::new(), 0);
        self.is_full = false;
        while let Some((ticket, RoomRequest { destination, bytes }, room)) = self.next_within_share(from) {
            if room == Room::Full {
                self.is_full = true;
                break;
            }
            from = ticket + 1;
            if let Some(record) = self.remove(destination.key, 0) {
                admitted.push((record, self.shares.enter(destination, bytes)));
            }
        }
        admitted
    }

    /// The first head from this ticket on whose key and shard are within their share, and whether there is room for it.
    fn next_within_share(&self, from: u64) -> Option<(u64, RoomRequest, Room)> {
        let heads = self.heads.range(from..);
        let mut heads = heads.map(|(ticket, need)| (*ticket, *need, self.shares.room(need.destination, need.bytes)));
        heads.find(|(.., room)| *room != Room::OverShare)
    }

    /// Removes a record that still waits. Also returns whether another one may have room now: the record held none, but
    /// it may have been in the way.
    pub(super) fn withdraw(&mut self, WaitingTicket { key, ticket }: WaitingTicket) -> Option<(T, bool)> {
        let queue = self.queues.get(&key)?;
        let place = queue.binary_search_by_key(&ticket, |waiting| waiting.ticket).ok()?;
        let was_in_the_way = self.is_full || place == 0 && queue.len() > 1;
        Some((self.remove(key, place)?, was_in_the_way))
    }

    /// Removes all waiting records, whether or not there is room.
    pub(super) fn admit_all(&mut self) -> Vec<(T, Reservation)> {
        self.heads.clear();
        self.waiting = 0;
        let mut waiting: Vec<_> = mem::take(&mut self.queues).into_values().flatten().collect();
        waiting.sort_unstable_by_key(|waiting| waiting.ticket);
        waiting
            .into_iter()
            .map(|each| (each.record, self.shares.enter(each.need.destination, each.need.bytes)))
            .collect()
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
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    /// A sink with a limit of 1,200 bytes and two shards, which it knows already.
    fn admission() -> Admission<usize> {
        let mut admission = Admission::new(1_200);
        for range in 0..4_096 {
            let held = admission.shares.enter(key(0, range), 0);
            admission.learn(held, if range < 2_048 { "a" } else { "b" });
            admission.release(held);
        }
        admission
    }

    fn key(key: u64, range: u16) -> Destination {
        Destination { key, hash_key: (u128::from(range) << 116).into() }
    }

    /// Submits records of this size until one has to wait. Returns the room of the others.
    fn fill(admission: &mut Admission<usize>, bytes: usize, next: impl Fn(u16) -> Destination) -> Vec<Reservation> {
        let mut held = Vec::new();
        for number in 0.. {
            let destination = next(number);
            let Some(room) = admission.try_enter(destination, bytes) else {
                admission.wait(destination, bytes, usize::from(number));
                break;
            };
            held.push(room);
        }
        held
    }

    // P4
    #[test]
    fn a_key_holds_a_third_a_shard_half_and_the_others_go_on() {
        let mut one_key = admission();
        assert_eq!(fill(&mut one_key, 10, |_| key(1, 0)).len() * 10, 410);
        let mut one_shard = admission();
        assert_eq!(fill(&mut one_shard, 10, |number| key(number.into(), number)).len() * 10, 610);
        for full in [&mut one_key, &mut one_shard] {
            // A quarter of the limit is the most that a record needs.
            let others = [key(1_000, 4_000), key(1_001, 3_000)];
            assert!(others.iter().all(|other| full.try_enter(*other, 100).is_some()));
            assert!(full.admit_waiting().is_empty());
        }
    }

    // P3
    #[test]
    fn a_record_never_overtakes_an_earlier_one_of_its_key() {
        let mut admission = admission();
        let mut held = fill(&mut admission, 100, |_| key(1, 0));
        assert!(admission.try_enter(key(1, 0), 1).is_none());
        admission.wait(key(1, 0), 1, 98);
        admission.release(held.pop().unwrap());
        let admitted: Vec<_> = admission.admit_waiting().into_iter().map(|(record, _)| record).collect();
        assert_eq!(admitted[0], held.len() + 1);
        assert_eq!(admitted.get(1).copied().unwrap_or(98), 98);
    }

    // P3
    #[test]
    fn small_records_do_not_starve_a_large_one() {
        let mut admission = admission();
        // The first shard has 700 bytes, the other one 250.
        let small = [(0, 700), (4_000, 250)].map(|(at, bytes)| admission.try_enter(key(at.into(), at), bytes).unwrap());
        assert!(admission.try_enter(key(2, 4_000), 5_000).is_none());
        admission.wait(key(2, 4_000), 5_000, 2);
        assert!(admission.try_enter(key(3, 4_000), 1).is_none(), "the large record comes first");
        for held in small {
            admission.release(held);
        }
        assert_eq!(admission.admit_waiting().len(), 1);
        assert_eq!(admission.held(), 5_000);
    }

    // P3
    #[test]
    fn a_withdrawn_record_leaves_the_queue() {
        let mut admission = admission();
        let _held = admission.try_enter(key(1, 0), 1_200).unwrap();
        let tickets = [7, 8, 9].map(|record| admission.wait(key(1, 0), 10, record));
        assert_eq!(admission.withdraw(tickets[0]), Some((7, true)));
        assert_eq!(admission.withdraw(tickets[0]), None);
        assert_eq!(tickets.map(|ticket| admission.is_waiting(ticket)), [false, true, true]);
        assert_eq!((admission.waiting(), admission.waiting_from()), (2, 1));
        assert_eq!(admission.admit_all().into_iter().map(|(record, _)| record).collect::<Vec<_>>(), [8, 9]);
        assert_eq!((admission.waiting(), admission.waiting_from()), (0, 3));
    }

    proptest! {
        // P3, P4
        #[test]
        fn every_record_gets_room_in_the_order_of_its_key(
            records in vec((0..6_u64, 1..2_000_usize), 0..80),
            settles in vec(any::<prop::sample::Index>(), 0..200),
        ) {
            let mut admission = admission();
            let (mut open, mut entered) = (Vec::new(), Vec::new());
            for (number, (of, bytes)) in records.iter().enumerate() {
                let destination = key(*of, [0, 700, 1_400, 2_100, 2_800, 3_500][usize::try_from(*of).unwrap()]);
                match admission.try_enter(destination, *bytes) {
                    Some(held) => {
                        open.push(held);
                        entered.push(number);
                    }
                    None => drop(admission.wait(destination, *bytes, number)),
                }
                // One record may exceed the limit by its own size.
                prop_assert!(admission.held() <= 1_200 + 2_000);
            }
            let mut settles = settles.into_iter();
            while !open.is_empty() {
                let place = settles.next().map_or(0, |index| index.index(open.len()));
                admission.release(open.swap_remove(place));
                for (number, held) in admission.admit_waiting() {
                    open.push(held);
                    entered.push(number);
                }
            }
            prop_assert_eq!((entered.len(), admission.waiting(), admission.held()), (records.len(), 0, 0));
            for key in 0..6 {
                prop_assert!(entered.iter().filter(|number| records[**number].0 == key).is_sorted());
            }
        }
    }
}

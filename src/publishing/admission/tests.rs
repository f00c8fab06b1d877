//! Which records get room, and in which order.

use proptest::{collection::vec, prelude::*};

use super::*;

/// Admission, with the room of each key as the accumulator counts it.
struct Sink {
    admission: Admission<(usize, Route, usize)>,
    keys: HashMap<u64, usize>,
}

/// The room of a record, its key and its bytes.
type Held = (Reservation, u64, usize);

impl Sink {
    fn try_enter(&mut self, route: Route, bytes: usize) -> Option<Held> {
        let of_key = self.keys.entry(route.key).or_default();
        let held = self.admission.try_reserve(route, *of_key, bytes)?;
        *of_key += bytes;
        Some((held, route.key, bytes))
    }

    fn wait(&mut self, route: Route, bytes: usize, number: usize) -> AdmissionWaitId {
        self.admission.enqueue(route, bytes, (number, route, bytes))
    }

    fn withdraw(&mut self, ticket: AdmissionWaitId) -> Option<(usize, bool)> {
        self.admission.withdraw(ticket).map(|(record, was_in_the_way)| (record.0, was_in_the_way))
    }

    fn release(&mut self, (held, key, bytes): Held) {
        *self.keys.get_mut(&key).unwrap() -= bytes;
        self.admission.release(held);
    }

    fn admit_waiting(&mut self) -> Vec<(usize, Held)> {
        let (mut admitted, mut from) = (Vec::new(), 0);
        while let Some(((number, route, bytes), held)) =
            self.admission.admit_next(&mut from, |key| self.keys.get(&key).copied().unwrap_or_default())
        {
            *self.keys.entry(route.key).or_default() += bytes;
            admitted.push((number, (held, route.key, bytes)));
        }
        admitted
    }
}

impl std::ops::Deref for Sink {
    type Target = Admission<(usize, Route, usize)>;

    fn deref(&self) -> &Self::Target {
        &self.admission
    }
}

/// A sink with a limit of 1,200 bytes and two shards, which it knows already.
fn admission() -> Sink {
    let mut admission = Admission::new(1_200);
    for range in 0..4_096 {
        admission.learn_shard(key(0, range), ShardKey::from_shard_id(if range < 2_048 { "a" } else { "b" }));
    }
    Sink { admission, keys: HashMap::new() }
}

fn key(key: u64, range: u16) -> Route {
    Route { key, hash_key: (u128::from(range) << 116).into(), is_quiet_key: false }
}

/// Submits records of this size until one has to wait. Returns the room of the others.
fn fill(admission: &mut Sink, bytes: usize, next: impl Fn(u16) -> Route) -> Vec<Held> {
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
    assert_eq!(admission.reserved_bytes(), 5_000);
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
    assert_eq!((admission.waiting_count(), admission.first_waiting_serial()), (2, 1));
    assert_eq!(admission.admission.admit_all().into_iter().map(|(record, _)| record.0).collect::<Vec<_>>(), [8, 9]);
    assert_eq!((admission.waiting_count(), admission.first_waiting_serial()), (0, 3));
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
            prop_assert!(admission.reserved_bytes() <= 1_200 + 2_000);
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
        prop_assert_eq!((entered.len(), admission.waiting_count(), admission.reserved_bytes()), (records.len(), 0, 0));
        for key in 0..6 {
            prop_assert!(entered.iter().filter(|number| records[**number].0 == key).is_sorted());
        }
    }
}

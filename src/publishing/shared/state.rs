//! What a sink knows, behind one lock: the records that wait for room, and those that are being sent.
//!
//! **A sink that is behind accepts records in groups.** Each record misses the cache on its key, and only in a group do
//! the misses overlap. Nobody can tell: a record is *collected* only if it has room whatever its key is and the sender
//! needs no news of it, and any other use of the state accepts the collected records first.

use std::{collections::VecDeque, mem, sync::Arc};

use tokio::time::Instant;

use crate::publishing::{
    accumulator::{Accumulator, PublishRules, SettledRecord},
    admission::{Admission, Reservation, WaitingTicket},
    completion::Completion,
    error::PublishError,
    held::{PendingRecord, Spares},
    stats::PublishStats,
};

/// The most records that are collected.
const GROUP: usize = 32;

/// See the module.
pub(super) struct SinkState {
    pub(super) admission: Admission<Held>,
    pub(super) accumulator: Accumulator<Pending>,
    pub(super) spares: Spares<Pending>,
    collected: Vec<Held>,
    /// The room that they will take.
    collected_bytes: usize,
    /// Failures that the sink has yet to report.
    pub(super) failures: VecDeque<PublishError>,
    /// No handle is left.
    pub(super) is_closed: bool,
    /// The sender has ended.
    pub(super) is_over: bool,
}

/// A record's completion, and its room once it has some.
#[derive(Debug, Default)]
pub(super) struct Pending {
    pub(super) completion: Completion,
    room: Reservation,
}

pub(super) type Held = Box<PendingRecord<Pending>>;

impl SinkState {
    pub(super) fn new(stream: Arc<str>, rules: PublishRules, bytes: usize) -> Self {
        Self {
            admission: Admission::new(bytes),
            accumulator: Accumulator::new(stream, rules),
            spares: Spares::default(),
            collected: Vec::new(),
            collected_bytes: 0,
            failures: VecDeque::new(),
            is_closed: false,
            is_over: false,
        }
    }

    /// Accepts a record, or lets it wait for room. Also returns whether the sender should check.
    #[inline]
    pub(super) fn submit(&mut self, mut held: Held, now: Instant) -> (Option<WaitingTicket>, bool) {
        let bytes = self.collected_bytes + held.record.room();
        if !(self.accumulator.is_full() && self.admission.has_room_for_any(bytes)) {
            self.accept_collected();
            return self.enter(held, now);
        }
        (held.accepted, self.collected_bytes) = (now, bytes);
        self.collected.push(held);
        if self.collected.len() == GROUP {
            self.accept_collected();
        }
        (None, false)
    }

    pub(super) fn accept_collected(&mut self) {
        let mut collected = mem::take(&mut self.collected);
        self.accumulator.preload_keys(&collected);
        for held in collected.drain(..) {
            let accepted = held.accepted;
            let entered = self.enter(held, accepted);
            debug_assert_eq!(entered, (None, false), "a collected record has room, and is no news");
        }
        (self.collected, self.collected_bytes) = (collected, 0);
    }

    #[inline]
    fn enter(&mut self, mut held: Held, now: Instant) -> (Option<WaitingTicket>, bool) {
        let ((route, of_key), bytes) = (self.accumulator.route(&held.record), held.record.room());
        held.route = route;
        if let Some(room) = self.admission.try_enter(route, of_key, bytes) {
            return (None, self.accept(held, room, now));
        }
        // Room comes from the records before this one, so they linger no longer.
        let lingered = self.accumulator.lingers();
        self.accumulator.skip_linger();
        (Some(self.admission.wait(route, bytes, held)), lingered)
    }

    /// Removes a record that still waits for room.
    pub(super) fn withdraw(&mut self, waiting: WaitingTicket, now: Instant) -> Option<Held> {
        let (withdrawn, was_in_the_way) = self.admission.withdraw(waiting)?;
        if was_in_the_way {
            self.admit_waiting(now);
        }
        Some(withdrawn)
    }

    /// The records that settled since the last call. Their room goes to records that wait.
    pub(super) fn settled(&mut self, now: Instant) -> Vec<SettledRecord<Pending>> {
        let settled = self.accumulator.settled();
        for SettledRecord { held, shard, .. } in &settled {
            if let Some(shard) = shard {
                self.admission.learn(held.route, *shard);
            }
            self.admission.release(held.completion.room);
        }
        self.admission.limit_shards(self.accumulator.capacities(now));
        if !settled.is_empty() {
            self.admit_waiting(now);
        }
        settled
    }

    /// Accepts all waiting records, so that they settle with the others.
    pub(super) fn admit_all(&mut self, now: Instant) {
        for (held, room) in self.admission.admit_all() {
            self.accept(held, room, now);
        }
    }

    pub(super) fn stats(&self, now: Instant) -> PublishStats {
        PublishStats {
            waiting: self.admission.waiting(),
            in_flight_bytes: self.admission.held(),
            ..self.accumulator.stats(now)
        }
    }

    fn admit_waiting(&mut self, now: Instant) {
        let mut from = 0;
        while let Some((held, room)) = self.admission.admit_next(&mut from, |key| self.accumulator.room_of(key)) {
            self.accept(held, room, now);
            // It has waited long enough.
            self.accumulator.skip_linger();
        }
    }

    fn accept(&mut self, mut held: Held, room: Reservation, now: Instant) -> bool {
        held.completion.room = room;
        self.accumulator.accept(held, now)
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::{
        kinesis::Put,
        publishing::{options::PublishTo, prepared::Prepared, record::Outgoing},
    };

    fn state() -> SinkState {
        let (_, rules, _) = PublishTo::new("stream").checked().unwrap();
        SinkState::new("stream".into(), PublishRules { request_records: 2, requests: 1, ..rules }, 200_000)
    }

    fn held(state: &mut SinkState, key: u8, bytes: usize) -> Held {
        let mut held = state.spares.take();
        held.record = Prepared::new(&Outgoing::new(key.to_string(), vec![0; bytes])).unwrap();
        held
    }

    /// Stores one request. Returns its keys and sizes.
    fn send(state: &mut SinkState, now: Instant) -> Vec<(String, usize)> {
        state.accept_collected();
        let Some(request) = state.accumulator.take(now) else { return Vec::new() };
        let (entries, put) = (request.batch.entries(), Put { shard: "shard".into(), sequence_number: "1".into() });
        state.accumulator.answer(request.flight, Ok(entries.iter().map(|_| Ok(put.clone())).collect()), now);
        state.settled(now);
        entries.into_iter().map(|entry| (entry.partition_key, entry.data.len())).collect()
    }

    // P3
    #[test]
    fn records_are_collected_once_a_request_is_full() {
        let mut state = state();
        let collected = [0, 1, 2, 3].map(|key| {
            let held = held(&mut state, key, 1);
            state.submit(held, Instant::now());
            state.collected.len()
        });
        assert_eq!(collected, [0, 0, 1, 2]);
    }

    proptest! {
        // P3, P4
        #[test]
        fn collecting_records_changes_nothing(
            steps in vec(prop::option::weighted(0.85, (prop_oneof![Just(0), 0..20_u8], 0..6_000_usize)), 0..300),
        ) {
            let (mut collects, mut plain, now) = (state(), state(), Instant::now());
            for step in steps {
                if let Some((key, bytes)) = step {
                    let (one, other) = (held(&mut collects, key, bytes), held(&mut plain, key, bytes));
                    let outcomes = [collects.submit(one, now), plain.enter(other, now)];
                    let [one, other] = outcomes.map(|(waiting, is_news)| (waiting.is_some(), is_news));
                    prop_assert_eq!(one, other);
                } else {
                    prop_assert_eq!(send(&mut collects, now), send(&mut plain, now));
                    prop_assert_eq!(collects.admission.held(), plain.admission.held());
                }
            }
        }
    }
}

//! What a sink knows, behind one lock: the records that wait for room, and those that are being sent.

use std::sync::Arc;

use tokio::time::Instant;

use crate::publishing::{
    accumulator::{Accumulator, PublishRules, SettledRecord},
    admission::{Admission, Reservation, WaitingTicket},
    held::Spares,
    pending::{Held, Pending},
    relays::{FeedState, Relays},
    stats::PublishStats,
    unreported::Unreported,
};

/// See the module.
pub(super) struct SinkState {
    pub(super) admission: Admission<Held>,
    pub(super) accumulator: Accumulator<Pending>,
    pub(super) spares: Spares<Pending>,
    pub(super) relays: Relays,
    /// How many relayed records were held back, and have then got new tickets.
    pub(super) readmitted: u64,
    pub(super) failures: Unreported,
    /// No handle is left.
    pub(super) is_closed: bool,
    /// The sender has ended.
    pub(super) is_over: bool,
}

impl SinkState {
    pub(super) fn new(stream: Arc<str>, rules: PublishRules, bytes: usize) -> Self {
        Self {
            admission: Admission::new(bytes),
            relays: Relays::new(rules.order),
            readmitted: 0,
            accumulator: Accumulator::new(stream, rules),
            spares: Spares::default(),
            failures: Unreported::default(),
            is_closed: false,
            is_over: false,
        }
    }

    /// Accepts a record, or lets it wait. Returns its wait for room, and whether the sender should check.
    #[inline]
    pub(super) fn submit(&mut self, mut held: Held, now: Instant) -> (Option<WaitingTicket>, bool) {
        self.failures.has_just_reported = false;
        let (route, of_key) = self.accumulator.route(&held.record);
        held.route = route;
        if held.completion.acker().is_none() {
            return self.seek_room(held, of_key, now);
        }
        let is_first_relayed = self.relays.wake().is_none();
        let Some(held) = self.relays.enter(held, now) else { return (None, true) };
        let (waiting, is_news) = self.seek_room(held, of_key, now);
        self.readmit(now);
        (waiting, is_news || is_first_relayed)
    }

    /// Looks at the leases of the relayed records. `is_closing`: the program may end next.
    pub(super) fn review(&mut self, is_closing: bool, now: Instant) {
        let feeding = if self.is_closed && self.failures.has_just_reported {
            FeedState::Failed
        } else if self.is_closed || is_closing {
            FeedState::Closed
        } else {
            FeedState::Open
        };
        self.relays.review(feeding, now);
        self.readmit(now);
    }

    /// Takes the relayed records that must not be sent out of the queues. Returns whether there were any.
    pub(super) fn recall(&mut self, now: Instant) -> bool {
        if !self.relays.needs_recall {
            return false;
        }
        let relays = &self.relays;
        self.accumulator.abandon_late(|held| relays.is_superseded(held), now);
        let mut recalled = self.accumulator.recall(|held| relays.must_recall(held), now);
        for held in &recalled {
            self.admission.release(held.completion.room);
        }
        recalled.extend(self.admission.recall(|held| relays.must_recall(held)));
        // A record that is under way may come back for a retry.
        self.relays.needs_recall = self.accumulator.has_sent(|held| relays.must_recall(held));
        if recalled.is_empty() {
            return false;
        }
        self.relays.take_back(recalled);
        self.admit_waiting(now);
        self.readmit(now);
        true
    }

    /// Queues the relayed records that are no longer held back.
    fn readmit(&mut self, now: Instant) {
        while let Some(held) = self.relays.departures.to_send.pop_front() {
            self.readmitted += 1;
            let of_key = self.accumulator.room_of(held.route.key);
            self.seek_room(held, of_key, now);
        }
    }

    /// `of_key` is the room that the records of the record's key have.
    #[inline]
    fn seek_room(&mut self, held: Held, of_key: usize, now: Instant) -> (Option<WaitingTicket>, bool) {
        let route = held.route;
        let bytes = held.record.room();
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
        for SettledRecord { held, shard, outcome } in &settled {
            self.relays.settled(held, outcome.as_ref().err(), now);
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
            waiting: self.admission.waiting() + self.relays.held_back(),
            in_flight_bytes: self.admission.held(),
            ..self.accumulator.stats(now)
        }
    }

    fn admit_waiting(&mut self, now: Instant) {
        let mut from = 0;
        while let Some((held, room)) = self.admission.admit_next(&mut from, |key| self.accumulator.room_of(key)) {
            self.accept(held, room, now);
            // The record has waited long enough.
            self.accumulator.skip_linger();
        }
    }

    fn accept(&mut self, mut held: Held, room: Reservation, now: Instant) -> bool {
        held.completion.room = room;
        self.accumulator.accept(held, now)
    }
}

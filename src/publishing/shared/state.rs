//! What a sink knows, behind one lock: the records that wait for room, and those that are being sent.

use std::{collections::VecDeque, sync::Arc};

use tokio::time::Instant;

use crate::publishing::{
    accumulator::{Accumulator, PublishRules, SettledRecord},
    admission::{Admission, Reservation, WaitingTicket},
    completion::Completion,
    error::PublishError,
    held::{PendingRecord, Spares},
    stats::PublishStats,
};

/// See the module.
pub(super) struct SinkState {
    pub(super) admission: Admission<Held>,
    pub(super) accumulator: Accumulator<Pending>,
    pub(super) spares: Spares<Pending>,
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
            failures: VecDeque::new(),
            is_closed: false,
            is_over: false,
        }
    }

    /// Accepts a record, or lets it wait for room. Also returns whether the sender should check.
    #[inline]
    pub(super) fn submit(&mut self, mut held: Held, now: Instant) -> (Option<WaitingTicket>, bool) {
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
            // The record has waited long enough.
            self.accumulator.skip_linger();
        }
    }

    fn accept(&mut self, mut held: Held, room: Reservation, now: Instant) -> bool {
        held.completion.room = room;
        self.accumulator.accept(held, now)
    }
}

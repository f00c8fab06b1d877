//! What a sink knows, behind one lock: the records that wait for room, and those that are being sent.

use std::{collections::VecDeque, sync::Arc};

use tokio::time::Instant;

use crate::{
    kinesis::Service,
    publishing::{
        accumulator::{Accumulator, PublishRules, SettledRecord},
        admission::{Admission, Destination, Reservation, WaitingTicket},
        completion::Completion,
        error::PublishError,
        prepared::Prepared,
        stats::PublishStats,
    },
};

/// See the module.
pub(super) struct SinkState {
    pub(super) admission: Admission<WaitingRecord>,
    pub(super) accumulator: Accumulator<PendingRecord>,
    /// The service at the time of the last record: accepted records are sent even if the connection closes meanwhile.
    pub(super) service: Option<Arc<dyn Service>>,
    /// Failures that the sink has yet to report.
    pub(super) failures: VecDeque<PublishError>,
    /// No handle is left.
    pub(super) is_closed: bool,
    /// The sender has ended.
    pub(super) is_over: bool,
}

/// A record without room.
#[derive(Debug)]
pub(super) struct WaitingRecord {
    prepared: Prepared,
    completion: Completion,
}

/// An accepted record's completion and its room.
#[derive(Debug)]
pub(super) struct PendingRecord {
    pub(super) completion: Completion,
    held: Reservation,
}

impl SinkState {
    pub(super) fn new(stream: Arc<str>, rules: PublishRules, bytes: usize) -> Self {
        Self {
            admission: Admission::new(bytes),
            accumulator: Accumulator::new(stream, rules),
            service: None,
            failures: VecDeque::new(),
            is_closed: false,
            is_over: false,
        }
    }

    /// Accepts a record, or lets it wait for room. Also returns whether the sender should check.
    pub(super) fn submit(
        &mut self,
        prepared: Prepared,
        destination: Destination,
        completion: Completion,
        now: Instant,
    ) -> (Option<WaitingTicket>, bool) {
        let bytes = prepared.room();
        if let Some(held) = self.admission.try_enter(destination, bytes) {
            return (None, self.accept(WaitingRecord { prepared, completion }, held, now));
        }
        // Room comes from the records before this one, so they linger no longer.
        let lingered = self.accumulator.lingers();
        self.accumulator.skip_linger();
        (Some(self.admission.wait(destination, bytes, WaitingRecord { prepared, completion })), lingered)
    }

    /// Removes a record that still waits for room.
    pub(super) fn withdraw(&mut self, waiting: WaitingTicket, now: Instant) -> Option<WaitingRecord> {
        let (withdrawn, was_in_the_way) = self.admission.withdraw(waiting)?;
        if was_in_the_way {
            self.admit_waiting(now);
        }
        Some(withdrawn)
    }

    /// The records that settled since the last call. Their room goes to records that wait.
    pub(super) fn settled(&mut self, now: Instant) -> Vec<SettledRecord<PendingRecord>> {
        let settled = self.accumulator.settled();
        for record in &settled {
            let held = record.completion.held;
            if let Ok(published) = &record.outcome {
                self.admission.learn(held, published.shard().as_str());
            }
            self.admission.release(held);
        }
        self.admission.limit_shards(self.accumulator.capacities(now));
        if !settled.is_empty() {
            self.admit_waiting(now);
        }
        settled
    }

    /// Accepts all waiting records, so that they settle with the others.
    pub(super) fn admit_all(&mut self, now: Instant) {
        for (waiting, held) in self.admission.admit_all() {
            self.accept(waiting, held, now);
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
        let admitted = self.admission.admit_waiting();
        if admitted.is_empty() {
            return;
        }
        for (waiting, held) in admitted {
            self.accept(waiting, held, now);
        }
        // They have waited long enough.
        self.accumulator.skip_linger();
    }

    fn accept(
        &mut self,
        WaitingRecord { prepared, completion }: WaitingRecord,
        held: Reservation,
        now: Instant,
    ) -> bool {
        self.accumulator.accept(prepared, held.route, PendingRecord { completion, held }, now)
    }
}

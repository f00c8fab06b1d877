//! What a sink knows, behind one lock: the records that wait for room, and those that are being sent.

use std::sync::Arc;

use tokio::time::Instant;

use crate::publishing::{
    accumulator::{Accumulator, PublishRules, SettledRecord},
    admission::{Admission, AdmissionWaitId, Reservation},
    pending_record::RecordPool,
    relays::{Relays, SinkInputState},
    sink_record::{BoxedSinkRecord, SinkRecordContext},
    stats::PublishStats,
    unreported::UnreportedFailures,
};

/// See the module.
pub(super) struct SinkState {
    pub(super) admission: Admission<BoxedSinkRecord>,
    pub(super) accumulator: Accumulator<SinkRecordContext>,
    pub(super) record_pool: RecordPool<SinkRecordContext>,
    pub(super) relays: Relays,
    /// How many relayed records were held back, and have then got new tickets.
    pub(super) readmitted: u64,
    pub(super) failures: UnreportedFailures,
    /// No handle is left.
    pub(super) is_closed: bool,
    /// The sender has ended.
    pub(super) is_sender_stopped: bool,
}

impl SinkState {
    pub(super) fn new(stream: Arc<str>, rules: PublishRules, bytes: usize) -> Self {
        Self {
            admission: Admission::new(bytes),
            relays: Relays::new(rules.order),
            readmitted: 0,
            accumulator: Accumulator::new(stream, rules),
            record_pool: RecordPool::default(),
            failures: UnreportedFailures::default(),
            is_closed: false,
            is_sender_stopped: false,
        }
    }

    /// Accepts a record, or lets it wait. Returns its wait for room, and whether the sender should check.
    #[inline]
    pub(super) fn submit(&mut self, mut item: BoxedSinkRecord, now: Instant) -> (Option<AdmissionWaitId>, bool) {
        self.failures.has_just_reported = false;
        let (route, key_bytes) = self.accumulator.route(&item.record);
        item.route = route;
        if item.context.acker().is_none() {
            return self.admit_or_enqueue(item, key_bytes, now);
        }
        let is_first_relayed = self.relays.next_wakeup().is_none();
        let Some(item) = self.relays.submit(item, now) else { return (None, true) };
        let (wait_id, should_wake_sender) = self.admit_or_enqueue(item, key_bytes, now);
        self.readmit(now);
        (wait_id, should_wake_sender || is_first_relayed)
    }

    /// Looks at the leases of the relayed records. `is_closing`: the program may end next.
    pub(super) fn check_leases(&mut self, is_closing: bool, now: Instant) {
        let input_state = if self.is_closed && self.failures.has_just_reported {
            SinkInputState::Failed
        } else if self.is_closed || is_closing {
            SinkInputState::Closed
        } else {
            SinkInputState::Open
        };
        self.relays.check_leases(input_state, now);
        self.readmit(now);
    }

    /// Takes the relayed records that must not be sent out of the queues. Returns whether there were any.
    pub(super) fn recall(&mut self, now: Instant) -> bool {
        if !self.relays.needs_recall {
            return false;
        }
        let relays = &self.relays;
        self.accumulator.abandon_late_requests(|item| relays.is_superseded(item), now);
        let mut recalled = self.accumulator.recall(|item| relays.must_recall(item), now);
        for item in &recalled {
            self.admission.release(item.context.reservation);
        }
        recalled.extend(self.admission.recall(|item| relays.must_recall(item)));
        // A record that is under way may come back for a retry.
        self.relays.needs_recall = self.accumulator.any_in_flight(|item| relays.must_recall(item));
        if recalled.is_empty() {
            return false;
        }
        self.relays.on_recalled(recalled);
        self.admit_waiting(now);
        self.readmit(now);
        true
    }

    /// Queues the relayed records that are no longer held back.
    fn readmit(&mut self, now: Instant) {
        while let Some(item) = self.relays.outbox.to_send.pop_front() {
            self.readmitted += 1;
            let key_bytes = self.accumulator.key_reserved_bytes(item.route.key);
            self.admit_or_enqueue(item, key_bytes, now);
        }
    }

    /// `of_key` is the room that the records of the record's key have.
    #[inline]
    fn admit_or_enqueue(
        &mut self,
        item: BoxedSinkRecord,
        key_bytes: usize,
        now: Instant,
    ) -> (Option<AdmissionWaitId>, bool) {
        let route = item.route;
        let bytes = item.record.reservation_size();
        if let Some(reservation) = self.admission.try_reserve(route, key_bytes, bytes) {
            return (None, self.accept(item, reservation, now));
        }
        // Room comes from the records before this one, so they linger no longer.
        let was_lingering = self.accumulator.is_lingering();
        self.accumulator.skip_linger();
        (Some(self.admission.enqueue(route, bytes, item)), was_lingering)
    }

    /// Removes a record that still waits for room.
    pub(super) fn withdraw(&mut self, wait_id: AdmissionWaitId, now: Instant) -> Option<BoxedSinkRecord> {
        let (withdrawn, was_blocking) = self.admission.withdraw(wait_id)?;
        if was_blocking {
            self.admit_waiting(now);
        }
        Some(withdrawn)
    }

    /// The records that settled since the last call. Their room goes to records that wait.
    pub(super) fn take_settled(&mut self, now: Instant) -> Vec<SettledRecord<SinkRecordContext>> {
        let settled = self.accumulator.take_settled();
        for SettledRecord { item, shard, outcome } in &settled {
            self.relays.on_settled(item, outcome.as_ref().err(), now);
            if let Some(shard) = shard {
                self.admission.learn_shard(item.route, *shard);
            }
            self.admission.release(item.context.reservation);
        }
        self.admission.limit_shards(self.accumulator.throttled_shard_capacities(now));
        if !settled.is_empty() {
            self.admit_waiting(now);
        }
        settled
    }

    /// Accepts all waiting records, so that they settle with the others.
    pub(super) fn admit_all(&mut self, now: Instant) {
        for (item, reservation) in self.admission.admit_all() {
            self.accept(item, reservation, now);
        }
    }

    pub(super) fn stats(&self, now: Instant) -> PublishStats {
        PublishStats {
            waiting: self.admission.waiting_count() + self.relays.held_back_count(),
            in_flight_bytes: self.admission.reserved_bytes(),
            ..self.accumulator.stats(now)
        }
    }

    fn admit_waiting(&mut self, now: Instant) {
        let mut cursor = 0;
        while let Some((item, reservation)) =
            self.admission.admit_next(&mut cursor, |key| self.accumulator.key_reserved_bytes(key))
        {
            self.accept(item, reservation, now);
            // The record has waited long enough.
            self.accumulator.skip_linger();
        }
    }

    fn accept(&mut self, mut item: BoxedSinkRecord, reservation: Reservation, now: Instant) -> bool {
        item.context.reservation = reservation;
        self.accumulator.accept(item, now)
    }
}

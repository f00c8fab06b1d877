//! The mutable state of a sink, which one lock protects.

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

/// The state behind a sink's lock: its waiting, accepted and held-back records, and its unreported failures.
pub(super) struct SinkState {
    pub(super) admission: Admission<BoxedSinkRecord>,
    pub(super) accumulator: Accumulator<SinkRecordContext>,
    pub(super) record_pool: RecordPool<SinkRecordContext>,
    pub(super) relays: Relays,
    /// How many held-back relayed records were queued again, with new serials. A flush repeats if this changes.
    pub(super) readmitted: u64,
    pub(super) failures: UnreportedFailures,
    /// Whether no further records can arrive: all handles were dropped, or `publish_all` has submitted all records.
    pub(super) is_closed: bool,
    /// Whether the sender has stopped, so that no further record can be sent.
    pub(super) is_sender_stopped: bool,
}

impl SinkState {
    /// Creates the state of an empty sink. `bytes` is its capacity, `max_in_flight_bytes`.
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

    /// Adds a record: accepts it, queues it for capacity, or, if it is relayed, possibly holds it back or gives it
    /// back.
    ///
    /// Returns the wait id if the record is waiting for capacity, and whether the sender must be woken.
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

    /// Checks the source leases of the relayed records, and queues for sending the held-back records that this
    /// releases. `is_closing` means that a handle is being closed, so the program may be about to exit.
    pub(super) fn check_leases(&mut self, is_closing: bool, now: Instant) {
        let input_state = if self.is_closed && self.failures.has_just_reported {
            SinkInputState::DroppedAfterFailure
        } else if self.is_closed || is_closing {
            SinkInputState::Closed
        } else {
            SinkInputState::Open
        };
        self.relays.check_leases(input_state, now);
        self.readmit(now);
    }

    /// Removes the relayed records that must not be sent from admission and the accumulator, and returns them to
    /// `relays`. Returns whether any record was removed. The cause is an expired or ended source lease, or a failure of
    /// an earlier record of the same key.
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
        // A record in flight cannot be recalled yet, but may return for a retry, so check again at the next step.
        self.relays.needs_recall = self.accumulator.any_in_flight(|item| relays.must_recall(item));
        if recalled.is_empty() {
            return false;
        }
        self.relays.on_recalled(recalled);
        self.admit_waiting(now);
        self.readmit(now);
        true
    }

    /// Queues for sending the relayed records that are no longer held back for a lease renewal or a redelivery. Counts
    /// them in `readmitted`, so that a running flush with `is_relay` set also waits for them.
    fn readmit(&mut self, now: Instant) {
        while let Some(item) = self.relays.outbox.to_send.pop_front() {
            self.readmitted += 1;
            let key_bytes = self.accumulator.key_reserved_bytes(item.route.key);
            self.admit_or_enqueue(item, key_bytes, now);
        }
    }

    /// Accepts a record if there is capacity, and otherwise queues it. `key_bytes` is the capacity that its key has
    /// already reserved.
    ///
    /// Returns the wait id if the record was queued, and whether the sender must be woken.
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
        // Only the earlier records can free capacity for this record, so send them without lingering.
        let was_lingering = self.accumulator.is_lingering();
        self.accumulator.skip_linger();
        (Some(self.admission.enqueue(route, bytes, item)), was_lingering)
    }

    /// Removes a record that is still waiting for capacity, and admits any records that it was blocking.
    pub(super) fn withdraw(&mut self, wait_id: AdmissionWaitId, now: Instant) -> Option<BoxedSinkRecord> {
        let (withdrawn, was_blocking) = self.admission.withdraw(wait_id)?;
        if was_blocking {
            self.admit_waiting(now);
        }
        Some(withdrawn)
    }

    /// Removes and returns the records that were settled since the last call. Releases their capacity, updates the
    /// limits of throttled shards, and admits waiting records.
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

    /// Accepts all waiting records regardless of capacity, so that a stopping sender fails them with the other records.
    pub(super) fn admit_all(&mut self, now: Instant) {
        for (item, reservation) in self.admission.admit_all() {
            self.accept(item, reservation, now);
        }
    }

    /// Returns the sink's statistics, including the records that wait for capacity or are held back.
    pub(super) fn stats(&self, now: Instant) -> PublishStats {
        PublishStats {
            waiting: self.admission.waiting_count() + self.relays.held_back_count(),
            in_flight_bytes: self.admission.reserved_bytes(),
            ..self.accumulator.stats(now)
        }
    }

    /// Moves waiting records into the accumulator, oldest first, while there is capacity.
    fn admit_waiting(&mut self, now: Instant) {
        let mut cursor = 0;
        while let Some((item, reservation)) =
            self.admission.admit_next(&mut cursor, |key| self.accumulator.key_reserved_bytes(key))
        {
            self.accept(item, reservation, now);
            // The record has already waited for capacity, so it does not linger as well.
            self.accumulator.skip_linger();
        }
    }

    /// Passes an admitted record to the accumulator, together with its reservation. Returns whether the sender must be
    /// woken.
    fn accept(&mut self, mut item: BoxedSinkRecord, reservation: Reservation, now: Instant) -> bool {
        item.context.reservation = reservation;
        self.accumulator.accept(item, now)
    }
}

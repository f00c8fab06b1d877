//! Tracks the records that a sink holds from one source, and decides which of them may be sent.

use std::collections::{BTreeMap, VecDeque};

use tokio::time::Instant;

use super::{
    failed_keys::{FailedKeys, FailureAhead},
    policy::{KeyFailurePolicy, SendPolicy, SinkInputState, key_failure_policy, send_policy},
};
use crate::{
    delivery::relayed::{RestartPosition, SourceLease, SourceOffset},
    publishing::sink_record::{BoxedSinkRecord, SinkRecord},
};

/// The records that their sources have released, in order, for the sink to send or give back.
#[derive(Debug, Default)]
pub(in crate::publishing) struct RelayOutbox {
    pub(in crate::publishing) to_send: VecDeque<BoxedSinkRecord>,
    pub(in crate::publishing) to_give_back: Vec<BoxedSinkRecord>,
    /// Set if a record was given back because the failed record before it will not be redelivered to this instance. The
    /// sender then logs a warning.
    pub(in crate::publishing) has_left_behind: bool,
}

/// The action to take for one relayed record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RelayDecision {
    Send,
    /// Holds the record back until its expired lease is renewed or lost.
    AwaitLease,
    /// Holds the record back until an earlier failed record of its key is redelivered.
    AwaitRedelivery,
    /// Nacks the delivery without sending the record or counting an attempt.
    GiveBack,
}

/// The state of one source (a generation of a shard) in a sink: its lease, its policies and its held-back records.
#[derive(Debug)]
pub(super) struct RelaySource {
    pub(super) lease: SourceLease,
    pub(super) policy: SendPolicy,
    key_failure_policy: KeyFailurePolicy,
    /// Whether the next start of the program resumes at the checkpoint, and so reads the unsettled records again.
    pub(super) is_resumable: bool,
    /// How many of the source's records the sink holds, whether held back, queued or in flight.
    pub(super) record_count: usize,
    /// How many of these records are held back, in `suspended` or `failed_keys`.
    pub(super) held_back_count: usize,
    /// The records that wait for the lease to be renewed or lost, by arrival order.
    suspended: BTreeMap<u64, BoxedSinkRecord>,
    pub(super) failed_keys: FailedKeys<BoxedSinkRecord>,
    arrival_counter: u64,
    pub(super) input_state: SinkInputState,
}

impl RelaySource {
    /// Creates the sink's state for one source, a generation of a shard whose deliveries are relayed, without records.
    /// Call [`refresh_policy`](Self::refresh_policy) before using it.
    pub(super) fn new(lease: SourceLease) -> Self {
        Self {
            lease,
            policy: SendPolicy::Send,
            key_failure_policy: KeyFailurePolicy::Wait,
            is_resumable: false,
            record_count: 0,
            held_back_count: 0,
            suspended: BTreeMap::new(),
            failed_keys: FailedKeys::new(),
            arrival_counter: 0,
            input_state: SinkInputState::Open,
        }
    }

    pub(super) fn has_suspended(&self) -> bool {
        !self.suspended.is_empty()
    }

    /// Returns whether a relayed record is sent, waits for a lease renewal or for the redelivery of an earlier failed
    /// record of its key, or is given back unsent. The lease's policy takes precedence over any earlier failure of the
    /// record's key.
    pub(super) fn decide(&self, record: &SinkRecord) -> RelayDecision {
        match self.policy {
            SendPolicy::GiveBack => return RelayDecision::GiveBack,
            SendPolicy::HoldBack => return RelayDecision::AwaitLease,
            _ if self.failed_keys.is_empty() => return RelayDecision::Send,
            _ => {}
        }
        match (self.failed_keys.failure_ahead(record.route.key, &source_position(record)), self.key_failure_policy) {
            (None, _) | (_, KeyFailurePolicy::SendOutOfOrder) => RelayDecision::Send,
            (Some(FailureAhead::EarlierRecord), KeyFailurePolicy::Wait) => RelayDecision::AwaitRedelivery,
            (Some(_), _) => RelayDecision::GiveBack,
        }
    }

    /// Counts a new relayed record, and sends it, holds it back or gives it back. If it may be sent, it is the first
    /// record that this call adds to `outbox.to_send`.
    pub(super) fn submit(&mut self, mut record: BoxedSinkRecord, outbox: &mut RelayOutbox) {
        self.record_count += 1;
        self.input_state = SinkInputState::Open;
        self.assign_arrival_order(&mut record);
        self.dispatch(record, outbox);
    }

    /// Dispatches a new, recalled or released record, followed by all held-back records that it unblocks. To dispatch a
    /// relayed record is to hold it back, or to move it to `outbox` to be sent or given back.
    pub(super) fn dispatch(&mut self, record: BoxedSinkRecord, outbox: &mut RelayOutbox) {
        // Go depth first, so that the records that a record unblocks are dispatched before any record that follows it.
        let mut stack = Vec::new();
        let mut next = Some(record);
        while let Some(record) = next {
            let unblocked = self.dispatch_one(record, outbox);
            self.held_back_count -= unblocked.len();
            stack.extend(unblocked.into_iter().rev());
            next = stack.pop();
        }
    }

    /// Moves one record to `outbox` or holds it back, as [`decide`](Self::decide) determines. Returns the held-back
    /// records that sending it unblocks. A record that is given back because of a failure of its key blocks the later
    /// records of that key in turn.
    fn dispatch_one(&mut self, mut record: BoxedSinkRecord, outbox: &mut RelayOutbox) -> Vec<BoxedSinkRecord> {
        let key = record.route.key;
        let position = source_position(&record);
        let arrival = record.context.arrival_order;
        match self.decide(&record) {
            RelayDecision::Send => {
                self.assign_arrival_order(&mut record);
                outbox.to_send.push_back(record);
                return self.failed_keys.on_send(key, &position);
            }
            RelayDecision::AwaitLease => {
                self.hold_back(&mut record);
                self.suspended.insert(arrival, record);
            }
            RelayDecision::AwaitRedelivery => {
                self.hold_back(&mut record);
                self.failed_keys.enqueue(key, (position.record_id, arrival), record);
            }
            RelayDecision::GiveBack => {
                if self.policy != SendPolicy::GiveBack {
                    self.failed_keys.mark_missing(key, position);
                    outbox.has_left_behind |= self.key_failure_policy == KeyFailurePolicy::GiveBack;
                }
                self.record_count -= 1;
                outbox.to_give_back.push(record);
            }
        }
        Vec::new()
    }

    /// Recomputes from the source lease's current status how its relayed records are treated. `SendPolicy::GiveBack`,
    /// which leaves them unsent for the shard's next reader, is final.
    pub(super) fn refresh_policy(&mut self, now: Instant) {
        if self.policy != SendPolicy::GiveBack
            && let Some(status) = self.lease.status(now)
        {
            self.policy = send_policy(status, self.input_state);
            self.key_failure_policy = key_failure_policy(status);
            self.is_resumable = status.restart_position == RestartPosition::AtCheckpoint;
        }
    }

    /// Dispatches the held-back relayed records again under the current policies, so that records that no longer wait
    /// for a lease renewal or a redelivery move to `outbox`. The sink calls this at each lease check.
    ///
    /// If the sink is closing and no later start would read the records again, they stop waiting for the failed records
    /// of their keys, because they would otherwise be lost (P6).
    pub(super) fn release_unblocked(&mut self, outbox: &mut RelayOutbox) {
        if self.policy == SendPolicy::HoldBack {
            return;
        }
        let gives_up_order = self.key_failure_policy == KeyFailurePolicy::SendOutOfOrder
            || self.input_state != SinkInputState::Open && !self.is_resumable;
        let stops_waiting = gives_up_order || self.policy == SendPolicy::GiveBack;
        // Dispatch the suspended records while their keys are still blocked, so that they are sorted in among the
        // records that wait for a redelivery.
        let suspended = std::mem::take(&mut self.suspended).into_values().collect();
        self.dispatch_held_back(suspended, outbox);
        let unblocked = match self.key_failure_policy {
            _ if stops_waiting => self.failed_keys.forget_missing(|_| true),
            KeyFailurePolicy::Wait => self.failed_keys.forget_missing(|record_id| self.lease.is_settled(record_id)),
            _ => self.failed_keys.take_waiting(),
        };
        self.dispatch_held_back(unblocked, outbox);
    }

    /// Dispatches records that were held back, after removing them from `held_back_count`.
    fn dispatch_held_back(&mut self, records: Vec<BoxedSinkRecord>, outbox: &mut RelayOutbox) {
        self.held_back_count -= records.len();
        for record in records {
            self.dispatch(record, outbox);
        }
    }

    /// Counts a record as held back, and charges its bytes to its subscription's bound. The caller stores the record.
    fn hold_back(&mut self, record: &mut SinkRecord) {
        self.held_back_count += 1;
        record.context.count_as_waiting(record.record.reservation_size());
    }

    /// Gives a record the next arrival number, which restores its order if it is later held back or recalled.
    fn assign_arrival_order(&mut self, record: &mut SinkRecord) {
        self.arrival_counter += 1;
        record.context.arrival_order = self.arrival_counter;
    }
}

/// Returns the position of a relayed record in its source shard. Panics if the record has no acker.
pub(super) fn source_position(record: &SinkRecord) -> SourceOffset {
    SourceOffset::from_acker(record.context.acker().expect("a relayed record has an acker"))
}

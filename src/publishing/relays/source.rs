//! The records that a sink holds of one source, and which of them may be sent.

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

/// The records that have left their sources, in order.
#[derive(Debug, Default)]
pub(in crate::publishing) struct RelayOutbox {
    pub(in crate::publishing) to_send: VecDeque<BoxedSinkRecord>,
    pub(in crate::publishing) to_give_back: Vec<BoxedSinkRecord>,
    /// A record is given back because the failed one before it is not redelivered here.
    pub(in crate::publishing) has_left_behind: bool,
}

/// What becomes of one record now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RelayDecision {
    Send,
    AwaitLease,
    AwaitRedelivery,
    GiveBack,
}

/// See the module.
#[derive(Debug)]
pub(super) struct RelaySource {
    pub(super) lease: SourceLease,
    pub(super) policy: SendPolicy,
    key_failure_policy: KeyFailurePolicy,
    /// Whether the next start reads the unsettled records again.
    pub(super) is_resumable: bool,
    /// How many records the sink holds, here or on their way.
    pub(super) record_count: usize,
    /// How many of them wait here.
    pub(super) held_back_count: usize,
    /// The records that wait for the lease, by arrival.
    suspended: BTreeMap<u64, BoxedSinkRecord>,
    pub(super) failed_keys: FailedKeys<BoxedSinkRecord>,
    arrival_counter: u64,
    pub(super) input_state: SinkInputState,
}

impl RelaySource {
    /// Call [`refresh`](Self::refresh_policy) next.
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

    pub(super) fn decide(&self, record: &SinkRecord) -> RelayDecision {
        match self.policy {
            SendPolicy::GiveBack => return RelayDecision::GiveBack,
            SendPolicy::Suspend => return RelayDecision::AwaitLease,
            _ if self.failed_keys.is_empty() => return RelayDecision::Send,
            _ => {}
        }
        match (self.failed_keys.failure_ahead(record.route.key, &source_position(record)), self.key_failure_policy) {
            (None, _) | (_, KeyFailurePolicy::Send) => RelayDecision::Send,
            (Some(FailureAhead::EarlierRecord), KeyFailurePolicy::Wait) => RelayDecision::AwaitRedelivery,
            (Some(_), _) => RelayDecision::GiveBack,
        }
    }

    /// Takes a new record. If it may be sent, it is the first that this adds to the departures.
    pub(super) fn submit(&mut self, mut record: BoxedSinkRecord, outbox: &mut RelayOutbox) {
        self.record_count += 1;
        self.input_state = SinkInputState::Open;
        self.assign_arrival_order(&mut record);
        self.dispatch(record, outbox);
    }

    /// Takes a record that is new or was recalled, and then those that have waited for it.
    pub(super) fn dispatch(&mut self, record: BoxedSinkRecord, outbox: &mut RelayOutbox) {
        // The records that one frees go before all that come after it.
        let mut stack = Vec::new();
        let mut next = Some(record);
        while let Some(record) = next {
            let unblocked = self.dispatch_one(record, outbox);
            self.held_back_count -= unblocked.len();
            stack.extend(unblocked.into_iter().rev());
            next = stack.pop();
        }
    }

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

    /// Looks at the lease. A source that was given back stays so.
    pub(super) fn refresh_policy(&mut self, now: Instant) {
        if self.policy != SendPolicy::GiveBack
            && let Some(facts) = self.lease.status(now)
        {
            self.policy = send_policy(facts, self.input_state);
            self.key_failure_policy = key_failure_policy(facts);
            self.is_resumable = facts.restart_position == RestartPosition::AtCheckpoint;
        }
    }

    /// Lets the records depart that have nothing to wait for any more.
    pub(super) fn release_unblocked(&mut self, outbox: &mut RelayOutbox) {
        if self.policy == SendPolicy::Suspend {
            return;
        }
        let gives_up_order = self.key_failure_policy == KeyFailurePolicy::Send
            || self.input_state != SinkInputState::Open && !self.is_resumable;
        let stops_waiting = gives_up_order || self.policy == SendPolicy::GiveBack;
        // The keys are still blocked here, so the suspended records find their places among those that wait.
        let suspended = std::mem::take(&mut self.suspended).into_values().collect();
        self.dispatch_held_back(suspended, outbox);
        let unblocked = match self.key_failure_policy {
            _ if stops_waiting => self.failed_keys.forget_missing(|_| true),
            KeyFailurePolicy::Wait => self.failed_keys.forget_missing(|record_id| self.lease.is_settled(record_id)),
            _ => self.failed_keys.take_waiting(),
        };
        self.dispatch_held_back(unblocked, outbox);
    }

    fn dispatch_held_back(&mut self, records: Vec<BoxedSinkRecord>, outbox: &mut RelayOutbox) {
        self.held_back_count -= records.len();
        for record in records {
            self.dispatch(record, outbox);
        }
    }

    fn hold_back(&mut self, record: &mut SinkRecord) {
        self.held_back_count += 1;
        record.context.count_as_waiting(record.record.reservation_size());
    }

    fn assign_arrival_order(&mut self, record: &mut SinkRecord) {
        self.arrival_counter += 1;
        record.context.arrival_order = self.arrival_counter;
    }
}

pub(super) fn source_position(record: &SinkRecord) -> SourceOffset {
    SourceOffset::from_acker(record.context.acker().expect("a relayed record has an acker"))
}

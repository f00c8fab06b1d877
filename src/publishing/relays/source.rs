//! The records that a sink holds of one source, and which of them may be sent.

use std::collections::{BTreeMap, VecDeque};

use tokio::time::Instant;

use super::{
    failed_keys::{FailedKeys, FailureAhead},
    policy::{BehindFailure, FeedState, SendPolicy, behind_failure, send_policy},
};
use crate::{
    delivery::relayed::{RestartPosition, SourceLease, SourceOffset},
    publishing::pending::{Held, SinkRecord},
};

/// The records that have left their sources, in order.
#[derive(Debug, Default)]
pub(in crate::publishing) struct Departures {
    pub(in crate::publishing) to_send: VecDeque<Held>,
    pub(in crate::publishing) to_give_back: Vec<Held>,
    /// A record is given back because the failed one before it is not redelivered here.
    pub(in crate::publishing) has_left_behind: bool,
}

/// What becomes of one record now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Clearance {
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
    behind_failure: BehindFailure,
    /// Whether the next start reads the unsettled records again.
    pub(super) is_resumed: bool,
    /// How many records the sink holds, here or on their way.
    pub(super) records: usize,
    /// How many of them wait here.
    pub(super) held_back: usize,
    /// The records that wait for the lease, by arrival.
    suspended: BTreeMap<u64, Held>,
    pub(super) failed_keys: FailedKeys<Held>,
    arrivals: u64,
    pub(super) feeding: FeedState,
}

impl RelaySource {
    /// Call [`refresh`](Self::refresh) next.
    pub(super) fn new(lease: SourceLease) -> Self {
        Self {
            lease,
            policy: SendPolicy::Send,
            behind_failure: BehindFailure::Wait,
            is_resumed: false,
            records: 0,
            held_back: 0,
            suspended: BTreeMap::new(),
            failed_keys: FailedKeys::new(),
            arrivals: 0,
            feeding: FeedState::Open,
        }
    }

    pub(super) fn has_suspended(&self) -> bool {
        !self.suspended.is_empty()
    }

    pub(super) fn clearance(&self, record: &SinkRecord) -> Clearance {
        match self.policy {
            SendPolicy::GiveBack => return Clearance::GiveBack,
            SendPolicy::Suspend => return Clearance::AwaitLease,
            _ if self.failed_keys.is_empty() => return Clearance::Send,
            _ => {}
        }
        match (self.failed_keys.ahead_of(record.route.key, &place_of(record)), self.behind_failure) {
            (None, _) | (_, BehindFailure::Send) => Clearance::Send,
            (Some(FailureAhead::EarlierRecord), BehindFailure::Wait) => Clearance::AwaitRedelivery,
            (Some(_), _) => Clearance::GiveBack,
        }
    }

    /// Takes a new record. If it may be sent, it is the first that this adds to the departures.
    pub(super) fn enter(&mut self, mut record: Held, departures: &mut Departures) {
        self.records += 1;
        self.feeding = FeedState::Open;
        self.stamp(&mut record);
        self.direct(record, departures);
    }

    /// Takes a record that is new or was recalled, and then those that have waited for it.
    pub(super) fn direct(&mut self, record: Held, departures: &mut Departures) {
        // The records that one frees go before all that come after it.
        let mut stack = Vec::new();
        let mut next = Some(record);
        while let Some(record) = next {
            let freed = self.direct_one(record, departures);
            self.held_back -= freed.len();
            stack.extend(freed.into_iter().rev());
            next = stack.pop();
        }
    }

    fn direct_one(&mut self, mut record: Held, departures: &mut Departures) -> Vec<Held> {
        let key = record.route.key;
        let place = place_of(&record);
        let arrival = record.completion.arrival;
        match self.clearance(&record) {
            Clearance::Send => {
                self.stamp(&mut record);
                departures.to_send.push_back(record);
                return self.failed_keys.pass(key, &place);
            }
            Clearance::AwaitLease => {
                self.hold_back(&mut record);
                self.suspended.insert(arrival, record);
            }
            Clearance::AwaitRedelivery => {
                self.hold_back(&mut record);
                self.failed_keys.wait(key, (place.record_id, arrival), record);
            }
            Clearance::GiveBack => {
                if self.policy != SendPolicy::GiveBack {
                    self.failed_keys.miss(key, place);
                    departures.has_left_behind |= self.behind_failure == BehindFailure::GiveBack;
                }
                self.records -= 1;
                departures.to_give_back.push(record);
            }
        }
        Vec::new()
    }

    /// Looks at the lease. A source that was given back stays so.
    pub(super) fn refresh(&mut self, now: Instant) {
        if self.policy != SendPolicy::GiveBack
            && let Some(facts) = self.lease.status(now)
        {
            self.policy = send_policy(facts, self.feeding);
            self.behind_failure = behind_failure(facts);
            self.is_resumed = facts.restart_position == RestartPosition::AtCheckpoint;
        }
    }

    /// Lets the records depart that have nothing to wait for any more.
    pub(super) fn release(&mut self, departures: &mut Departures) {
        if self.policy == SendPolicy::Suspend {
            return;
        }
        let gives_up_order =
            self.behind_failure == BehindFailure::Send || self.feeding != FeedState::Open && !self.is_resumed;
        let stops_waiting = gives_up_order || self.policy == SendPolicy::GiveBack;
        // The keys are still blocked here, so the suspended records find their places among those that wait.
        let suspended = std::mem::take(&mut self.suspended).into_values().collect();
        self.direct_held_back(suspended, departures);
        let freed = match self.behind_failure {
            _ if stops_waiting => self.failed_keys.forget(|_| true),
            BehindFailure::Wait => self.failed_keys.forget(|record_id| self.lease.is_settled(record_id)),
            _ => self.failed_keys.take_waiting(),
        };
        self.direct_held_back(freed, departures);
    }

    fn direct_held_back(&mut self, records: Vec<Held>, departures: &mut Departures) {
        self.held_back -= records.len();
        for record in records {
            self.direct(record, departures);
        }
    }

    fn hold_back(&mut self, record: &mut SinkRecord) {
        self.held_back += 1;
        record.completion.count_as_waiting(record.record.room());
    }

    fn stamp(&mut self, record: &mut SinkRecord) {
        self.arrivals += 1;
        record.completion.arrival = self.arrivals;
    }
}

pub(super) fn place_of(record: &SinkRecord) -> SourceOffset {
    SourceOffset::from_acker(record.completion.acker().expect("a relayed record has an acker"))
}

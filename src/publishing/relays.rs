//! Decides whether the records that came with an `Acker` may be sent (P6).
//!
//! ```text
//! submit ─► source ─► admission ─► accumulator ─► in flight
//!            │ ▲          │             │
//!            │ └──────────┴─────────────┘ recalled: the lease is gone, or an earlier record of the key has failed
//!            ├─► held back, until the lease is renewed or the failed record is redelivered
//!            └─► given back unsent
//! ```
//!
//! A `source` is one generation of one shard. `policy` decides whether a record is sent, held back or left to the next
//! owner. `failed_keys` has the records that wait for a redelivery, and `successors` watches the released leases.
//!
//! **A record that is held back has no room in the sink,** because the redelivery for which it waits needs that room.
//! Its bytes count against the bound of its subscription, which stops new records and lets redeliveries pass.

use std::{collections::BTreeMap, mem};

use tokio::time::{Duration, Instant};

use self::{
    policy::SendPolicy,
    source::{RelayDecision, RelayOutbox, RelaySource, source_position},
};
use crate::{
    delivery::relayed::{SourceId, SourceLease, redelivery_delay},
    publishing::{
        error::PublishError,
        record::PublishOrder,
        sink_record::{BoxedSinkRecord, SinkRecord},
    },
};

mod failed_keys;
mod policy;
mod source;
mod successors;

pub(super) use self::{policy::SinkInputState, successors::SuccessorSearch};

/// How old the last look at the leases may be when a request is built. A look takes a lock of each shard.
const MAX_LEASE_CHECK_AGE: Duration = Duration::from_millis(20);

/// How often the sink looks at the leases while it sends nothing.
const IDLE_LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How often the rows of released leases are read. A subscription with default settings reads them as often.
const SUCCESSOR_SEARCH_INTERVAL: Duration = Duration::from_secs(3);

/// How long a flush waits at most until a redelivery is due. Other keys wait meanwhile in a loop of `send`.
const MAX_REDELIVERY_WAIT: Duration = Duration::from_secs(10);

/// Whether the sink reads the rows of released leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SearchState {
    Idle,
    DueAt(Instant),
    Running,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Relays {
    order: PublishOrder,
    sources: BTreeMap<SourceId, RelaySource>,
    pub(super) outbox: RelayOutbox,
    /// When the record that has failed last is redelivered, as far as a flush waits for that.
    pub(super) redelivery_due: Instant,
    /// Records may be on their way that must not be sent.
    pub(super) needs_recall: bool,
    /// None while the sink holds no relayed record.
    leases_checked_at: Option<Instant>,
    search: SearchState,
}

impl Relays {
    pub(super) fn new(order: PublishOrder) -> Self {
        Self {
            order,
            sources: BTreeMap::new(),
            outbox: RelayOutbox::default(),
            redelivery_due: Instant::now(),
            needs_recall: false,
            leases_checked_at: None,
            search: SearchState::Idle,
        }
    }

    /// Takes a new record. Returns it if it may be sent. Records that have waited for it are then in the departures.
    #[inline]
    pub(super) fn submit(&mut self, record: BoxedSinkRecord, now: Instant) -> Option<BoxedSinkRecord> {
        let Some(acker) = record.context.acker() else { return Some(record) };
        let source = self
            .sources
            .entry(SourceId::from_acker(acker))
            .or_insert_with(|| RelaySource::new(SourceLease::from_acker(acker)));
        if source.record_count == 0 {
            source.refresh_policy(now);
        }
        source.lease.update_latest(acker);
        self.leases_checked_at.get_or_insert(now);
        source.submit(record, &mut self.outbox);
        self.outbox.to_send.pop_front()
    }

    /// Notes that a record was stored, or has failed with this error.
    #[inline]
    pub(super) fn on_settled(&mut self, record: &SinkRecord, error: Option<&PublishError>, now: Instant) {
        let Some(source) = source_id(record).and_then(|id| self.sources.get_mut(&id)) else { return };
        source.record_count -= 1;
        // A record that can never be published would block its key for ever.
        if self.order == PublishOrder::ByKey && error.is_some_and(|error| !error.is_poison()) {
            source.failed_keys.mark_missing(record.route.key, source_position(record));
            let delay = record.context.acker().map(redelivery_delay).unwrap_or_default();
            // The nack follows a moment later.
            self.redelivery_due = now + delay.min(MAX_REDELIVERY_WAIT) + MAX_LEASE_CHECK_AGE;
            self.needs_recall = true;
        }
    }

    pub(super) fn must_recall(&self, record: &SinkRecord) -> bool {
        self.source_of(record).is_some_and(|source| source.decide(record) != RelayDecision::Send)
    }

    /// Whether another reader sends this record, whatever becomes of it here.
    pub(super) fn is_superseded(&self, record: &SinkRecord) -> bool {
        self.source_of(record).is_some_and(|source| source.policy == SendPolicy::GiveBack)
    }

    /// Takes the records that were recalled.
    pub(super) fn on_recalled(&mut self, mut records: Vec<BoxedSinkRecord>) {
        records.sort_unstable_by_key(|record| (source_id(record), record.context.arrival_order));
        for record in records {
            let source = source_id(&record).and_then(|id| self.sources.get_mut(&id));
            source.expect("only records of a source are recalled").dispatch(record, &mut self.outbox);
        }
    }

    pub(super) fn is_lease_check_due(&self, now: Instant) -> bool {
        self.leases_checked_at.is_some_and(|at| at + MAX_LEASE_CHECK_AGE <= now)
    }

    /// Looks at the leases, and lets the records depart that need not wait.
    pub(super) fn check_leases(&mut self, input_state: SinkInputState, now: Instant) {
        let mut later_shard = None;
        let mut unused = Vec::new();
        for (id, source) in self.sources.iter_mut().rev() {
            // Without an acker in the sink, a look could drop the last reference to a subscription under the sink's
            // lock. The subscription may own a handle of the sink.
            if source.record_count > 0 {
                let before = source.policy;
                source.input_state = source.input_state.max(input_state);
                source.refresh_policy(now);
                self.needs_recall |= source.policy != before;
                source.release_unblocked(&mut self.outbox);
            } else if source.failed_keys.is_empty() || !source.lease.is_alive() || later_shard == Some(id.shard) {
                unused.push(*id);
            }
            later_shard = Some(id.shard);
        }
        for id in unused {
            self.sources.remove(&id);
        }
        self.leases_checked_at = self.sources.values().any(|source| source.record_count > 0).then_some(now);
        let needs_search = self.awaiting_successor().next().is_some();
        self.search = match (self.search, needs_search) {
            (SearchState::Idle, true) => SearchState::DueAt(now + SUCCESSOR_SEARCH_INTERVAL),
            (SearchState::DueAt(_), false) => SearchState::Idle,
            (search, _) => search,
        };
    }

    /// When to review the leases if nothing happens before.
    pub(super) fn next_wakeup(&self) -> Option<Instant> {
        self.leases_checked_at.map(|at| at + IDLE_LEASE_CHECK_INTERVAL)
    }

    /// The read of the lease rows that is due.
    pub(super) fn take_search(&mut self, now: Instant) -> Option<SuccessorSearch> {
        if !matches!(self.search, SearchState::DueAt(due) if due <= now) {
            return None;
        }
        self.search = SearchState::Running;
        let mut search = SuccessorSearch::default();
        for (id, source) in self.awaiting_successor() {
            search.add(*id, &source.lease);
        }
        Some(search)
    }

    /// Takes the result of a search.
    pub(super) fn on_successors_found(&mut self, taken: &[SourceId]) {
        self.search = SearchState::Idle;
        for id in taken {
            if let Some(source) = self.sources.get_mut(id) {
                source.policy = SendPolicy::GiveBack;
                self.needs_recall = true;
            }
        }
    }

    /// Gives back all that is held back: the sender has ended.
    pub(super) fn abandon(&mut self) {
        for mut source in mem::take(&mut self.sources).into_values() {
            source.policy = SendPolicy::GiveBack;
            source.release_unblocked(&mut self.outbox);
        }
    }

    /// How many records wait for a lease or a redelivery.
    pub(super) fn held_back_count(&self) -> usize {
        self.sources.values().map(|source| source.held_back_count).sum()
    }

    pub(super) fn has_suspended(&self) -> bool {
        self.sources.values().any(RelaySource::has_suspended)
    }

    /// How many records of the sink the next start would read again.
    pub(super) fn resumable_count(&self) -> usize {
        self.sources.values().filter(|source| source.is_resumable).map(|source| source.record_count).sum()
    }

    fn source_of(&self, record: &SinkRecord) -> Option<&RelaySource> {
        self.sources.get(&source_id(record)?)
    }

    /// The sources whose records are sent without a lease, until another reader takes over.
    fn awaiting_successor(&self) -> impl Iterator<Item = (&SourceId, &RelaySource)> {
        self.sources.iter().filter(|(_, source)| source.record_count > 0 && source.policy == SendPolicy::SendUntilTaken)
    }
}

#[inline]
fn source_id(record: &SinkRecord) -> Option<SourceId> {
    record.context.acker().map(SourceId::from_acker)
}

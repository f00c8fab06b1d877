//! Decides whether relayed records, which are submitted with an `Acker`, may be sent (P6).
//!
//! ```text
//! submit ─► source ─► admission ─► accumulator ─► in flight
//!            │ ▲          │             │
//!            │ └──────────┴─────────────┘ recalled: the lease is gone, or an earlier record of the key has failed
//!            ├─► held back, until the lease is renewed or the failed record is redelivered
//!            └─► given back unsent
//! ```
//!
//! A *source* is one generation of one shard, and `source` tracks its records. `policy` decides whether a record is
//! sent, held back, or left to the shard's next owner. `failed_keys` holds the records that wait for a redelivery, and
//! `successors` checks whether another reader has taken a released lease.
//!
//! **A held-back record reserves no capacity in the sink,** because the redelivery that it waits for needs that
//! capacity. Instead, its bytes count against its subscription's bound, which stops new records but lets redeliveries
//! pass.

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

/// The maximum age of the last lease check when a request is built. Checks are rate-limited because each check takes a
/// lock of every source shard.
const MAX_LEASE_CHECK_AGE: Duration = Duration::from_millis(20);

/// How often the sink checks the leases while it sends nothing.
const IDLE_LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How often the rows of released leases are read. A subscription with default settings reads them at the same
/// interval.
const SUCCESSOR_SEARCH_INTERVAL: Duration = Duration::from_secs(3);

/// The maximum time that a flush waits for a redelivery to become due. In a loop of `send` calls, this wait also delays
/// the records of other keys.
const MAX_REDELIVERY_WAIT: Duration = Duration::from_secs(10);

/// The state of the periodic [`SuccessorSearch`], which reads the rows of released leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SearchState {
    Idle,
    DueAt(Instant),
    Running,
}

/// Tracks a sink's relayed records by source, and sends, holds back or gives back each record according to its lease
/// and to earlier failures of its key.
#[derive(Debug)]
pub(super) struct Relays {
    order: PublishOrder,
    sources: BTreeMap<SourceId, RelaySource>,
    pub(super) outbox: RelayOutbox,
    /// When the redelivery of the most recently failed record is due, capped by `MAX_REDELIVERY_WAIT`. A flush waits
    /// for held-back records until then.
    pub(super) redelivery_due: Instant,
    /// Set if admission or the accumulator may hold records that must not be sent.
    pub(super) needs_recall: bool,
    /// When the leases were last checked, or `None` while the sink holds no relayed records.
    leases_checked_at: Option<Instant>,
    search: SearchState,
}

impl Relays {
    /// Creates an empty tracker for a sink's relayed records, which are submitted with the `Acker` of a delivery.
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

    /// Registers a new relayed record, which carries the `Acker` of a delivery. Returns it if it may be sent now, or
    /// `None` if it was held back (for a lease renewal or a redelivery) or given back unsent. Any held-back records
    /// that it unblocks are left in `outbox`.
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

    /// Records that a relayed record was stored, or failed with `error`. With ordering by key, a failure blocks the
    /// later records of that key from the same source shard until the failed record is redelivered.
    #[inline]
    pub(super) fn on_settled(&mut self, record: &SinkRecord, error: Option<&PublishError>, now: Instant) {
        let Some(source) = source_id(record).and_then(|id| self.sources.get_mut(&id)) else { return };
        source.record_count -= 1;
        // Skip poison records: a record that can never be published would block its key forever.
        if self.order == PublishOrder::ByKey && error.is_some_and(|error| !error.is_poison()) {
            source.failed_keys.mark_missing(record.route.key, source_position(record));
            let delay = record.context.acker().map(redelivery_delay).unwrap_or_default();
            // The nack happens slightly after this call, so add `MAX_LEASE_CHECK_AGE` as a margin.
            self.redelivery_due = now + delay.min(MAX_REDELIVERY_WAIT) + MAX_LEASE_CHECK_AGE;
            self.needs_recall = true;
        }
    }

    /// Returns whether a relayed record must not be sent now, and so has to be removed from the sink's queues.
    pub(super) fn must_recall(&self, record: &SinkRecord) -> bool {
        self.source_of(record).is_some_and(|source| source.decide(record) != RelayDecision::Send)
    }

    /// Returns whether another reader will relay this record, regardless of its result in this sink.
    pub(super) fn is_superseded(&self, record: &SinkRecord) -> bool {
        self.source_of(record).is_some_and(|source| source.policy == SendPolicy::GiveBack)
    }

    /// Dispatches recalled records again in their original order, so that they are held back or given back. These are
    /// relayed records that were taken out of the send queues, because their lease is no longer held or an earlier
    /// record of their key has failed.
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

    /// Refreshes, from its lease, whether the relayed records of each source (a generation of a shard being read) may
    /// be sent, and moves the records that need not wait any longer to `outbox`. Also removes unused sources, and
    /// schedules or cancels the search for successors, the readers that have taken over released leases.
    pub(super) fn check_leases(&mut self, input_state: SinkInputState, now: Instant) {
        let mut later_shard = None;
        let mut unused = Vec::new();
        for (id, source) in self.sources.iter_mut().rev() {
            // Only check sources that have an acker in the sink. Otherwise the check's temporary reference could be the
            // last reference to the subscription, and drop it under the sink's lock. The subscription may own a handle
            // of the sink, whose drop takes that lock.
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

    /// Returns when the leases must next be checked, or `None` if the sink holds no relayed records.
    pub(super) fn next_wakeup(&self) -> Option<Instant> {
        self.leases_checked_at.map(|at| at + IDLE_LEASE_CHECK_INTERVAL)
    }

    /// Returns a search for the successors of released leases if it is due, and marks it as running. A successor is
    /// another reader that has taken the lease, and so will relay the records that this sink still holds.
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

    /// Handles the result of a search of the lease store: the source shards in `taken` have a new owner, so their
    /// relayed records will be given back unsent for that owner to relay.
    pub(super) fn on_successors_found(&mut self, taken: &[SourceId]) {
        self.search = SearchState::Idle;
        for id in taken {
            if let Some(source) = self.sources.get_mut(id) {
                source.policy = SendPolicy::GiveBack;
                self.needs_recall = true;
            }
        }
    }

    /// Moves all held-back relayed records to `outbox`, to be given back unsent. Called when the sender has stopped.
    pub(super) fn abandon(&mut self) {
        for mut source in mem::take(&mut self.sources).into_values() {
            source.policy = SendPolicy::GiveBack;
            source.release_unblocked(&mut self.outbox);
        }
    }

    /// Returns the number of records that wait for a lease renewal or a redelivery.
    pub(super) fn held_back_count(&self) -> usize {
        self.sources.values().map(|source| source.held_back_count).sum()
    }

    /// Returns whether any record waits for an expired lease to be renewed or lost.
    pub(super) fn has_suspended(&self) -> bool {
        self.sources.values().any(RelaySource::has_suspended)
    }

    /// Returns how many of the sink's records the next start of the program would read again from the checkpoint.
    pub(super) fn resumable_count(&self) -> usize {
        self.sources.values().filter(|source| source.is_resumable).map(|source| source.record_count).sum()
    }

    fn source_of(&self, record: &SinkRecord) -> Option<&RelaySource> {
        self.sources.get(&source_id(record)?)
    }

    /// Returns the sources whose records are sent without a lease until another reader takes over.
    fn awaiting_successor(&self) -> impl Iterator<Item = (&SourceId, &RelaySource)> {
        self.sources.iter().filter(|(_, source)| source.record_count > 0 && source.policy == SendPolicy::SendUntilTaken)
    }
}

#[inline]
fn source_id(record: &SinkRecord) -> Option<SourceId> {
    record.context.acker().map(SourceId::from_acker)
}

//! The steps of the stream and its deliveries: delivering and settling.
//!
//! **Settling needs no task and no runtime.** It marks the state and wakes the renewer if a write is due at once. So
//! renewal, checkpoints, the end of a shard and closing never depend on polling, and a commit that nobody polls blocks
//! nothing.

use std::sync::Arc;

use tokio::time::Instant;

use crate::{
    error::KinesisError,
    state::{
        progress::{settlement::SettlementNotifier, stage::ResequenceStage, tracker::RecordId},
        shard::{
            inner::{Shard, ShardInner},
            store_op::StoredProgress,
        },
    },
    types::{commit::Commit, extended_sequence_number::ExtendedSequenceNumber},
    util::watched::Watched,
};

/// How many store writes in a row may fail before a waiting commit returns the error. With the pauses between them this
/// takes about 1.5 seconds, or half a minute if each write, and each renewal between them, has to time out.
const FAILURES_BEFORE_ERROR: u32 = 5;

/// Whether a record may be delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DeliveryDecision {
    /// Yes, with this ticket and the epoch of the lease.
    Granted(RecordId, u64),
    /// Not now: the shard is paused or at its bound, or its lease is in doubt.
    NotNow,
    /// Never: its generation is over.
    Stale,
    /// No: an earlier owner has settled it, and now this one has (A17). Only for a new record.
    AlreadyAcked,
    /// Not until the inherited acks are discarded, which expect another record here. Only for a new record.
    AckMarkMismatch,
}

/// The time at which a record is delivered.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ClockReading {
    /// The clock was just read.
    New(Instant),
    /// The time of the previous record of the page. Nobody sees either record before their batch is yielded.
    Shared(Instant),
}

impl ClockReading {
    pub(crate) fn time(self) -> Instant {
        let (Self::New(time) | Self::Shared(time)) = self;
        time
    }
}

/// The delivered records of some shards that are not settled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct UnsettledSummary {
    pub(crate) records: usize,
    /// Grows when a record reaches a resequencer.
    pub(crate) arrivals: u64,
    /// A resequencer or a fold waits for one of them.
    pub(crate) has_gap: bool,
}

/// What settling some records came to.
#[derive(Clone, Copy, Debug)]
pub(super) struct SettleResult {
    /// How many were unsettled before.
    count: u64,
    /// Whether any ticket was stale, or settled before.
    any_stale: bool,
}

/// A commit whose records are settled, and which may have to wait for the store.
#[derive(Debug)]
pub(crate) enum PendingCommit {
    /// The result is known.
    Done(Commit),
    /// The renewer is asked for a write that covers every record below the offset.
    Waiting { progress: Watched<StoredProgress>, end_offset: u64, failures: u32 },
}

impl Shard {
    /// What the end of a bounded read waits for. `stage` is the last one of the pipeline.
    pub(crate) fn unsettled_summary(&self, stage: ResequenceStage) -> UnsettledSummary {
        self.with_lock(|inner| UnsettledSummary {
            records: inner.tracker.unsettled_count(),
            arrivals: inner.tracker.arrivals(),
            has_gap: inner.tracker.first_gap(stage).is_some(),
        })
    }

    /// Delivers the next record of a page.
    #[inline]
    pub(crate) fn deliver(
        &self,
        generation: u64,
        number: &ExtendedSequenceNumber,
        arrived_at: Option<i64>,
        reading: ClockReading,
    ) -> DeliveryDecision {
        let now = reading.time();
        self.with_lock(|inner| {
            if let ClockReading::New(now) = reading {
                self.check_host_suspension(inner, now);
            }
            let delivers = inner.assignment(generation).allows_delivery();
            let ShardInner { term: Some(term), tracker, .. } = inner else { return DeliveryDecision::Stale };
            if !delivers {
                return DeliveryDecision::Stale;
            }
            if !self.has_capacity(tracker) || !term.is_valid_at(now) {
                return DeliveryDecision::NotNow;
            }
            if term.acks.as_ref().is_some_and(|acks| tracker.delivered_count() < acks.inherited.end())
                && let Some(decision) = self.check_inherited_acks(term, tracker, (number, arrived_at), now)
            {
                return decision;
            }
            term.on_delivered();
            DeliveryDecision::Granted(tracker.deliver(number.clone(), arrived_at, now), term.held.epoch)
        })
    }

    /// Settles records; the next checkpoint covers them.
    pub(crate) fn ack(&self, record_ids: &[RecordId]) {
        self.settle(record_ids, |inner, settled| self.record_acks(inner, record_ids, settled.count));
    }

    #[inline]
    fn record_acks(&self, inner: &mut ShardInner, record_ids: &[RecordId], count: u64) {
        inner.counts.acked += count;
        if let Some(last) = record_ids.last() {
            inner.tracker.mark_written(*last);
        }
        if self.context.settings.resumes_from_sink()
            && let Some(last) = record_ids.iter().max()
        {
            inner.mark_written(*last);
        }
    }

    /// Settles records that did not reach the sink.
    pub(crate) fn skip(&self, record_ids: &[RecordId]) {
        self.settle(record_ids, |inner, settled| inner.counts.acked += settled.count);
    }

    /// Settles a spent record, once its dead letter is stored or its error yielded.
    pub(crate) fn settle_given_up(&self, record_id: RecordId, settlement: Option<SettlementNotifier>) {
        self.settle(&[record_id], |_, _| ());
        if let Some(settlement) = settlement {
            settlement.mark_settled();
        }
    }

    /// Settles records and asks the renewer for one checkpoint that covers them.
    pub(crate) fn commit(&self, record_ids: &[RecordId]) -> PendingCommit {
        self.settle(record_ids, |inner, settled| {
            self.record_acks(inner, record_ids, settled.count);
            if settled.any_stale {
                PendingCommit::Done(Commit::Superseded)
            } else {
                PendingCommit::request(inner, record_ids)
            }
        })
    }

    /// Asks for a checkpoint that covers these records, as far as they are settled.
    pub(crate) fn commit_settled(&self, record_ids: &[RecordId]) -> PendingCommit {
        self.with_lock_and_wake(|inner| {
            let is_current = |record_id: &RecordId| record_id.generation() == inner.tracker.generation();
            if record_ids.iter().all(is_current) {
                PendingCommit::request(inner, record_ids)
            } else {
                PendingCommit::Done(Commit::Superseded)
            }
        })
    }

    /// Settles records. `then` runs under the same lock and learns how many were settled.
    pub(super) fn settle<T>(
        &self,
        record_ids: &[RecordId],
        then: impl FnOnce(&mut ShardInner, SettleResult) -> T,
    ) -> T {
        let (result, freed, may_end) = self.with_lock_and_wake(|inner| {
            let had_capacity = self.is_within_bounds(&inner.tracker);
            let mut settled = SettleResult { count: 0, any_stale: false };
            for record_id in record_ids {
                if inner.tracker.settle(*record_id) {
                    settled.count += 1;
                } else {
                    settled.any_stale = true;
                }
            }
            let result = then(inner, settled);
            let may_end = self.context.settings.stop_at.is_some() && inner.tracker.is_drained();
            (result, !had_capacity && self.is_within_bounds(&inner.tracker), may_end)
        });
        if may_end {
            // The stream may have waited for this before it ends.
            self.context.events.wake();
        }
        if freed {
            self.capacity_notify.notify_waiters();
        }
        result
    }
}

impl PendingCommit {
    /// Asks the renewer for a checkpoint that covers these settled records.
    fn request(inner: &mut ShardInner, record_ids: &[RecordId]) -> Self {
        let Some(term) = &mut inner.term else { return Self::Done(Commit::Superseded) };
        let Some(watermark) = inner.tracker.watermark() else { return Self::Done(Commit::Deferred) };
        term.request_checkpoint(watermark.end_offset);
        if !record_ids.iter().all(|record_id| inner.tracker.covers(*record_id)) {
            return Self::Done(Commit::Deferred);
        }
        let progress = term.progress();
        let failures = progress.read(|progress| progress.failures);
        Self::Waiting { progress, end_offset: watermark.end_offset, failures }
    }

    /// Waits until the store has the checkpoint, or keeps failing, or the lease term is over.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the renewer writes the checkpoint even if this future is dropped.
    pub(crate) async fn wait(self, shard: &Shard) -> Result<Commit, KinesisError> {
        let (progress, end_offset, initial_failures) = match self {
            Self::Done(commit) => return Ok(commit),
            Self::Waiting { progress, end_offset, failures } => (progress, end_offset, failures),
        };
        let is_decided = |stored: &StoredProgress| {
            stored.end_offset >= end_offset || stored.failures - initial_failures >= FAILURES_BEFORE_ERROR
        };
        let decided = progress.wait_for(|stored| is_decided(stored).then(|| stored.clone())).await;
        // None means that the lease term is over: its final progress counts.
        let stored = decided.unwrap_or_else(|| progress.read(Clone::clone));
        if stored.end_offset >= end_offset {
            return Ok(Commit::Stored);
        }
        match &stored.error {
            Some(source) if is_decided(&stored) => Err(KinesisError::Store {
                stream: Arc::clone(&shard.context.stream),
                shard: Some(shard.id.clone()),
                action: "storing a checkpoint",
                source: source.clone(),
            }),
            _ => Ok(Commit::Superseded),
        }
    }
}

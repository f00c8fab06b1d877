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
        progress::{settlement::Settlement, stage::Stage, tracker::Ticket},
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
pub(crate) enum Permit {
    /// Yes, with this ticket and the epoch of the lease.
    Granted(Ticket, u64),
    /// Not now: the shard is paused or at its bound, or its lease is in doubt.
    NotNow,
    /// Never: its generation is over.
    Stale,
    /// No: an earlier owner has settled it, and now this one has (A17). Only for a new record.
    PassedOver,
    /// Not until the inherited acks are discarded, which expect another record here. Only for a new record.
    Mismatch,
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
pub(crate) struct Unsettled {
    pub(crate) records: usize,
    /// Grows when a record reaches a resequencer.
    pub(crate) arrivals: u64,
    /// A resequencer or a fold waits for one of them.
    pub(crate) is_under_way: bool,
}

/// What settling some records came to.
#[derive(Clone, Copy, Debug)]
pub(super) struct Settled {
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
    Waiting { progress: Watched<StoredProgress>, upto: u64, failures: u32 },
}

impl Shard {
    /// What the end of a bounded read waits for. `stage` is the last one of the pipeline.
    pub(crate) fn unsettled(&self, stage: Stage) -> Unsettled {
        self.write(|inner| Unsettled {
            records: inner.tracker.open(),
            arrivals: inner.tracker.arrivals(),
            is_under_way: inner.tracker.gap(stage).is_some(),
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
    ) -> Permit {
        let now = reading.time();
        self.write(|inner| {
            if let ClockReading::New(now) = reading {
                self.notice_suspension(inner, now);
            }
            let delivers = inner.assignment(generation).redelivers();
            let ShardInner { term: Some(term), tracker, .. } = inner else { return Permit::Stale };
            if !delivers {
                return Permit::Stale;
            }
            if !self.has_room(tracker) || !term.is_in_time(now) {
                return Permit::NotNow;
            }
            if term.acks.as_ref().is_some_and(|acks| tracker.delivered() < acks.inherited.end())
                && let Some(permit) = self.admit_listed(term, tracker, (number, arrived_at), now)
            {
                return permit;
            }
            term.delivered();
            Permit::Granted(tracker.deliver(number.clone(), arrived_at, now), term.held.epoch)
        })
    }

    /// Settles records; the next checkpoint covers them.
    pub(crate) fn ack(&self, tickets: &[Ticket]) {
        self.settle(tickets, |inner, settled| self.acked(inner, tickets, settled.count));
    }

    #[inline]
    fn acked(&self, inner: &mut ShardInner, tickets: &[Ticket], count: u64) {
        inner.counts.acked += count;
        if let Some(last) = tickets.last() {
            inner.tracker.written(*last);
        }
        if self.context.settings.resumes_from_sink()
            && let Some(last) = tickets.iter().max()
        {
            inner.written(*last);
        }
    }

    /// Settles records that did not reach the sink.
    pub(crate) fn skip(&self, tickets: &[Ticket]) {
        self.settle(tickets, |inner, settled| inner.counts.acked += settled.count);
    }

    /// Settles a spent record, once its dead letter is stored or its error yielded.
    pub(crate) fn settle_spent(&self, ticket: Ticket, settlement: Option<Settlement>) {
        self.settle(&[ticket], |_, _| ());
        if let Some(settlement) = settlement {
            settlement.settled();
        }
    }

    /// Settles records and asks the renewer for one checkpoint that covers them.
    pub(crate) fn commit(&self, tickets: &[Ticket]) -> PendingCommit {
        self.settle(tickets, |inner, settled| {
            self.acked(inner, tickets, settled.count);
            if settled.any_stale { PendingCommit::Done(Commit::Superseded) } else { PendingCommit::ask(inner, tickets) }
        })
    }

    /// Asks for a checkpoint that covers these records, as far as they are settled.
    pub(crate) fn commit_settled(&self, tickets: &[Ticket]) -> PendingCommit {
        self.write_and_wake(|inner| {
            let is_current = |ticket: &Ticket| ticket.generation() == inner.tracker.generation();
            if tickets.iter().all(is_current) {
                PendingCommit::ask(inner, tickets)
            } else {
                PendingCommit::Done(Commit::Superseded)
            }
        })
    }

    /// Settles records. `then` runs under the same lock and learns how many were settled.
    pub(super) fn settle<T>(&self, tickets: &[Ticket], then: impl FnOnce(&mut ShardInner, Settled) -> T) -> T {
        let (result, freed, may_end) = self.write_and_wake(|inner| {
            let had_room = self.is_within_bounds(&inner.tracker);
            let mut settled = Settled { count: 0, any_stale: false };
            for ticket in tickets {
                if inner.tracker.settle(*ticket) {
                    settled.count += 1;
                } else {
                    settled.any_stale = true;
                }
            }
            let result = then(inner, settled);
            let may_end = self.context.settings.stop_at.is_some() && inner.tracker.is_drained();
            (result, !had_room && self.is_within_bounds(&inner.tracker), may_end)
        });
        if may_end {
            // The stream may have waited for this before it ends.
            self.context.events.nudge();
        }
        if freed {
            self.room.notify_waiters();
        }
        result
    }
}

impl PendingCommit {
    /// Asks the renewer for a checkpoint that covers these settled records.
    fn ask(inner: &mut ShardInner, tickets: &[Ticket]) -> Self {
        let Some(term) = &mut inner.term else { return Self::Done(Commit::Superseded) };
        let Some(mark) = inner.tracker.watermark() else { return Self::Done(Commit::Deferred) };
        term.want(mark.upto);
        if !tickets.iter().all(|ticket| inner.tracker.covers(*ticket)) {
            return Self::Done(Commit::Deferred);
        }
        let progress = term.progress();
        let failures = progress.read(|progress| progress.failures);
        Self::Waiting { progress, upto: mark.upto, failures }
    }

    /// Waits until the store has the checkpoint, or keeps failing, or the lease term is over.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the renewer writes the checkpoint even if this future is dropped.
    pub(crate) async fn outcome(self, shard: &Shard) -> Result<Commit, KinesisError> {
        let (progress, upto, before) = match self {
            Self::Done(commit) => return Ok(commit),
            Self::Waiting { progress, upto, failures } => (progress, upto, failures),
        };
        let is_decided = |seen: &StoredProgress| seen.upto >= upto || seen.failures - before >= FAILURES_BEFORE_ERROR;
        let decided = progress.wait_for(|seen| is_decided(seen).then(|| seen.clone())).await;
        // None means that the lease term is over: its final progress counts.
        let seen = decided.unwrap_or_else(|| progress.read(Clone::clone));
        if seen.upto >= upto {
            return Ok(Commit::Stored);
        }
        match &seen.error {
            Some(source) if is_decided(&seen) => Err(KinesisError::Store {
                stream: Arc::clone(&shard.context.stream),
                shard: Some(shard.id.clone()),
                action: "storing a checkpoint",
                source: source.clone(),
            }),
            _ => Ok(Commit::Superseded),
        }
    }
}

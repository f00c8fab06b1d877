//! The steps of the stream and its deliveries: delivering, settling, giving back.
//!
//! **Settling needs no task and no runtime.** It marks the state and wakes the renewer if a write is due at once. So
//! renewal, checkpoints, the end of a shard and closing never depend on polling, and a commit that nobody polls blocks
//! nothing.
//!
//! **A spent or rejected record without a dead-letter stream is reported like an aggregated one.** It counts as settled
//! once the stream has yielded its error. Each spent record yields an error that carries it, and no newer error
//! replaces it.

use std::sync::Arc;

use tokio::time::{Duration, Instant};

use crate::{
    budget::records_that_fit,
    config::redelivery::{Reason, RedeliveryDecision, Wish},
    error::KinesisError,
    state::{
        events::{Redelivery, Returned},
        page::Page,
        settlement::Settlement,
        shard::{
            inner::{Shard, ShardInner},
            lease_term::LeaseTerm,
            set_retries::SetRetries,
            store_op::StoredProgress,
        },
        stage::Stage,
        tracker::Ticket,
    },
    status::stats::ShardState,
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
}

/// Who takes a nacked record out of its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recipient {
    /// It is redelivered, unless its shard is paused.
    User,
    /// The stream gives it up.
    Stream,
    /// With `resume_from`, it also writes while the shard drains.
    DeadLetterWriter,
}

/// The time at which a record is delivered.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ClockReading {
    /// It was just read.
    New(Instant),
    /// That of the record before it in its page. Nobody sees either of them before their batch is yielded.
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

/// What happened to a record that was given back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReturnOutcome {
    /// It is queued here for this.
    Queued(RedeliveryDecision),
    /// Its shard is being handed over or released, or the subscription closes: the next holder redelivers it.
    Elsewhere,
    /// Its ticket is stale.
    Stale,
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
    /// The most records that its next read asks for.
    pub(crate) fn read_limit(&self) -> u32 {
        let (records, bytes) = self.write(|inner| inner.counts.last_page);
        self.context.read_limit().min(records_that_fit(self.context.settings.max_buffered_bytes, records, bytes))
    }

    /// Notes a page that the stream is about to get.
    pub(crate) fn expect_page(&self, page: &Page) {
        self.write(|inner| {
            inner.tracker.expect(page.generation(), page.len(), page.arrived_at());
            inner.counts.last_page = page.size();
        });
    }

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
        let permit = self.write(|inner| {
            if let ClockReading::New(now) = reading {
                self.notice_suspension(inner, now);
            }
            let delivers = inner.assignment(generation).redelivers();
            let ShardInner { term: Some(term), tracker, full, .. } = inner else { return Permit::Stale };
            if !delivers {
                return Permit::Stale;
            }
            if !self.has_room(tracker) || !term.is_in_time(now) {
                return Permit::NotNow;
            }
            *full = None;
            term.delivered();
            Permit::Granted(tracker.deliver(number.clone(), arrived_at, now), term.held.epoch)
        });
        if let Permit::Granted(..) = permit {
            self.context.verdicts.handed_out(&self.id, number.sequence_number());
        }
        permit
    }

    /// Takes a nacked record out of its queue. The bounds do not hold it back: it counts as an open record already.
    pub(crate) fn dequeue(&self, ticket: Ticket, by: Recipient, now: Instant) -> Permit {
        let is_paused = by == Recipient::User && self.is_paused() && self.context.lifecycle.is_running();
        let outlasts_delivery = by == Recipient::DeadLetterWriter && self.context.settings.sink_decides();
        self.write(|inner| {
            self.notice_suspension(inner, now);
            let may_have_it = outlasts_delivery || inner.assignment(ticket.generation()).redelivers();
            let Some(term) = inner.term.as_ref().filter(|_| may_have_it) else { return Permit::Stale };
            if is_paused || !term.is_in_time(now) {
                return Permit::NotNow;
            }
            if !inner.tracker.redeliver(ticket) {
                return Permit::Stale;
            }
            inner.counts.redeliveries += u64::from(by == Recipient::User);
            Permit::Granted(ticket, term.held.epoch)
        })
    }

    /// Settles records; the next checkpoint covers them.
    pub(crate) fn ack(&self, tickets: &[Ticket]) {
        self.context.sink_succeeded();
        self.skip(tickets);
    }

    /// The same for records that did not reach the sink, so that they say nothing of an outage.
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
        self.context.sink_succeeded();
        self.settle(tickets, |inner, settled| {
            inner.counts.acked += settled.count;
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

    /// Notes that a read at this time of the service found no record up to the tip (B8).
    pub(crate) fn idle_at(&self, generation: u64, time: i64) {
        /// A record is not readable at the very time of its arrival.
        const MARGIN_MILLIS: i64 = 1_000;
        self.write(|inner| {
            inner.tracker.read_until(generation, time.saturating_sub(MARGIN_MILLIS));
            // The sink has taken a set whose answer was lost, or its records are left out now.
            if inner.assignment(generation).redelivers() && inner.tracker.is_drained() {
                inner.set_retries = SetRetries::default();
            }
        });
    }

    /// Whether it counts for the watermarks of the subscription, and its [`Tracker::acked_until`]. A shard that ended
    /// here stands in for its children until one of them is ready.
    ///
    /// [`Tracker::acked_until`]: crate::state::tracker::Tracker::acked_until
    pub(crate) fn watermark(&self) -> (bool, Option<i64>) {
        self.write(|inner| {
            let counts = match inner.state() {
                ShardState::Elsewhere => false,
                ShardState::Ended => inner.ended_here && !inner.succession.is_succeeded,
                ShardState::Released => !inner.succession.is_succeeded,
                _ => true,
            };
            (counts, inner.tracker.acked_until())
        })
    }

    /// Takes a record back from the user: it is redelivered after a pause, or disposed of if it used up its attempts.
    pub(crate) fn give_back(&self, returned: Returned) -> ReturnOutcome {
        let (wish, attempts) = (returned.wish, returned.attempts);
        // Who drops a delivery while the shard leaves has not decided about it: the next holder may have it again.
        let has_to_write = self.has_to_write(wish, attempts)
            && (returned.reason != Reason::Dropped || self.assignment(returned.ticket.generation()).redelivers());
        let is_given_up =
            !matches!(self.context.settings.retries.next(wish, attempts), RedeliveryDecision::Redeliver(_));
        if !is_given_up {
            self.set_back(returned.ticket, Stage::DELIVERED, false);
        }
        let outcome = self.put_down(returned, has_to_write, |returned| self.dispose(returned));
        if outcome == ReturnOutcome::Elsewhere && is_given_up {
            self.log_lost(1);
        }
        if outcome != ReturnOutcome::Stale {
            self.count(|counts| counts.given_back += 1);
        }
        outcome
    }

    /// Whether this instance has to write a record as a dead letter, even if its shard is about to leave. With
    /// `resume_from`, the next holder begins behind the position of the sink, which may have passed the record.
    pub(crate) fn has_to_write(&self, wish: Wish, attempts: u32) -> bool {
        self.context.settings.sink_decides()
            && self.context.settings.retries.next(wish, attempts) == RedeliveryDecision::DeadLetter
    }

    /// Takes back an unsettled record. `queue` queues it and says what for. If this generation will not redeliver the
    /// record, it is dropped.
    ///
    /// A record that this instance [has to write](Self::has_to_write) stays held, so that the lease is kept for the
    /// write until the drain time ends.
    pub(crate) fn put_down(
        &self,
        returned: Returned,
        has_to_write: bool,
        queue: impl FnOnce(Returned) -> RedeliveryDecision,
    ) -> ReturnOutcome {
        let ticket = returned.ticket;
        let (counts, leaves) = self.write_and_wake(|inner| {
            let is_open = if has_to_write { inner.tracker.redeliver(ticket) } else { inner.tracker.nack(ticket) };
            (is_open && inner.term.is_some(), inner.term.as_ref().is_some_and(LeaseTerm::is_leaving))
        });
        if !counts {
            return ReturnOutcome::Stale;
        }
        if !has_to_write && (leaves || !self.context.lifecycle.is_running()) {
            return ReturnOutcome::Elsewhere;
        }
        let next = queue(returned);
        // The generation may have ended, and its queued records been dropped, just before.
        if self.write(|inner| !inner.assignment(ticket.generation()).redelivers()) {
            self.drop_waiting();
        }
        ReturnOutcome::Queued(next)
    }

    /// Drops the queued records of generations that are over: they will be neither redelivered nor dead letters. If the
    /// sink decides where the next holder begins, dead letters are written for as long as the lease is held.
    pub(super) fn drop_waiting(&self) {
        let (over, over_for_letters, is_over) = self.write(|inner| {
            let generation = inner.tracker.generation();
            let before = generation.saturating_sub(1);
            let over = if inner.assignment(generation).redelivers() { before } else { generation };
            let keeps_letters = self.context.settings.sink_decides() && inner.term.is_some();
            (over, if keeps_letters { before } else { over }, inner.term.is_none())
        });
        let unwritten = self.context.dead_letter_queue.forget(&self.id, over_for_letters);
        if unwritten > 0 && is_over {
            self.log_lost(unwritten);
        }
        self.context.events.forget(&self.id, over);
    }

    /// Says that records were given up, and that nobody has them: with `resume_from`, the next holder begins behind the
    /// position of the sink.
    pub(crate) fn log_lost(&self, records: usize) {
        if self.context.settings.sink_decides() {
            tracing::error!(
                stream = %self.context.stream, shard = %self.id, records,
                "records that were given up may be lost: the shard left before their dead letters were written, and the \
                 sink may have passed them"
            );
        }
    }

    fn dispose(&self, returned: Returned) -> RedeliveryDecision {
        let (context, now) = (&self.context, Instant::now());
        let next = context.settings.retries.next(returned.wish, returned.attempts);
        if let RedeliveryDecision::DeadLetter | RedeliveryDecision::Error = next {
            self.count(|counts| {
                counts.spent += 1;
                counts.rejected += u64::from(returned.wish == Wish::Reject);
            });
        }
        match next {
            RedeliveryDecision::Redeliver(pause) => context.events.due(Redelivery::Again(returned), now + pause),
            RedeliveryDecision::DeadLetter => context.dead_letter_queue.push(returned),
            RedeliveryDecision::Error => context.events.due(Redelivery::Spent(returned, None), now),
        }
        next
    }

    /// Postpones a redelivery while the shard is paused or its lease is in doubt.
    pub(crate) fn keep_for_later(&self, redelivery: Redelivery, now: Instant) {
        self.context.events.due(redelivery, now + Duration::from_secs(1));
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

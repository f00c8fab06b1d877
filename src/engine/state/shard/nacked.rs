//! Handles a record from its nack until it is redelivered or given up. [`decide`] chooses the disposition, and this
//! module applies it.
//!
//! **Without a dead-letter stream, an exhausted or rejected record is yielded in an error,** like the record in
//! `KinesisError::AggregatedRecord`. It stays unsettled (L12). Each such record gets a separate error that carries it,
//! and a newer error never replaces that error.

use tokio::time::Instant;

use crate::{
    config::position_sink::PositionSink,
    engine::state::{
        failures::nack::{Disposition, Nack, apply_assignment, decide},
        progress::{assignment::Assignment, settlement::SettlementNotifier, stage::ResequenceStage, tracker::RecordId},
        queues::events::{NackedRecord, Redelivery},
        shard::inner::{Shard, ShardInner},
    },
    monitoring::status::warnings::{WarningCause, log_failure},
};

/// The party that takes a nacked record out of its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recipient {
    /// The user, who gets the record as a redelivery unless its shard is paused.
    User,
    /// The stream, which gives the record up because it is too old or has no attempts left.
    StreamToGiveUp,
    /// The task that writes dead letters. With `resume_from` or an ending of the library, it also writes while the
    /// shard drains.
    DeadLetterWriter,
}

/// Whether a [`Recipient`] gets a nacked record.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Dequeued {
    /// The record is in flight again, under this lease epoch.
    Granted(u64),
    /// The shard is paused, or its lease has expired but may still be renewed.
    NotNow,
    /// The record must be dropped.
    Stale,
}

/// Why a record is yielded in an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UnresolvedCause {
    NoDeadLetter,
    RefusedAggregate,
}

impl Shard {
    pub(crate) fn nack(&self, record: NackedRecord, nack: Nack) -> Disposition {
        let decided = decide(nack, record.attempts, &self.context.settings);
        self.apply_nack(record, nack, decided)
    }

    /// Takes back an unsettled record, and queues it according to `decided`: for a retry, a dead letter or an error.
    /// Returns the disposition that was applied, which differs from `decided` if the shard is draining or lost. Also
    /// reports a given-up record to the watchdog, which detects a run of such records.
    pub(crate) fn apply_nack(&self, record: NackedRecord, nack: Nack, decided: Disposition) -> Disposition {
        let (record_id, awaits_dead_letters) = (record.record_id, self.context.drain_awaits_dead_letters());
        let (disposition, run) = self.with_lock_and_wake(|inner| {
            let disposition = apply_assignment(
                self.nack_assignment(inner, record_id),
                nack,
                decided,
                self.context.drain_accepts_dead_letters(),
            );
            if disposition.is_retry() {
                inner.tracker.reset_stage(record_id, ResequenceStage::DELIVERED, false);
            }
            // If the drain waits for dead letters, the record stays in flight. That keeps the lease until the drain
            // timeout, so that the dead letter can be written.
            if disposition != Disposition::DeadLetter || !awaits_dead_letters {
                inner.tracker.nack(record_id);
            }
            inner.counts.record_nack(nack, disposition);
            let is_given_up = matches!(disposition, Disposition::DeadLetter | Disposition::YieldInError);
            let is_rejection = is_given_up
                && inner.tracker.mark_given_up(record_id)
                && !matches!(nack, Nack::TooOld(_))
                && !record.is_mostly_written;
            let run = is_rejection
                .then(|| inner.watch.on_given_up(record_id, &record.reason, &inner.tracker, Instant::now()));
            (disposition, run.flatten())
        });
        self.enqueue(record, disposition);
        if let Some(run) = run {
            self.on_rejection_run(&run);
        }
        disposition
    }

    /// Returns the assignment that would apply to a nack of this record now.
    pub(crate) fn peek_assignment(&self, record_id: RecordId) -> Assignment {
        self.with_lock(|inner| self.nack_assignment(inner, record_id))
    }

    /// Returns the assignment that restricts what this instance may still do with a nacked record.
    fn nack_assignment(&self, inner: &ShardInner, record_id: RecordId) -> Assignment {
        match self.with_lifecycle(inner.assignment(record_id.generation())) {
            _ if !inner.tracker.is_open(record_id) => Assignment::Revoked,
            // Treat a rewound shard as draining rather than revoked: it briefly keeps its lease, and its sink may have
            // passed the record.
            assignment => assignment.min(Assignment::Draining),
        }
    }

    /// Queues a nacked record according to its disposition: for a redelivery, a dead letter or an error. A skipped
    /// record is settled instead.
    ///
    /// This is the second half of a nack. It may wake tasks, so it must run outside the shard's lock.
    pub(crate) fn enqueue(&self, record: NackedRecord, disposition: Disposition) {
        let (context, generation) = (&self.context, record.record_id.generation());
        match disposition {
            Disposition::Redeliver(delay) => {
                context.events.schedule_redelivery(Redelivery::Retry(record), Instant::now() + delay);
            }
            Disposition::DeadLetter => context.dead_letter_queue.push(record),
            Disposition::YieldInError => {
                context.events.schedule_redelivery(Redelivery::Exhausted(record), Instant::now());
            }
            Disposition::Skip => return self.settle_given_up(record.record_id, record.settlement),
            Disposition::LeaveToNextOwner { is_given_up: true } => return self.log_lost_records(1),
            Disposition::LeaveToNextOwner { is_given_up: false } | Disposition::Stale => return,
        }
        // The generation may have ended just before the record was queued, in which case the cleanup has missed it.
        if !self.with_lock(|inner| inner.assignment(generation).allows_delivery()) {
            self.drop_stale_records();
        }
    }

    /// Decides whether `recipient` may take a nacked record out of its queue, and marks the record as in flight if so.
    /// The recipient is the user for a redelivery, the stream if it gives the record up, or the dead-letter writer.
    ///
    /// The shard's bounds do not apply, because the record already counts as open.
    pub(crate) fn dequeue(&self, record_id: RecordId, recipient: Recipient, now: Instant) -> Dequeued {
        let is_paused = recipient == Recipient::User && self.is_paused() && self.context.lifecycle.is_running();
        let is_allowed_in_drain = recipient == Recipient::DeadLetterWriter && self.context.drain_awaits_dead_letters();
        self.with_lock(|inner| {
            self.check_host_suspension(inner, now);
            let is_allowed = is_allowed_in_drain || inner.assignment(record_id.generation()).allows_delivery();
            let Some(term) = inner.term.as_ref().filter(|_| is_allowed) else { return Dequeued::Stale };
            if is_paused || !term.timer.is_valid_at(now) {
                return Dequeued::NotNow;
            }
            if !inner.tracker.redeliver(record_id) {
                return Dequeued::Stale;
            }
            inner.counts.redeliveries += u64::from(recipient == Recipient::User);
            Dequeued::Granted(term.held.epoch)
        })
    }

    /// Leaves a record unsettled for the rest of its generation and logs a warning, because the stream yields the
    /// record in an error (L12). The record is not in flight, so a drain does not wait for it.
    pub(crate) fn leave_unresolved(
        &self,
        record_id: RecordId,
        settlement: Option<SettlementNotifier>,
        cause: UnresolvedCause,
    ) {
        self.with_lock_and_wake(|inner| {
            inner.tracker.mark_given_up(record_id);
            inner.tracker.nack(record_id);
        });
        let (number, is_current) = self.with_lock(|inner| {
            inner.unresolved.insert(record_id, settlement);
            (
                inner.tracker.sequence_number(record_id).cloned(),
                inner.assignment(record_id.generation()).allows_delivery(),
            )
        });
        // The generation may have ended just before the record was inserted, in which case the cleanup has missed it.
        if !is_current {
            self.drop_stale_records();
        }
        let Some(number) = number else { return };
        let context = &self.context;
        let message = if cause == UnresolvedCause::RefusedAggregate {
            "an aggregated record is refused and stays unsettled: the checkpoint stops before the record. Remove \
             `refuse_aggregates` to read its user records"
        } else if context.settings.position_sink == PositionSink::User {
            "a record stays unsettled, because it has no dead letter: it is lost if your sink has stored a later \
             position, and otherwise the next start delivers it again. Set `dead_letter` or `dead_letter_with`"
        } else {
            "a record stays unsettled, because it has no dead letter: the checkpoint stops before the record, and the \
             next start delivers it again. Set `dead_letter` or `dead_letter_with` to continue past it"
        };
        log_failure!(
            context.warnings.severity(WarningCause::for_message(message)),
            stream = %context.stream, consumer = %context.consumer, shard = %self.id, sequence_number = %number,
            "{message}"
        );
    }

    pub(crate) fn is_open(&self, record_id: RecordId) -> bool {
        self.with_lock(|inner| inner.tracker.is_open(record_id))
    }

    /// Drops the queued records of generations that no longer deliver. These records are neither redelivered nor
    /// written as dead letters.
    ///
    /// If the drain waits for dead letters, the current generation's dead letters stay queued for as long as the lease
    /// is held.
    pub(super) fn drop_stale_records(&self) {
        let (last_stale, last_stale_for_dead_letters, is_lease_over) = self.with_lock(|inner| {
            let generation = inner.tracker.generation();
            let previous = generation.saturating_sub(1);
            let last_stale = if inner.assignment(generation).allows_delivery() { previous } else { generation };
            let keeps_dead_letters = self.context.drain_awaits_dead_letters() && inner.term.is_some();
            (last_stale, if keeps_dead_letters { previous } else { last_stale }, inner.term.is_none())
        });
        let unwritten = self.context.dead_letter_queue.remove_stale(&self.id, last_stale_for_dead_letters);
        if unwritten > 0 && is_lease_over {
            self.log_lost_records(unwritten);
        }
        self.context.events.remove_stale(&self.id, last_stale);
        let stale = ..RecordId::first_in(last_stale + 1);
        // Dropping a notifier wakes keyed steps, which must not happen under the lock.
        drop(self.with_lock(|inner| inner.unresolved.extract_if(stale, |_, _| true).collect::<Vec<_>>()));
    }

    /// Logs that `records` given-up records may be lost, because their dead letters were not written.
    ///
    /// This applies only to a custom sink under `resume_from`, where the next owner resumes after the sink's position.
    /// The built-in sinks never pass a record before its dead letter is written.
    pub(crate) fn log_lost_records(&self, records: usize) {
        if self.context.settings.position_sink == PositionSink::User {
            tracing::error!(
                stream = %self.context.stream, shard = %self.id, records,
                "records that were given up may be lost: the shard left before their dead letters were written, and the \
                 sink may have passed them"
            );
        }
    }
}

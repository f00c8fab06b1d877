//! A record from its nack to its redelivery or its end. [`decide`] says what becomes of it, and this carries that out.
//!
//! **A spent or rejected record without a dead-letter stream is reported like an aggregated one.** It counts as settled
//! once the stream has yielded its error, or under Z7 once the program has handled that. Under `reliable` it stays
//! unsettled. Each spent record yields an error that carries it, and no newer error replaces it.

use tokio::time::{Duration, Instant};

use crate::{
    config::position_sink::PositionSink,
    state::{
        failures::nack::{Disposition, Nack, apply_assignment, decide},
        progress::{assignment::Assignment, settlement::SettlementNotifier, stage::ResequenceStage, tracker::RecordId},
        queues::events::{NackedRecord, Redelivery},
        shard::{
            consumer_side::DeliveryDecision,
            inner::{Shard, ShardInner},
            lease_term::LeaseTerm,
        },
    },
    status::warnings::{WarningCause, log_failure},
};

/// Who takes a nacked record out of its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recipient {
    /// The user gets the record as a redelivery, unless its shard is paused.
    User,
    /// The stream gives the record up.
    Stream,
    /// The task that writes dead letters. With `resume_from` or `handle`, it also writes while the shard drains.
    DeadLetterWriter,
}

impl Shard {
    /// Takes back a record that no delivery holds, and queues it for what becomes of it.
    pub(crate) fn nack(&self, record: NackedRecord, nack: Nack) -> Disposition {
        let decided = decide(nack, record.attempts, &self.context.settings);
        self.apply_nack(record, nack, decided)
    }

    /// Takes an unsettled record back, and queues it for what is `decided`, as far as the assignment allows.
    pub(crate) fn apply_nack(&self, record: NackedRecord, nack: Nack, decided: Disposition) -> Disposition {
        let (record_id, awaits_dead_letters) = (record.record_id, self.context.drain_awaits_dead_letters());
        let (disposition, run) = self.with_lock_and_wake(|inner| {
            let disposition = self.resolve_disposition(inner, record_id, nack, decided);
            if disposition.is_retry() {
                inner.tracker.reset_stage(record_id, ResequenceStage::DELIVERED, false);
            }
            // A held record keeps the lease until the drain time ends, so that its dead letter can be written.
            if disposition != Disposition::DeadLetter || !awaits_dead_letters {
                inner.tracker.nack(record_id);
            }
            inner.counts.record_nack(nack, disposition);
            let is_given_up = matches!(disposition, Disposition::DeadLetter | Disposition::Error);
            let is_rejection =
                is_given_up && inner.tracker.mark_given_up(record_id) && !matches!(nack, Nack::TooOld(_));
            let run = is_rejection
                .then(|| inner.watch.on_given_up(record_id, &record.reason, &inner.tracker, Instant::now()));
            (disposition, run.flatten())
        });
        let is_exhausted =
            matches!(disposition, Disposition::DeadLetter | Disposition::Error) && nack.symptom().is_some();
        let may_be_overload = is_exhausted && self.on_attempts_exhausted(record_id, &record.reason);
        self.enqueue(record, disposition);
        if let Some(run) = run {
            self.on_rejection_run(&run, may_be_overload);
        }
        disposition
    }

    /// What [`apply_nack`](Self::apply_nack) would do now.
    pub(crate) fn peek_disposition(&self, record_id: RecordId, nack: Nack, decided: Disposition) -> Disposition {
        self.with_lock(|inner| self.resolve_disposition(inner, record_id, nack, decided))
    }

    fn resolve_disposition(
        &self,
        inner: &ShardInner,
        record_id: RecordId,
        nack: Nack,
        decided: Disposition,
    ) -> Disposition {
        let assignment = match self.with_lifecycle(inner.assignment(record_id.generation())) {
            _ if !inner.tracker.is_open(record_id) => Assignment::Revoked,
            // A rewound shard keeps its lease for a moment, and its sink may have passed the record.
            assignment => assignment.min(Assignment::Draining),
        };
        apply_assignment(assignment, nack, decided, self.context.drain_awaits_dead_letters())
    }

    /// The second step of a nack. It may wake tasks, so it runs outside of the lock.
    pub(crate) fn enqueue(&self, record: NackedRecord, disposition: Disposition) {
        let (context, generation) = (&self.context, record.record_id.generation());
        match disposition {
            Disposition::Redeliver(delay) => {
                context.events.schedule_redelivery(Redelivery::Retry(record), Instant::now() + delay);
            }
            Disposition::DeadLetter => context.dead_letter_queue.push(record),
            Disposition::Error => context.events.schedule_redelivery(Redelivery::Exhausted(record), Instant::now()),
            Disposition::Skip => return self.settle_given_up(record.record_id, record.settlement),
            Disposition::NextOwner { is_given_up: true } => return self.log_lost_records(1),
            Disposition::NextOwner { is_given_up: false } | Disposition::Stale => return,
        }
        // The generation may have ended, and its queued records been dropped, just before.
        if !self.with_lock(|inner| inner.assignment(generation).allows_delivery()) {
            self.drop_stale_records();
        }
    }

    /// Takes a nacked record out of its queue. The bounds do not hold it back: it counts as an open record already.
    pub(crate) fn dequeue(&self, record_id: RecordId, recipient: Recipient, now: Instant) -> DeliveryDecision {
        let is_paused = recipient == Recipient::User && self.is_paused() && self.context.lifecycle.is_running();
        let is_allowed_in_drain = recipient == Recipient::DeadLetterWriter && self.context.drain_awaits_dead_letters();
        self.with_lock(|inner| {
            self.check_host_suspension(inner, now);
            let is_allowed = is_allowed_in_drain || inner.assignment(record_id.generation()).allows_delivery();
            let Some(term) = inner.term.as_ref().filter(|_| is_allowed) else { return DeliveryDecision::Stale };
            if is_paused || !term.is_valid_at(now) {
                return DeliveryDecision::NotNow;
            }
            if !inner.tracker.redeliver(record_id) {
                return DeliveryDecision::Stale;
            }
            inner.counts.redeliveries += u64::from(recipient == Recipient::User);
            DeliveryDecision::Granted(record_id, term.held.epoch)
        })
    }

    /// Leaves a record unsettled whose error the stream yields. Nobody holds it, so no drain waits for it.
    pub(crate) fn mark_awaiting_error(&self, record_id: RecordId) {
        self.with_lock_and_wake(|inner| {
            inner.tracker.mark_given_up(record_id);
            inner.tracker.nack(record_id);
        });
    }

    /// Leaves a record unsettled for the rest of its generation, because the stream yields it in an error (L12).
    pub(crate) fn leave_unresolved(&self, record_id: RecordId, settlement: Option<SettlementNotifier>) {
        self.mark_awaiting_error(record_id);
        let (number, is_current) = self.with_lock(|inner| {
            inner.unresolved.insert(record_id, settlement);
            (
                inner.tracker.sequence_number(record_id).cloned(),
                inner.assignment(record_id.generation()).allows_delivery(),
            )
        });
        // The generation may have ended, and its records been dropped, just before.
        if !is_current {
            self.drop_stale_records();
        }
        let Some(number) = number else { return };
        let context = &self.context;
        let message = if context.settings.position_sink == PositionSink::User {
            "a record stays unsettled, because it has no dead letter: it is lost if your sink has stored a later \
             position, and otherwise the next start delivers it again. Set `dead_letter` or `dead_letter_with`"
        } else {
            "a record stays unsettled, because it has no dead letter: the checkpoint stops before the record, and the \
             next start delivers it again. Set `dead_letter` or `dead_letter_with` to continue past it"
        };
        log_failure!(
            context.warnings.severity(WarningCause::for_consumer(message)),
            stream = %context.stream, consumer = %context.consumer, shard = %self.id, sequence_number = %number,
            "{message}"
        );
    }

    /// Whether the shard's unsettled records keep it from ending, or keep a bounded read from ending (L12). That is not
    /// so while a bounded read waits for new records before a stop time in the future.
    pub(crate) fn is_ending(&self) -> bool {
        let is_bounded = self.context.settings.stop_at.is_some();
        self.with_lock(|inner| {
            let is_exhausted = inner.term.as_ref().is_some_and(LeaseTerm::is_exhausted);
            inner.service.is_closed || is_exhausted || is_bounded && inner.tracker.has_undelivered()
        })
    }

    /// Whether a record of the current generation is unsettled.
    pub(crate) fn is_open(&self, record_id: RecordId) -> bool {
        self.with_lock(|inner| inner.tracker.is_open(record_id))
    }

    /// Whether a record that was delivered up to this time is still in the program's steps.
    pub(crate) fn has_unstaged_records(&self, until: Instant) -> bool {
        self.with_lock(|inner| inner.tracker.has_unstaged_records(until))
    }

    /// Settles a record that an error carries, and logs that no start delivers it again.
    pub(crate) fn skip_error_record(&self, record_id: RecordId, settlement: Option<SettlementNotifier>) {
        let (number, context) =
            (self.with_lock(|inner| inner.tracker.sequence_number(record_id).cloned()), &self.context);
        self.exclude_from_ack_mark(record_id);
        self.settle_given_up(record_id, settlement);
        let Some(number) = number else { return };
        let message = if context.keeps_error_records_unsettled() {
            "the sink skips a record, because the program has handled its error"
        } else {
            "a record is skipped, and only its error carries it: a restart delivers the record again only if the \
             checkpoint has not passed it. The error says what to set"
        };
        log_failure!(
            context.warnings.severity(WarningCause::for_consumer(message)),
            stream = %context.stream, consumer = %context.consumer, shard = %self.id, sequence_number = %number, "{message}"
        );
    }

    /// Postpones a redelivery while the shard is paused or its lease is in doubt.
    pub(crate) fn postpone_redelivery(&self, redelivery: Redelivery, now: Instant) {
        self.context.events.schedule_redelivery(redelivery, now + Duration::from_secs(1));
    }

    /// Drops the queued records of generations that are over: they will be neither redelivered nor dead letters. If a
    /// drain waits for dead letters, they are written for as long as the lease is held.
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
        drop(self.with_lock(|inner| inner.unresolved.remove_through(last_stale)));
    }

    /// Says that records were given up, and that nobody has them: with `resume_from`, the next holder begins behind the
    /// position of the sink. The sinks of the library pass no record before its dead letter is written.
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

//! A record from its nack to its redelivery or its end. [`decide`] says what becomes of it, and this carries that out.
//!
//! **A spent or rejected record without a dead-letter stream is reported like an aggregated one.** It counts as settled
//! once the stream has yielded its error, or under Z7 once the program has handled that. Under `reliable` it stays
//! unsettled. Each spent record yields an error that carries it, and no newer error replaces it.

use tokio::time::{Duration, Instant};

use crate::{
    config::position_sink::PositionSink,
    state::{
        failures::nack::{Disposition, Nack, decide, under},
        progress::{assignment::Assignment, settlement::Settlement, stage::Stage, tracker::Ticket},
        queues::events::{Nacked, Redelivery},
        shard::{
            consumer_side::Permit,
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
    pub(crate) fn nack(&self, record: Nacked, nack: Nack) -> Disposition {
        let decided = decide(nack, record.attempts, &self.context.settings);
        self.take_back(record, nack, decided)
    }

    /// Takes an unsettled record back, and queues it for what is `decided`, as far as the assignment allows.
    pub(crate) fn take_back(&self, record: Nacked, nack: Nack, decided: Disposition) -> Disposition {
        let (ticket, awaits_letters) = (record.ticket, self.context.awaits_letters());
        let (disposition, run) = self.write_and_wake(|inner| {
            let disposition = self.under_assignment(inner, ticket, nack, decided);
            if disposition.is_retry() {
                inner.tracker.set_back(ticket, Stage::DELIVERED, false);
            }
            // A held record keeps the lease until the drain time ends, so that its dead letter can be written.
            if disposition != Disposition::DeadLetter || !awaits_letters {
                inner.tracker.nack(ticket);
            }
            inner.counts.nacked(nack, disposition);
            let is_given_up = matches!(disposition, Disposition::DeadLetter | Disposition::Error);
            let is_rejection = is_given_up && inner.tracker.give_up(ticket) && !matches!(nack, Nack::TooOld(_));
            let run = is_rejection.then(|| inner.watch.give_up(ticket, &record.reason, &inner.tracker, Instant::now()));
            (disposition, run.flatten())
        });
        let is_exhausted =
            matches!(disposition, Disposition::DeadLetter | Disposition::Error) && nack.symptom().is_some();
        let may_be_overload = is_exhausted && self.attempts_exhausted(ticket, &record.reason);
        self.enqueue(record, disposition);
        if let Some(run) = run {
            self.act_on_run(&run, may_be_overload);
        }
        disposition
    }

    /// What [`take_back`](Self::take_back) would do now.
    pub(crate) fn disposition(&self, ticket: Ticket, nack: Nack, decided: Disposition) -> Disposition {
        self.write(|inner| self.under_assignment(inner, ticket, nack, decided))
    }

    fn under_assignment(&self, inner: &ShardInner, ticket: Ticket, nack: Nack, decided: Disposition) -> Disposition {
        let assignment = match self.with_lifecycle(inner.assignment(ticket.generation())) {
            _ if !inner.tracker.is_open(ticket) => Assignment::Revoked,
            // A rewound shard keeps its lease for a moment, and its sink may have passed the record.
            assignment => assignment.min(Assignment::Draining),
        };
        under(assignment, nack, decided, self.context.awaits_letters())
    }

    /// The second step of a nack. It may wake tasks, so it runs outside of the lock.
    pub(crate) fn enqueue(&self, record: Nacked, disposition: Disposition) {
        let (context, generation) = (&self.context, record.ticket.generation());
        match disposition {
            Disposition::Redeliver(pause) => context.events.due(Redelivery::Again(record), Instant::now() + pause),
            Disposition::DeadLetter => context.dead_letter_queue.push(record),
            Disposition::Error => context.events.due(Redelivery::Spent(record), Instant::now()),
            Disposition::Skip => return self.settle_spent(record.ticket, record.settlement),
            Disposition::NextOwner { is_given_up: true } => return self.log_lost(1),
            Disposition::NextOwner { is_given_up: false } | Disposition::Stale => return,
        }
        // The generation may have ended, and its queued records been dropped, just before.
        if !self.write(|inner| inner.assignment(generation).redelivers()) {
            self.drop_waiting();
        }
    }

    /// Takes a nacked record out of its queue. The bounds do not hold it back: it counts as an open record already.
    pub(crate) fn dequeue(&self, ticket: Ticket, by: Recipient, now: Instant) -> Permit {
        let is_paused = by == Recipient::User && self.is_paused() && self.context.lifecycle.is_running();
        let outlasts_delivery = by == Recipient::DeadLetterWriter && self.context.awaits_letters();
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

    /// Leaves a record unsettled whose error the stream yields. Nobody holds it, so no drain waits for it.
    pub(crate) fn await_error(&self, ticket: Ticket) {
        self.write_and_wake(|inner| {
            inner.tracker.give_up(ticket);
            inner.tracker.nack(ticket);
        });
    }

    /// Leaves a record unsettled for the rest of its generation, because the stream yields it in an error (L12).
    pub(crate) fn leave_unresolved(&self, ticket: Ticket, settlement: Option<Settlement>) {
        self.await_error(ticket);
        let (number, is_current) = self.write(|inner| {
            inner.unresolved.insert(ticket, settlement);
            (inner.tracker.number_of(ticket).cloned(), inner.assignment(ticket.generation()).redelivers())
        });
        // The generation may have ended, and its records been dropped, just before.
        if !is_current {
            self.drop_waiting();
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
        self.write(|inner| {
            let is_exhausted = inner.term.as_ref().is_some_and(LeaseTerm::is_exhausted);
            inner.service.is_closed || is_exhausted || is_bounded && inner.tracker.has_undelivered()
        })
    }

    /// Whether a record of the current generation is unsettled.
    pub(crate) fn is_open(&self, ticket: Ticket) -> bool {
        self.write(|inner| inner.tracker.is_open(ticket))
    }

    /// Whether a record that was delivered up to this time is still in the program's steps.
    pub(crate) fn has_in_steps(&self, until: Instant) -> bool {
        self.write(|inner| inner.tracker.has_in_steps(until))
    }

    /// Settles a record that an error carries, and logs that no start delivers it again.
    pub(crate) fn skip_carried(&self, ticket: Ticket, settlement: Option<Settlement>) {
        let (number, context) = (self.write(|inner| inner.tracker.number_of(ticket).cloned()), &self.context);
        self.leave_unlisted(ticket);
        self.settle_spent(ticket, settlement);
        let Some(number) = number else { return };
        let message = if context.awaits_errors() {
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
    pub(crate) fn keep_for_later(&self, redelivery: Redelivery, now: Instant) {
        self.context.events.due(redelivery, now + Duration::from_secs(1));
    }

    /// Drops the queued records of generations that are over: they will be neither redelivered nor dead letters. If a
    /// drain waits for dead letters, they are written for as long as the lease is held.
    pub(super) fn drop_waiting(&self) {
        let (over, over_for_letters, is_over) = self.write(|inner| {
            let generation = inner.tracker.generation();
            let before = generation.saturating_sub(1);
            let over = if inner.assignment(generation).redelivers() { before } else { generation };
            let keeps_letters = self.context.awaits_letters() && inner.term.is_some();
            (over, if keeps_letters { before } else { over }, inner.term.is_none())
        });
        let unwritten = self.context.dead_letter_queue.forget(&self.id, over_for_letters);
        if unwritten > 0 && is_over {
            self.log_lost(unwritten);
        }
        self.context.events.forget(&self.id, over);
        drop(self.write(|inner| inner.unresolved.remove_through(over)));
    }

    /// Says that records were given up, and that nobody has them: with `resume_from`, the next holder begins behind the
    /// position of the sink. The sinks of the library pass no record before its dead letter is written.
    pub(crate) fn log_lost(&self, records: usize) {
        if self.context.settings.position_sink == PositionSink::User {
            tracing::error!(
                stream = %self.context.stream, shard = %self.id, records,
                "records that were given up may be lost: the shard left before their dead letters were written, and the \
                 sink may have passed them"
            );
        }
    }
}

//! The steps of sets: joining one, settling it, and reading its shard again (A10).

use tokio::time::Instant;

use crate::{
    config::{redelivery::NackReason, settings::OnDrop},
    state::{
        progress::{
            stage::SinkId,
            tracker::{Pin, Ticket},
        },
        shard::{exit::Exit, inner::Shard, set_retries::FailedSet},
    },
    types::extended_sequence_number::ExtendedSequenceNumber,
    util::mutex::lock,
};

impl Shard {
    /// Moves a record into the set with this pin. False if its ticket is stale.
    pub(crate) fn join_set(&self, ticket: Ticket, sink: SinkId, pin: &mut Option<Pin>) -> bool {
        self.write(|inner| inner.tracker.join_set(ticket, sink, pin))
    }

    /// Takes a pin away: its set has merged with another one, or is discarded while its records are still open.
    pub(crate) fn unpin(&self, pin: Pin, records: usize) {
        self.settle(&[], |inner, _| inner.tracker.unpin(pin, records));
    }

    /// Settles the set with this pin and this last record.
    pub(crate) fn settle_set(&self, pin: Pin, last: Ticket, records: usize) {
        let has_moved = self.settle(&[], |inner, _| {
            inner.written(last);
            let has_moved = inner.tracker.unpin(pin, records) && inner.tracker.covers(pin.ticket);
            // A set that is always settled before the other parts of its records never moves the checkpoint itself.
            let generation = pin.ticket.generation();
            let has_recovered = inner.set_retries.has_failed() && inner.tracker.covers(Ticket::first_of(generation));
            // The set of another sink may end before the record at which the failures began.
            let oldest = inner.tracker.oldest().map(|(number, _)| number);
            if (has_moved || has_recovered)
                && inner.rewound != Some(generation)
                && !inner.set_retries.failed_from(oldest)
            {
                inner.moved_on();
            }
            has_moved
        });
        if has_moved {
            *lock(&self.context.pipeline.last_commit) = Some((self.serial, Instant::now()));
        }
    }

    /// Gives the lease up, so that the shard is read again from its checkpoint. Failures in a row delay the next
    /// reader. False if the generation is revoked already.
    pub(crate) fn rewind(&self, generation: u64, failure: Option<&NackReason>) -> bool {
        let (context, now, mut lasting) = (&self.context, Instant::now(), None);
        let commit = failure.and_then(|_| {
            let mut commit = lock(&context.pipeline.last_commit);
            commit.take_if(|(shard, _)| *shard == self.serial);
            commit.map(|(_, at)| at)
        });
        let is_first = self.write(|inner| {
            let epoch = inner.current(generation)?.held.epoch;
            if let Some(acks) = &mut inner.term.as_mut()?.acks {
                acks.freeze(&inner.tracker);
            }
            let is_first = inner.rewound.replace(generation) != inner.rewound;
            if let Some(reason) = failure.filter(|_| is_first) {
                let from = inner.tracker.oldest().map(|(number, _)| number.clone());
                if let Some(number) = from.clone() {
                    inner.watch.failed.set_failed(number, reason, epoch, now);
                }
                let set = FailedSet { epoch, from };
                let streak = inner.set_retries.failed(set, commit, &context.settings, now);
                lasting = streak.map(|streak| (streak.failures, now - streak.since, reason));
            }
            Some(is_first)
        });
        if is_first != Some(true) {
            return false;
        }
        // The lease is released before the program can show whether it has broken off a chunk (A17).
        if context.settings.on_drop == OnDrop::Ack {
            self.withdraw_acks();
        }
        // The generation is revoked already, so nothing is delivered between these two steps.
        self.leave(Exit::Release { generation });
        context.events.finish(false);
        if let Some((failures, lasted, reason)) = lasting {
            self.report_lasting(lasted, self.sink_error(failures, reason));
        }
        true
    }

    /// Whether the shard was rewound. Once its lease is released, only the first call says so.
    pub(crate) fn take_rewind(&self) -> bool {
        self.write(|inner| {
            let generation = inner.tracker.generation();
            inner.rewound.take_if(|rewound| *rewound != generation).or(inner.rewound).is_some()
        })
    }

    /// When a new reader may begin, if a set was nacked before.
    pub(crate) fn take_retry_at(&self) -> Option<Instant> {
        self.write(|inner| inner.set_retries.take_retry_at())
    }

    /// Notes that a record is a dead letter now.
    pub(crate) fn letter_written(&self, ticket: Ticket, record: ExtendedSequenceNumber) {
        self.write(|inner| {
            inner.counts.dead_letters += 1;
            inner.set_retries.letter_written(record, inner.tracker.has_sets());
            if let Some(term) = inner.current(ticket.generation()) {
                term.letter_written(ticket);
            }
        });
    }

    /// Whether a record became a dead letter before a set made the shard read it again.
    pub(crate) fn has_letter(&self, record: &ExtendedSequenceNumber) -> bool {
        self.write(|inner| inner.set_retries.has_letter(record))
    }
}

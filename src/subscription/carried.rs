//! Records that an error carries, because they can become no dead letter (Z7).
//!
//! Settling such a record lets the checkpoint and the position of a sink pass it. That is right only if the program
//! handles the error, and wrong if the error ends it. The error may wait in a buffer or a channel meanwhile, also as
//! text. So before `handle`, `process_chunks` or an exactly-once sink, the record is settled only after three signs,
//! one after another:
//!
//! 1. The program has dropped the error before its next poll, or has kept it for a while and polls on.
//! 2. The records that were delivered until then have come through the program's steps, as the error would have.
//! 3. A moment later, the sink still takes input, and `handle` has not begun to close.
//!
//! A reliable subscription needs no signs, because it never settles such a record (L12).

use std::sync::{Arc, Weak, atomic::Ordering};

use tokio::time::Instant;

use crate::{
    config::timing::{ERROR_TRANSIT_TIME, MAX_ERROR_QUEUE_TIME, RETAINED_ERROR_WAIT},
    state::{
        progress::{intake::SinkIntakeWatch, settlement::SettlementNotifier, tracker::RecordId},
        shard::{Shard, Shards},
    },
};

/// The sign that an error is waiting for.
enum Awaits {
    /// The program's decision. Only the error holds this text.
    Program(Weak<str>),
    /// The records that were delivered up to this time.
    Steps(Instant),
    /// The sink, which had this count of its intake when the steps were passed.
    Sink { since: Instant, count: Option<u64> },
}

struct Carried {
    shard: Arc<Shard>,
    ticket: RecordId,
    settlement: Option<SettlementNotifier>,
    awaits: Awaits,
    yielded_at: Instant,
}

/// What earlier errors have shown of the program, so that it pays each long wait once.
#[derive(Default)]
struct Habits {
    keeps_errors: bool,
    /// A step holds records until the carried one is settled, as `buffer_by_key` does, or until more arrive.
    holds_records: bool,
}

impl Carried {
    /// Takes the signs that have come. Returns whether the error counts as handled.
    fn advance(&mut self, habits: &mut Habits, shards: &Shards, now: Instant) -> bool {
        // During a close, `handle` and `process_chunks` poll on and drop further errors.
        let context = &self.shard.context;
        if context.pipeline.protects_given_up_records() && !context.lifecycle.is_running() {
            return false;
        }
        if matches!(self.awaits, Awaits::Program(_)) {
            habits.keeps_errors |= now >= self.yielded_at + RETAINED_ERROR_WAIT;
            if habits.keeps_errors {
                self.awaits = Awaits::Steps(now);
            }
        }
        let sink = context.intake();
        if let Awaits::Steps(until) = self.awaits {
            habits.holds_records |= now >= self.yielded_at + MAX_ERROR_QUEUE_TIME;
            if habits.holds_records || !shards.all().iter().any(|shard| shard.has_unstaged_records(until)) {
                self.awaits = Awaits::Sink { since: now, count: sink.as_ref().and_then(SinkIntakeWatch::poll_count) };
            }
        }
        let Awaits::Sink { since, count } = self.awaits else { return false };
        now >= since + ERROR_TRANSIT_TIME && sink.is_none_or(|sink| sink.is_taking_input(count))
    }
}

/// See the module.
#[derive(Default)]
pub(super) struct CarriedRecords {
    open: Vec<Carried>,
    habits: Habits,
    /// When the signs are checked next. None without records.
    due_at: Option<Instant>,
}

impl CarriedRecords {
    /// Takes a record whose error the stream yields now. Nothing but that error may hold `text`. Returns whether
    /// the record is settled at once.
    pub(super) fn carry(
        &mut self,
        shard: Arc<Shard>,
        record_id: RecordId,
        settlement: Option<SettlementNotifier>,
        text: &Arc<str>,
    ) -> bool {
        if shard.context.settings.is_reliable {
            shard.leave_unresolved(record_id, settlement);
            return false;
        }
        if !shard.context.keeps_error_records_unsettled() {
            shard.context.pipeline.has_skipped_a_record.store(true, Ordering::Relaxed);
            shard.skip_error_record(record_id, settlement);
            return true;
        }
        shard.mark_awaiting_error(record_id);
        let (awaits, yielded_at) = (Awaits::Program(Arc::downgrade(text)), Instant::now());
        self.open.push(Carried { shard, ticket: record_id, settlement, awaits, yielded_at });
        self.due_at.get_or_insert(yielded_at);
        false
    }

    /// Call it at the poll that follows an error.
    pub(super) fn note_drop(&mut self) {
        if let Some(last) = self.open.last_mut()
            && matches!(&last.awaits, Awaits::Program(text) if text.strong_count() == 0)
        {
            last.awaits = Awaits::Steps(last.yielded_at);
        }
    }

    /// Settles the records whose errors were handled. Call it when the stream is polled.
    pub(super) fn settle_handled(&mut self, shards: &Shards, now: Instant) {
        if self.due_at.is_none_or(|at| now < at) {
            return;
        }
        for handled in self.open.extract_if(.., |open| open.advance(&mut self.habits, shards, now)) {
            handled.shard.skip_error_record(handled.ticket, handled.settlement);
        }
        self.due_at = (!self.open.is_empty()).then(|| now + ERROR_TRANSIT_TIME);
    }

    pub(super) fn due_at(&self) -> Option<Instant> {
        self.due_at
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }
}

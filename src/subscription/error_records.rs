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
enum ErrorHandlingPhase {
    /// The program's decision. Only the error holds this text.
    AwaitingProgram(Weak<str>),
    /// The records that were delivered up to this time.
    InSteps(Instant),
    /// The sink, which had this count of its intake when the steps were passed.
    AtSink { since: Instant, count: Option<u64> },
}

struct ErrorRecord {
    shard: Arc<Shard>,
    record_id: RecordId,
    settlement: Option<SettlementNotifier>,
    phase: ErrorHandlingPhase,
    yielded_at: Instant,
}

/// What earlier errors have shown of the program, so that it pays each long wait once.
#[derive(Default)]
struct ObservedErrorHandling {
    keeps_errors: bool,
    /// A step holds records until the carried one is settled, as `buffer_by_key` does, or until more arrive.
    holds_records: bool,
}

impl ErrorRecord {
    /// Takes the signs that have come. Returns whether the error counts as handled.
    fn advance(&mut self, observed: &mut ObservedErrorHandling, shards: &Shards, now: Instant) -> bool {
        // During a close, `handle` and `process_chunks` poll on and drop further errors.
        let context = &self.shard.context;
        if context.pipeline.protects_given_up_records() && !context.lifecycle.is_running() {
            return false;
        }
        if matches!(self.phase, ErrorHandlingPhase::AwaitingProgram(_)) {
            observed.keeps_errors |= now >= self.yielded_at + RETAINED_ERROR_WAIT;
            if observed.keeps_errors {
                self.phase = ErrorHandlingPhase::InSteps(now);
            }
        }
        let sink = context.intake();
        if let ErrorHandlingPhase::InSteps(until) = self.phase {
            observed.holds_records |= now >= self.yielded_at + MAX_ERROR_QUEUE_TIME;
            if observed.holds_records || !shards.all().iter().any(|shard| shard.has_unstaged_records(until)) {
                self.phase = ErrorHandlingPhase::AtSink {
                    since: now,
                    count: sink.as_ref().and_then(SinkIntakeWatch::poll_count),
                };
            }
        }
        let ErrorHandlingPhase::AtSink { since, count } = self.phase else { return false };
        now >= since + ERROR_TRANSIT_TIME && sink.is_none_or(|sink| sink.is_taking_input(count))
    }
}

/// See the module.
#[derive(Default)]
pub(super) struct ErrorRecords {
    pending: Vec<ErrorRecord>,
    observed: ObservedErrorHandling,
    /// When the signs are checked next. None without records.
    due_at: Option<Instant>,
}

impl ErrorRecords {
    /// Takes a record whose error the stream yields now. Nothing but that error may hold `text`. Returns whether
    /// the record is settled at once.
    pub(super) fn track(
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
        let (phase, yielded_at) = (ErrorHandlingPhase::AwaitingProgram(Arc::downgrade(text)), Instant::now());
        self.pending.push(ErrorRecord { shard, record_id, settlement, phase, yielded_at });
        self.due_at.get_or_insert(yielded_at);
        false
    }

    /// Call it at the poll that follows an error.
    pub(super) fn check_error_dropped(&mut self) {
        if let Some(last) = self.pending.last_mut()
            && matches!(&last.phase, ErrorHandlingPhase::AwaitingProgram(text) if text.strong_count() == 0)
        {
            last.phase = ErrorHandlingPhase::InSteps(last.yielded_at);
        }
    }

    /// Settles the records whose errors were handled. Call it when the stream is polled.
    pub(super) fn settle_handled(&mut self, shards: &Shards, now: Instant) {
        if self.due_at.is_none_or(|at| now < at) {
            return;
        }
        for handled in self.pending.extract_if(.., |record| record.advance(&mut self.observed, shards, now)) {
            handled.shard.skip_error_record(handled.record_id, handled.settlement);
        }
        self.due_at = (!self.pending.is_empty()).then(|| now + ERROR_TRANSIT_TIME);
    }

    pub(super) fn due_at(&self) -> Option<Instant> {
        self.due_at
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }
}

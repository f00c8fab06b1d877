//! Tracks records that are yielded inside an error because they cannot become dead letters (Z7).
//!
//! Settling such a record lets the checkpoint and the sink's position pass it. That is correct if the program handles
//! the error, but not if the error terminates the program. The error may also be queued in a buffer or a channel for a
//! while, possibly converted to text. So if the pipeline ends in `handle`, `process_chunks` or an exactly-once sink,
//! the record is settled only after three conditions are met, in this order:
//!
//! 1. The program dropped the error before its next poll, or has kept the error for `RETAINED_ERROR_WAIT` and still
//!    polls.
//! 2. The records delivered up to then have passed through the program's steps, so the error would have passed too.
//! 3. After `ERROR_TRANSIT_TIME` more, the sink still accepts input, and `handle` has not started to close.
//!
//! A reliable subscription skips these checks, because it never settles such a record (L12).

use std::sync::{Arc, Weak, atomic::Ordering};

use tokio::time::Instant;

use crate::{
    config::timing::{ERROR_TRANSIT_TIME, MAX_ERROR_QUEUE_TIME, RETAINED_ERROR_WAIT},
    state::{
        progress::{intake::SinkIntakeWatch, settlement::SettlementNotifier, tracker::RecordId},
        shard::{Shard, Shards},
    },
};

/// The condition that must be met next before an error counts as handled.
enum ErrorHandlingPhase {
    /// Waiting for the program to drop the error, or to keep it for `RETAINED_ERROR_WAIT`. Only the error holds a
    /// strong reference to this string, so the strong count shows whether it was dropped.
    AwaitingProgram(Weak<str>),
    /// Waiting for the records delivered up to this time to pass through the program's steps.
    InSteps(Instant),
    /// Waiting for evidence that the sink still accepts input. `count` is the sink's poll count at `since`, when the
    /// records had passed the steps.
    AtSink { since: Instant, count: Option<u64> },
}

/// A record that was yielded inside an error, and stays unsettled until the error counts as handled.
struct ErrorRecord {
    shard: Arc<Shard>,
    record_id: RecordId,
    settlement: Option<SettlementNotifier>,
    phase: ErrorHandlingPhase,
    yielded_at: Instant,
}

/// How the program treated earlier errors. Once a long wait has timed out, later errors skip that wait.
#[derive(Default)]
struct ObservedErrorHandling {
    /// The program holds on to errors instead of dropping them. Set once `RETAINED_ERROR_WAIT` has run out.
    keeps_errors: bool,
    /// A step holds other records until the error's record is settled, as `buffer_by_key` does, or until more records
    /// arrive. Set once `MAX_ERROR_QUEUE_TIME` has run out.
    holds_records: bool,
}

impl ErrorRecord {
    /// Checks whether the program has handled the error in which this record was yielded. Moves through every phase
    /// whose condition is met, and records timed-out waits in `observed`. Returns whether the error counts as handled,
    /// so that its record can be settled.
    ///
    /// The phases wait, in order, for the program to drop or keep the error, for the records delivered up to then to
    /// pass its steps, and for evidence that the sink still accepts input. An error that ends the program must not
    /// settle its record.
    fn advance(&mut self, observed: &mut ObservedErrorHandling, shards: &Shards, now: Instant) -> bool {
        // During a close, `handle` and `process_chunks` keep polling and discard further errors, so a dropped error is
        // no evidence that it was handled.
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

/// The records that a subscription has yielded inside errors, and will settle once the program has handled those
/// errors.
#[derive(Default)]
pub(super) struct ErrorRecords {
    pending: Vec<ErrorRecord>,
    observed: ObservedErrorHandling,
    /// When to check the pending records next. `None` if there are none.
    due_at: Option<Instant>,
}

impl ErrorRecords {
    /// Registers a record that the stream is about to yield inside an error. Returns `true` if the record was settled
    /// immediately, and `false` if it stays unsettled: permanently in a reliable subscription, and otherwise until the
    /// error is handled.
    ///
    /// `text` is used to detect when the error is dropped, so the error must hold the only strong reference to it.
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
            shard.context.pipeline.has_skipped_record.store(true, Ordering::Relaxed);
            shard.skip_error_record(record_id, settlement);
            return true;
        }
        shard.mark_awaiting_error(record_id);
        let (phase, yielded_at) = (ErrorHandlingPhase::AwaitingProgram(Arc::downgrade(text)), Instant::now());
        self.pending.push(ErrorRecord { shard, record_id, settlement, phase, yielded_at });
        self.due_at.get_or_insert(yielded_at);
        false
    }

    /// Advances the latest error that carries a record to its next phase if the program has dropped it, which is the
    /// first sign that the program handles the error and continues. Call this on the poll that follows an error.
    pub(super) fn check_error_dropped(&mut self) {
        if let Some(last) = self.pending.last_mut()
            && matches!(&last.phase, ErrorHandlingPhase::AwaitingProgram(text) if text.strong_count() == 0)
        {
            last.phase = ErrorHandlingPhase::InSteps(last.yielded_at);
        }
    }

    /// Settles the records that were yielded inside errors, once the program has handled those errors. Does nothing
    /// unless a check is due. Call this when the stream is polled.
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

//! One handler call for a sub-batch, from its start until the library has the sub-batch back.

use std::{mem, sync::Arc, thread, time::Duration};

use tokio::time::Instant;

use super::{
    batch_failures::{BatchAction, HandlerResponse, SubBatchInfo, decide_batch_action},
    search::{SearchEvent, SearchHistory},
};
use crate::{
    adapters::{batches::batch::Batch, calls::handler_error::FailureClass},
    config::timing::{BATCH_CLONE_TIMEOUT, CLONE_RECHECK_INTERVAL, LATE_CLONE_RECHECK_INTERVAL},
    delivery::{
        Delivery,
        step::{Assignment, Buffered, Nack, ResequenceStage, StepEvent, StepId},
    },
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallResultKind {
    /// The result is the same for all items.
    WholeCall,
    /// The handler listed the individual items that failed.
    PerItem,
    /// At least one item was rejected.
    Rejection,
    TimedOut,
}

/// Who has the sub-batch of a call that has ended.
pub(super) enum Reclaimed<T> {
    Owned(BatchAction, Batch<T>),
    /// Another task still holds a clone. Try again after this time.
    Shared(Duration),
    /// The records are settled when the handler drops its clone.
    LeftToHandler,
}

/// The call that is running, or else the last one.
pub(super) struct CurrentCall<T> {
    /// The sub-batch of the current call, which is shared with the handler.
    in_flight: Arc<Batch<T>>,
    pub(super) last_result: CallResultKind,
    /// Whether at least one item of the last call succeeded.
    pub(super) has_succeeded: bool,
    /// Whether the last call would have been halved if it had had more items.
    pub(super) has_failed_alone: bool,
    /// Whether the last call was for items that had failed alone before.
    is_lone_retry: bool,
    /// How often the call for the first record has been repeated since it failed alone, and how often it may be.
    repeats: u32,
    pub(super) max_repeats: u32,
    /// The action that is still to be applied to `in_flight`, and until when to wait for other clones of it to be
    /// dropped.
    pending_action: Option<(BatchAction, Instant)>,
}

impl<T> CurrentCall<T> {
    pub(super) fn new() -> Self {
        Self {
            in_flight: Arc::default(),
            last_result: CallResultKind::WholeCall,
            has_succeeded: false,
            has_failed_alone: false,
            is_lone_retry: false,
            repeats: 0,
            max_repeats: 0,
            pending_action: None,
        }
    }

    pub(super) fn sub_batch(&self) -> &Batch<T> {
        &self.in_flight
    }

    /// Returns whether the call has ended, and its sub-batch has yet to be [reclaimed](Self::reclaim).
    pub(super) fn is_unsettled(&self) -> bool {
        self.pending_action.is_some()
    }

    /// Returns the handler's share of `sub_batch`.
    pub(super) fn start(&mut self, sub_batch: Batch<T>) -> Arc<Batch<T>> {
        self.is_lone_retry = sub_batch.deliveries.first().is_some_and(Delivery::has_failed_alone);
        self.in_flight = Arc::new(sub_batch);
        Arc::clone(&self.in_flight)
    }

    /// Decides how to act on the handler's result.
    pub(super) fn finish(&mut self, result: HandlerResponse, halves_if_unavailable: bool) {
        let deliveries = &self.in_flight.deliveries;
        let info = SubBatchInfo {
            len: deliveries.len(),
            can_halve: deliveries.len() > 1
                && !(sink_stores_position(&self.in_flight) && is_one_record(&self.in_flight)),
            halves_if_unavailable: matches!(result, HandlerResponse::Failed(..))
                && (halves_if_unavailable || deliveries.iter().any(Delivery::is_redelivery)),
            has_last_attempt: deliveries.iter().any(Delivery::is_last_attempt),
        };
        let is_per_item = result.has_per_item_failures();
        self.has_failed_alone =
            matches!(result, HandlerResponse::Failed(FailureClass::Nack(nack), _) if nack != Nack::Unavailable);
        let may_repeat = !info.can_halve && self.repeats < self.max_repeats;
        let action = match result {
            HandlerResponse::Failed(FailureClass::Nack(Nack::Retry(None)), _) if may_repeat => {
                self.repeats += 1;
                BatchAction::RetryNow
            }
            result => decide_batch_action(info, result),
        };
        self.last_result = if action.has_rejected() {
            CallResultKind::Rejection
        } else if is_per_item {
            CallResultKind::PerItem
        } else {
            CallResultKind::WholeCall
        };
        self.has_succeeded = action.has_succeeded();
        self.pending_action = Some((action, Instant::now() + BATCH_CLONE_TIMEOUT));
    }

    /// Takes the sub-batch back from the handler. Returns `None` if no call has ended. If the handler keeps its clone
    /// beyond `BATCH_CLONE_TIMEOUT`, the records are left to be settled when that clone is dropped.
    ///
    /// In three cases this waits for the clone without a time limit, unless the records are superseded:
    ///
    /// - The call failed under `in_order`, so later records must not start.
    /// - The sink refused items, and dropping them would use an attempt.
    /// - The call timed out. A blocking write outlives its call, and letting it drop the rows would use an attempt of
    ///   every row.
    pub(super) fn reclaim(&mut self, step: StepId, is_ordered: bool) -> Option<Reclaimed<T>> {
        let (action, until) = self.pending_action.take()?;
        let shared = match Arc::try_unwrap(mem::take(&mut self.in_flight)) {
            Ok(sub_batch) => return Some(Reclaimed::Owned(action, sub_batch)),
            Err(shared) => shared,
        };
        let is_within_grace = Instant::now() < until;
        let has_timed_out = self.last_result == CallResultKind::TimedOut;
        let is_needed = is_ordered && action.has_failed() || action.is_overloaded() || has_timed_out;
        let is_valid = |item: &Delivery<T>| item.handle().assignment() != Assignment::Revoked;
        let blocks = is_needed && shared.deliveries.iter().any(is_valid);
        if is_within_grace || blocks {
            (self.in_flight, self.pending_action) = (shared, Some((action, until)));
            let recheck_after = if is_within_grace { CLONE_RECHECK_INTERVAL } else { LATE_CLONE_RECHECK_INTERVAL };
            return Some(Reclaimed::Shared(recheck_after));
        }
        if let Some(last) = shared.deliveries.last() {
            if action.has_succeeded() {
                report_success(step, &shared.deliveries);
            }
            if sink_stores_position(&shared) {
                last.handle().report(StepEvent::KeptBySink);
            }
        }
        Some(Reclaimed::LeftToHandler)
    }

    /// Tells `history` how the retry or the repeats of a lone record have ended.
    pub(super) fn record(&mut self, event: SearchEvent, history: &mut SearchHistory) {
        if self.is_lone_retry {
            history.on_retry(event);
        }
        match (mem::take(&mut self.repeats), event) {
            (1.., SearchEvent::Written(_)) => history.on_passing_fault(),
            (1.., SearchEvent::Failed { .. }) => history.on_repeats_failed(),
            _ => {}
        }
    }

    /// Nacks the records of a call that has not returned, without using an attempt.
    pub(super) fn cancel(&mut self) {
        if let Ok(sub_batch) = Arc::try_unwrap(mem::take(&mut self.in_flight))
            && !thread::panicking()
        {
            drop(Buffered::new(sub_batch));
        }
    }
}

/// Reports a successful call of `step` to each subscription that has `written` deliveries. The other subscriptions of
/// the call get no report, because their records may go to a different sink.
pub(super) fn report_success<T>(step: StepId, written: &[Delivery<T>]) {
    let runs = written.chunk_by(|one, next| one.handle().shares_subscription(next.handle()));
    runs.filter_map(<[_]>::last).for_each(|delivery| delivery.handle().on_call_success(step));
}

fn is_one_record<T>(sub_batch: &Batch<T>) -> bool {
    sub_batch.deliveries.windows(2).all(|pair| pair[0].handle().key() == pair[1].handle().key())
}

pub(super) fn sink_stores_position<T>(sub_batch: &Batch<T>) -> bool {
    sub_batch.deliveries.first().is_some_and(|first| first.stage() == ResequenceStage::SINK)
}

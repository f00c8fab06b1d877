//! Passes a batch to the handler in one or more sub-batches, and settles each sub-batch after its call.
//!
//! **[`Search`] and [`BatchOverload`] choose how many of the waiting items each call gets.**
//!
//! **In an ordered batch, a failed record stays here for its next attempt,** because a redelivery would let later
//! records overtake it. The record is returned to the subscription only once this instance can no longer retry it, and
//! then blocks all later records.
//!
//! **Items that an overloaded sink refuses return to the front of the batch** (B13), and [`BatchOverload`] paces their
//! retries.
//!
//! **A sink that stores positions receives a sub-batch only once all earlier records are settled** (Z4), and its
//! sub-batches consist of whole records.
//!
//! **A chunk has records from several shards,** so the state of its first record's shard does not apply to the other
//! records. The caller [removes](SubBatches::filter_queued) the records that must not be passed to the handler.

use std::{mem, panic::resume_unwind, sync::Arc, time::Duration};

use tokio::time::Instant;

use super::{
    batch_failures::{BatchAction, BatchItemOutcome, HandlerResponse},
    batch_overload::{BatchOverload, SinkAcceptance, SinkCapacity},
    current_call::{CallResultKind, CurrentCall, Reclaimed, report_success, sink_stores_position},
    item_queue::ItemQueue,
    search::{Search, SearchEvent, SearchHistory},
    trials::{TrialOutcome, TrialScheduler, TrialStrategy},
};
use crate::{
    adapters::{
        batches::batch::Batch,
        calls::{handler_error::FailureClass, timeout_failure},
    },
    config::{
        redelivery::NackReason,
        timing::{ASSIGNMENT_RECHECK_INTERVAL, CHECK_ANSWER_POLL_INTERVAL, SINK_CHECK_INTERVAL},
    },
    delivery::{
        Delivery,
        step::{
            Assignment, Buffered, FlowControlHold, Nack, OverloadDelay, PanicPayload, RecordKey, ResequenceStage,
            RetryLocation, SinkId, StepEvent, StepId, WaitingAdapter, ack_all, blocking_record, next_recheck,
            panic_reason, report_batch_halving, report_batch_nack,
        },
    },
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WriteLimits {
    pub(crate) max_shards: usize,
    /// The maximum number of items in a call. The parts of a single record may exceed it.
    pub(crate) max_items: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BatchKind {
    /// A batch from `process`, whose records belong to one generation of one shard.
    SingleShard,
    /// A chunk from `process_chunks`, whose records can belong to any shards and subscriptions.
    Chunk,
}

/// The unsettled remainder of a batch, from which each handler call takes a sub-batch. Dropping this value nacks its
/// records.
pub(super) struct SubBatches<T> {
    /// The serial number of the shard of the batch's first record.
    pub(super) first_shard: usize,
    kind: BatchKind,
    step: StepId,
    call: CurrentCall<T>,
    /// The result of the last call, until it has been recorded in `search`.
    search_event: Option<SearchEvent>,
    search: Search,
    /// The records that failed, and the backoff before their next attempt. The backoff becomes `None` once it has
    /// started.
    retry: Option<(Batch<T>, Option<Duration>)>,
    /// When the most recent retry backoff ends.
    retry_at: Option<Instant>,
    /// The waiting items. Remove items that may be under search only with [`filter_queued`](Self::filter_queued).
    pub(super) queued: ItemQueue<T>,
    /// The number of failed items that have returned to the front of `queued`. No other item joins their call.
    retried_items: Option<usize>,
    /// The number of items at the front of `queued` that the sink refused in the last call.
    refused_items: usize,
    /// How much of the last call the sink accepted, until that has been recorded in `overload`.
    acceptance: Option<SinkAcceptance>,
    overload: BatchOverload,
    /// Identifies the step as an ordered sink. Set if the batch has to keep its order.
    ordered_sink: Option<SinkId>,
    is_halved: bool,
    /// Whether a part of a failed call has been written. That accounts for one bad record.
    has_written_half: bool,
    /// Schedules the trials of a built-in sink. `None` for a user's handler, which cannot roll a call back.
    trials: Option<TrialScheduler>,
    /// Since when the next sub-batch has been waiting for earlier records that are held elsewhere.
    awaiting_earlier_since: Option<Instant>,
    _work_hold: Option<FlowControlHold>,
}

pub(super) enum SubBatchStep<T> {
    /// Call the handler with this sub-batch.
    Call(Arc<Batch<T>>),
    Delay(Duration),
    /// Wait until this time and check again, because earlier records are held elsewhere.
    AwaitEarlier(Instant),
    /// All sub-batches are settled, or settling them would have no effect.
    Done,
    /// This record was nacked, and no later record of its shard may start.
    BlockShard(RecordKey),
}

impl<T> SubBatches<T> {
    pub(super) fn new(batch: Batch<T>, step: StepId, ordered_sink: Option<SinkId>, supports_trials: bool) -> Self {
        let work = batch.deliveries.first().map(|first| FlowControlHold::for_work(first.handle()));
        Self {
            first_shard: batch.deliveries.first().map_or(0, |first| first.handle().key().shard),
            kind: BatchKind::SingleShard,
            step,
            call: CurrentCall::new(),
            search_event: None,
            search: Search::default(),
            retry: None,
            retry_at: None,
            queued: batch.deliveries.into(),
            retried_items: None,
            refused_items: 0,
            acceptance: None,
            overload: BatchOverload::new(),
            ordered_sink,
            is_halved: false,
            has_written_half: false,
            trials: supports_trials.then(TrialScheduler::default),
            awaiting_earlier_since: None,
            _work_hold: work,
        }
    }

    pub(super) fn from_chunk(rows: ItemQueue<T>, step: StepId, ordered_sink: Option<SinkId>) -> Self {
        let mut sub_batches = Self::new(Batch::default(), step, ordered_sink, false);
        (sub_batches.kind, sub_batches.queued) = (BatchKind::Chunk, rows);
        sub_batches
    }

    pub(super) fn is_ordered(&self) -> bool {
        self.ordered_sink.is_some()
    }

    pub(super) fn search(&self) -> &Search {
        &self.search
    }

    /// Returns for how long the sink has refused every call, or `None` if it has not refused the last one.
    pub(super) fn refused_for(&self, now: Instant) -> Option<Duration> {
        self.overload.refused_for(now)
    }

    pub(super) fn failed_items(&self) -> &[Delivery<T>] {
        self.retry.as_ref().map_or(&[], |(failed, _)| &failed.deliveries)
    }

    pub(super) fn filter_queued(&mut self, filter: impl FnOnce(&mut Vec<Delivery<T>>)) {
        if self.queued.filter(filter) {
            self.search.reset();
        }
    }

    pub(super) fn filter_failed(&mut self, filter: impl FnOnce(&mut Vec<Delivery<T>>)) {
        if let Some((failed, _)) = &mut self.retry {
            filter(&mut failed.deliveries);
        }
        self.retry.take_if(|(failed, _)| failed.is_empty());
    }

    /// Returns whether the call has ended, but cannot be settled because another task still holds its sub-batch.
    pub(super) fn is_held_by_handler(&self) -> bool {
        self.call.is_unsettled()
    }

    /// Returns whether at least one item of the last call succeeded.
    pub(super) fn has_succeeded(&self) -> bool {
        self.call.has_succeeded
    }

    pub(super) fn has_rejected(&self) -> bool {
        self.call.last_result == CallResultKind::Rejection
    }

    /// Returns the size of the last call, if it has failed and is being halved.
    pub(super) fn halved_call(&self) -> Option<usize> {
        if let Some(SearchEvent::Halved { sent, .. }) = self.search_event { Some(sent) } else { None }
    }

    /// Returns whether failed records wait here for their next attempt.
    pub(super) fn awaits_retry(&self) -> bool {
        self.retry.is_some() && !self.call.is_unsettled()
    }

    pub(super) fn is_done(&self) -> bool {
        self.queued.is_empty() && self.retry.is_none() && !self.call.is_unsettled()
    }

    /// Returns whether a sub-batch that starts with `first` may be passed to the handler, which normally requires that
    /// its shard is not leaving.
    ///
    /// A chunk is written even while its shards drain, because upstream steps may have reordered its records, so that
    /// later records may already be written.
    fn may_call(&self, first: &Delivery<T>) -> bool {
        self.kind == BatchKind::Chunk || first.handle().assignment().allows_new_work()
    }

    /// Decides the batch's next step. Trials come first, then the retry of failed records, and then the queued items.
    /// A call has at most `max_items` items.
    ///
    /// Call this only after [`record_result`](Self::record_result) has returned `None` for the previous call.
    pub(super) fn next_step(
        &mut self,
        max_items: usize,
        capacity: &mut SinkCapacity,
        history: &SearchHistory,
    ) -> SubBatchStep<T> {
        if self.is_next_suspended() {
            return SubBatchStep::Delay(ASSIGNMENT_RECHECK_INTERVAL);
        }
        if let Some(trial) = self.trials.as_mut().and_then(|trials| trials.take_next(&mut self.queued)) {
            return self.start_call(trial, capacity);
        }
        if let Some((failed, _)) = self.retry.take_if(|(failed, _)| !failed.assignment().allows_delivery()) {
            return self.nack_and_block(failed);
        }
        if let Some(delay) = self.advance_retry() {
            return SubBatchStep::Delay(delay);
        }
        let Some(first) = self.queued.first().filter(|first| self.may_call(first)) else {
            self.queued = ItemQueue::default();
            return SubBatchStep::Done;
        };
        // A repeat uses no attempt, so it would exceed a limit on them. A built-in sink tells a row's error from a
        // passing fault itself.
        let may_repeat = self.trials.is_none() && !first.handle().settings().retries.has_attempt_limit();
        let max_repeats = if may_repeat { history.repeats() } else { 0 };
        let size = self.retried_items.unwrap_or_else(|| self.search.max_items(history));
        let mut len =
            self.queued.call_len(size.min(max_items).min(self.overload.max_items(capacity)), history.max_retries());
        if first.stage() == ResequenceStage::SINK {
            len = self.queued.whole_records_len(len);
        }
        let sub_batch = self.queued.take_front(len);
        if let Some(until) = self.wait_for_earlier(&sub_batch) {
            self.queued.push_front(sub_batch.deliveries);
            return SubBatchStep::AwaitEarlier(until);
        }
        (self.retried_items, self.call.max_repeats) = (None, max_repeats);
        self.start_call(sub_batch, capacity)
    }

    /// Starts the backoff of the failed records, and returns its length. Once that has elapsed, the next call of this
    /// method starts their next attempt, and puts them at the front of the queue.
    pub(super) fn advance_retry(&mut self) -> Option<Duration> {
        let (mut failed, delay) = self.retry.take()?;
        let awaits_check =
            || failed.deliveries.iter().any(Delivery::awaits_check).then_some(CHECK_ANSWER_POLL_INTERVAL);
        if let Some(delay) = delay.or_else(awaits_check).or_else(|| self.spare_after_trials(&mut failed)) {
            (self.retry, self.retry_at) = (Some((failed, None)), Some(Instant::now() + delay));
            return Some(delay);
        }
        let mut failed: Batch<T> = failed.into_iter().filter_map(Delivery::give_up_if_exhausted).collect();
        // Such a sink takes only whole records, and one with a nacked part is redelivered or set aside anyway.
        if sink_stores_position(&failed) {
            let discarded: Vec<_> = failed.deliveries.extract_if(.., |part| part.has_failed_sibling()).collect();
            drop(Buffered::new(discarded));
        }
        let now = Instant::now();
        let retried: Vec<_> = failed.into_iter().filter_map(|delivery| delivery.redeliver_in_place(now)).collect();
        self.retried_items = Some(retried.len()).filter(|len| *len > 0);
        self.queued.push_front(retried);
        None
    }

    /// Takes back the last attempt of a record if no check judges it, and no transaction of the sink has succeeded
    /// since that attempt, or for a part of the record's batch (Z6). Returns the backoff in that case.
    fn spare_after_trials(&mut self, failed: &mut Batch<T>) -> Option<Duration> {
        let first = failed.deliveries.first().filter(|first| is_left_to_trials(first))?;
        let shard = first.handle();
        if mem::take(&mut self.has_written_half) || !shard.is_failing(self.step) {
            return None;
        }
        // No later record will come that could end the wait of a job.
        if shard.settings().stop_at.is_some() {
            shard.on_sink_denied("no later record succeeds. If the records are bad, reject them, or add `sink_check`");
        }
        let backoff = shard.settings().retries.backoff(first.attempt());
        failed.deliveries.iter_mut().for_each(Delivery::refund_attempt);
        Some(backoff)
    }

    fn start_call(&mut self, sub_batch: Batch<T>, capacity: &mut SinkCapacity) -> SubBatchStep<T> {
        self.overload.on_call_start(capacity, Instant::now());
        SubBatchStep::Call(self.call.start(sub_batch))
    }

    /// Puts the record of a finished trial back into the queue. If the trial succeeded, this reports that the sink
    /// works, and cancels the backoff so that the failed record is retried immediately.
    fn end_trial(&mut self, trial: Batch<T>, outcome: TrialOutcome) {
        let retry = self.retry.as_mut().filter(|_| outcome == TrialOutcome::Succeeded);
        if let Some((_, delay)) = retry {
            trial.deliveries.first().inspect(|first| first.handle().on_call_success(self.step));
            *delay = None;
        }
        if let Some(trials) = &mut self.trials {
            trials.finish(trial, outcome, &mut self.queued);
        }
    }

    /// Returns whether this batch needs its shard's next batch in order to have records for trials. `max_items` is the
    /// maximum size of a call. If so, the scheduler frees the shard during the failed record's backoff, and appends the
    /// shard's next batch to this batch.
    pub(super) fn wants_later_records(&self, max_items: usize) -> bool {
        let waiting = self.queued.items().len();
        self.retry.is_some() && self.trials.as_ref().is_some_and(|trials| trials.wants_records(waiting, max_items))
    }

    /// Appends the shard's next batch, to provide records for trials. Returns that batch as `Err` unless failed records
    /// of the same generation are waiting here. A batch of a later generation supersedes this batch.
    pub(super) fn append(&mut self, batch: Batch<T>) -> Result<(), Batch<T>> {
        let failed = self.retry.as_ref().and_then(|(failed, _)| failed.deliveries.first());
        if !failed
            .zip(batch.deliveries.first())
            .is_some_and(|(one, other)| one.handle().shares_generation(other.handle()))
        {
            return Err(batch);
        }
        self.queued.items_mut().extend(batch);
        if let Some((_, delay @ None)) = &mut self.retry
            && self.trials.as_ref().is_some_and(TrialScheduler::keeps_retry_delay)
        {
            *delay = self.retry_at.map(|at| at - Instant::now());
        }
        Ok(())
    }

    /// Checks whether the sink position of `sub_batch` would pass unsettled records that are held elsewhere. If so,
    /// reports the wait and returns when to check again. Returns `None` if the call may start.
    fn wait_for_earlier(&mut self, sub_batch: &Batch<T>) -> Option<Instant> {
        let since = self.awaiting_earlier_since.take();
        let sink = self.ordered_sink.filter(|_| sink_stores_position(sub_batch))?;
        let (blocker, now) = (blocking_record(&sub_batch.deliveries)?, Instant::now());
        let since = *self.awaiting_earlier_since.insert(since.unwrap_or(now));
        let shard = sub_batch.deliveries.first()?.handle();
        shard.register_waiting_sink(sink);
        shard.report_wait(&blocker, WaitingAdapter::InOrderSink, now);
        Some(next_recheck(since, now))
    }

    /// Takes the record parts that failed in the last call, with the backoff before their next attempt. Always returns
    /// `None` with `in_order`, where failed records are retried within the batch.
    pub(super) fn take_failed(&mut self) -> Option<(Batch<T>, Duration)> {
        let is_in_order = self.ordered_sink.is_some();
        self.retry.take_if(|_| !is_in_order).map(|(failed, delay)| (failed, delay.unwrap_or_default()))
    }

    /// Returns whether a call has ended whose result is not [recorded](Self::record_result) yet.
    pub(super) fn has_result(&self) -> bool {
        self.acceptance.is_some()
    }

    /// Records the result of the last call, once [`settle_call`](Self::settle_call) has returned `None`. Returns the
    /// backoff during which the batch has to keep its slot, if the sink refused items.
    pub(super) fn record_result(
        &mut self,
        capacity: &mut SinkCapacity,
        history: &mut SearchHistory,
        now: Instant,
    ) -> Option<OverloadDelay> {
        let acceptance = self.acceptance.take()?;
        let delay = self.overload.on_call_result(acceptance, capacity, &mut history.limit, now);
        if let Some(event) = self.search_event.take() {
            self.has_written_half |= self.search.is_halving() && matches!(event, SearchEvent::Written(_));
            self.search.record(event, history);
            self.call.record(event, history);
        }
        delay
    }

    /// Records that another call's success has ended the overload backoff early.
    pub(super) fn on_early_retry(&mut self, now: Instant) {
        self.overload.on_early_retry(now);
    }

    /// Nacks the refused items that must not get another call, because they are too old or another part of their record
    /// has failed. Returns whether the batch has to keep waiting for its backoff.
    pub(super) fn recheck_refused(&mut self, now: Instant) -> bool {
        let Some(first) = self.queued.first() else { return false };
        let len = self.queued.items().len();
        // Looking at the whole queue after each refusal would take quadratic time.
        if (self.ordered_sink.is_none() || first.stage() == ResequenceStage::SINK)
            && self.queued.items().iter().take(self.refused_items).any(Delivery::has_failed_sibling)
        {
            self.queued
                .filter(|items| items.extract_if(.., |part| part.has_failed_sibling()).for_each(Delivery::nack_unseen));
        }
        let keeps_waiting = self.overload.recheck_refused(&mut self.queued, self.refused_items, now);
        if self.queued.items().len() < len {
            self.search.reset();
        }
        keeps_waiting
    }

    /// Returns whether the batch gets no further call because its shard is leaving this instance. Such a batch does not
    /// wait for a slot or a delay, but is advanced so that its records are nacked.
    pub(super) fn is_leaving(&self) -> bool {
        match &self.retry {
            _ if self.call.is_unsettled() => false,
            Some((failed, _)) => !failed.assignment().allows_delivery(),
            None => self.queued.first().is_some_and(|next| !next.handle().assignment().allows_new_work()),
        }
    }

    /// Returns whether the next call is smaller because of a failure, and its first record is not yet suspected of
    /// being poison. Such calls are throttled, because the sink may be down.
    pub(super) fn is_searching_for_poison(&self) -> bool {
        let is_unknown = |first: &Delivery<T>| {
            (self.is_halved || first.has_failed_alone()) && !first.is_suspect() && self.may_call(first)
        };
        self.retry.is_none() && self.queued.first().is_some_and(is_unknown)
    }

    /// Decides how to act on the handler's result, and stores that action for [`settle_call`](Self::settle_call).
    pub(super) fn on_handler_result(&mut self, result: HandlerResponse) {
        if let Some(trials) = self.trials.as_mut().filter(|_| !self.call.sub_batch().is_trial) {
            trials.request(if let HandlerResponse::Settle(_, trial) = &result { *trial } else { None });
        }
        // A new batch that is `unavailable` is halved once, because nacked records are not redelivered after a `take`.
        // With `in_order` this is unnecessary, since failed records stay here for their retry.
        let is_first = !self.is_halved && self.ordered_sink.is_none();
        self.call.finish(result, is_first);
    }

    /// Treats a panic in the handler as a failure of the whole call, or rethrows the panic if it is fatal (A15).
    pub(super) fn on_panic(&mut self, panic: PanicPayload) {
        // A built-in sink catches the panics of the user's function itself. Any other panic in it is not caused by a
        // record, so rethrow it.
        let (Some(first), None) = (self.call.sub_batch().deliveries.first(), &self.trials) else {
            resume_unwind(panic)
        };
        let reason = panic_reason(first, self.call.sub_batch().deliveries.last(), panic);
        self.on_handler_result(HandlerResponse::Failed(FailureClass::Nack(Nack::Panicked), reason));
    }

    /// Records that the current call was cancelled because it took longer than `limit`, which counts as a failure of
    /// the whole call.
    pub(super) fn on_timeout(&mut self, limit: Duration) {
        let (class, reason) = timeout_failure(limit);
        self.on_handler_result(HandlerResponse::Failed(class, reason));
        self.call.last_result = CallResultKind::TimedOut;
    }

    /// Applies the pending action to the last call's sub-batch, once no other task holds a clone of it. Returns how
    /// long to wait before calling this again if a clone still exists, and otherwise `None`.
    pub(super) fn settle_call(&mut self) -> Option<Duration> {
        let reclaimed = self.call.reclaim(self.step, self.ordered_sink.is_some())?;
        self.acceptance = Some(SinkAcceptance::Unknown);
        let (action, mut sub_batch) = match reclaimed {
            Reclaimed::Owned(action, sub_batch) => (action, sub_batch),
            Reclaimed::Shared(recheck_after) => return Some(recheck_after),
            Reclaimed::LeftToHandler => {
                self.search.reset();
                return None;
            }
        };
        match action {
            _ if sub_batch.is_trial => self.end_trial(sub_batch, action.trial_outcome()),
            BatchAction::RetryNow => {
                self.retried_items = Some(sub_batch.len());
                self.queued.push_front(sub_batch.deliveries);
            }
            BatchAction::Settle(item_outcomes) => self.settle(sub_batch, item_outcomes),
            BatchAction::Halve(reason) => {
                if let Some(record) = sub_batch.deliveries.first() {
                    record.handle().report(StepEvent::BatchHalved);
                    // Only a chunk is reported as a range. Otherwise the failure is reported for the first record.
                    let reported = if self.kind == BatchKind::Chunk { sub_batch.len() } else { 1 };
                    report_batch_halving(&sub_batch.deliveries[..reported], &reason);
                }
                // Halving then soon sets the shards without a bad record free.
                if self.kind == BatchKind::Chunk {
                    sub_batch.deliveries.sort_by_key(|row| row.handle().key().shard);
                }
                self.is_halved = true;
                self.search_event = Some(SearchEvent::Halved {
                    sent: sub_batch.len(),
                    has_timed_out: self.call.last_result == CallResultKind::TimedOut,
                });
                self.queued.push_front(sub_batch.deliveries);
            }
        }
        None
    }

    /// Returns whether the next call has to wait because its shard is paused (B4), or its lease is in doubt (E3).
    fn is_next_suspended(&self) -> bool {
        let next = match &self.retry {
            Some((_, Some(_))) => None,
            // Failed records that this instance will not retry do not wait: `next_step` nacks them immediately.
            Some((failed, None)) => failed.deliveries.first().filter(|_| failed.assignment().allows_delivery()),
            None => self.queued.first(),
        };
        next.is_some_and(|first| first.handle().is_suspended() && first.handle().assignment().allows_new_work())
    }

    /// Settles a sub-batch, given one outcome for each item. Acknowledges the items that succeeded, nacks the items
    /// that failed, and requeues the items that get another call here.
    fn settle(&mut self, sub_batch: Batch<T>, item_outcomes: Vec<BatchItemOutcome>) {
        let Ok(mut sub_batch) = (if item_outcomes.contains(&BatchItemOutcome::Done) {
            sub_batch.check_before_ack()
        } else {
            Ok(sub_batch)
        }) else {
            return;
        };
        if self.kind == BatchKind::Chunk
            && self.call.last_result == CallResultKind::WholeCall
            && let Some(BatchItemOutcome::Failed(_, reason)) = item_outcomes.first()
        {
            report_batch_nack(&mut sub_batch.deliveries, reason);
        }
        let acceptance = SinkAcceptance::from_outcomes(&sub_batch, &item_outcomes);
        self.search_event = SearchEvent::from_outcomes(&item_outcomes);
        let mut done = Vec::with_capacity(sub_batch.len());
        // The items that get another call here, each with a flag that is true if the item was refused and did not fail.
        let mut to_retry = Vec::new();
        let mut delay = None;
        for (delivery, outcome) in sub_batch.into_iter().zip(item_outcomes) {
            match outcome {
                BatchItemOutcome::Done => {
                    if self.is_halved || delivery.is_redelivery() {
                        delivery.on_part_recovered();
                    }
                    done.push(delivery);
                }
                BatchItemOutcome::Overloaded(..) => to_retry.push((delivery, true)),
                BatchItemOutcome::Failed(nack, reason) => {
                    if let Some((delivery, item_delay)) = self.nack(delivery, nack, reason) {
                        delay = delay.max(Some(item_delay));
                        to_retry.push((delivery, false));
                    }
                }
            }
        }
        // Report the success after the failures, so that the failures do not count towards an outage.
        report_success(self.step, &done);
        if let Some((last, _)) =
            to_retry.last().filter(|(last, _)| !done.is_empty() && last.stage() == ResequenceStage::SINK)
        {
            last.handle().report(StepEvent::FailedInSink);
        }
        if let SinkAcceptance::ItemsRefused { refused, first, reason, .. } = &acceptance {
            first.report(StepEvent::Overloaded(*refused, reason));
        }
        ack_all(done);
        self.requeue(to_retry, delay, acceptance);
    }

    /// Nacks a failed item. Returns the item and its backoff if it stays with this step for its next attempt, and
    /// `None` if it went back to the subscription.
    fn nack(&mut self, mut delivery: Delivery<T>, nack: Nack, reason: NackReason) -> Option<(Delivery<T>, Duration)> {
        let retry_location = match self.ordered_sink {
            Some(_) => RetryLocation::HoldingAdapterInOrder,
            None if delivery.is_part() => RetryLocation::HoldingAdapter,
            None => RetryLocation::Subscription,
        };
        delivery.set_failed_alone(self.call.has_failed_alone);
        let (delivery, delay) = delivery.nack_in_place(self.step, nack, reason, retry_location)?;
        if let Some(trials) = self.trials.as_mut().filter(|_| is_left_to_trials(&delivery)) {
            trials.request(Some(TrialStrategy::BackwardFromLast));
            // The shard's next batch needs some time to arrive.
            return Some((delivery, SINK_CHECK_INTERVAL));
        }
        Some((delivery, delay))
    }

    /// Keeps the items that get another call. Failed items wait in `retry`, and refused items return to the front of
    /// the queue. The flag in `to_retry` is true for a refused item, and `delay` is set if any item failed.
    fn requeue(&mut self, to_retry: Vec<(Delivery<T>, bool)>, delay: Option<Duration>, acceptance: SinkAcceptance) {
        // With `in_order`, failed and refused items must not overtake each other, so they are retried together.
        let stay_together = self.ordered_sink.is_some() && delay.is_some();
        let mut failed = Batch::default();
        let mut refused = Batch::default();
        for (mut delivery, is_refused) in to_retry {
            if !is_refused {
                failed.deliveries.push(delivery);
            } else if stay_together {
                delivery.refund_attempt();
                failed.deliveries.push(delivery);
            } else {
                refused.deliveries.push(delivery);
            }
        }
        if !stay_together {
            self.acceptance = Some(acceptance);
        }
        self.refused_items = refused.len();
        if !refused.is_empty() {
            self.queued.push_front(refused.deliveries);
        }
        self.retry = delay.map(|delay| (failed, Some(delay)));
    }

    /// Nacks the failed records and all queued records, and returns the step that blocks their shard. Called under
    /// `in_order` when this instance can no longer retry the failed records, so that no later batch overtakes them.
    fn nack_and_block(&mut self, failed: Batch<T>) -> SubBatchStep<T> {
        let first = failed.deliveries.first().map(|first| first.handle().key());
        let is_revoked = failed.assignment() == Assignment::Revoked;
        drop(Buffered::new(failed));
        self.queued = ItemQueue::default();
        first.filter(|_| !is_revoked).map_or(SubBatchStep::Done, SubBatchStep::BlockShard)
    }
}

impl<T> Drop for SubBatches<T> {
    /// Applies the result of a finished call, and nacks the remaining records. A call that has not returned does not
    /// count as an attempt. Simply dropping its sub-batch would use an attempt, or leave the records to an
    /// `ack_on_drop` around the step.
    fn drop(&mut self) {
        self.settle_call();
        if let Some((failed, _)) = self.retry.take() {
            failed.into_iter().for_each(Delivery::nack);
        }
        self.queued = ItemQueue::default();
        self.call.cancel();
    }
}

fn is_left_to_trials<T>(failed: &Delivery<T>) -> bool {
    failed.is_undecided() && failed.handle().settings().retries.sink_check.is_none()
}

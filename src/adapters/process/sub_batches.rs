//! A batch that is processed part by part, and the settling of each part.
//!
//! **In order, a record that failed stays here for its next attempt.** A redelivery would let later records pass it.
//! It goes to the stream only once this instance cannot retry it, and then blocks what is behind it.
//!
//! **What an overloaded sink refuses goes back to the front of the batch** (B13), and [`BatchOverload`] paces it.
//!
//! **A sink that stores positions gets a part only once all before it is settled** (Z4), and a part has whole records.
//!
//! **In order, no later record can succeed while one fails,** so `pause_on_outage` would wait out its grace for each
//! poison record (B3). [`PoisonSearch`] and [`TrialScheduler`] find other signs that the sink works.
//!
//! **A chunk has records of several shards,** so its first record says nothing of the others. Its step
//! [removes](SubBatches::filter_next) the records that may get no call.

use std::{convert::Infallible, fmt::Display, mem, panic::resume_unwind, sync::Arc, thread, time::Duration};

use tokio::time::Instant;

use super::{
    batch_failures::{BatchAction, BatchItemOutcome, HandlerResponse, SubBatchInfo, decide_batch_action},
    batch_overload::{BatchOverload, SinkAcceptance},
    call_size::SinkCapacity,
    call_start::CallStart,
    halving::PoisonSearch,
    trials::{TrialOutcome, TrialScheduler, TrialStrategy},
};
use crate::{
    adapters::{
        batches::batch::Batch,
        calls::{handler_error::FailureClass, timeout_failure},
    },
    config::{
        redelivery::NackReason,
        timing::{ASSIGNMENT_RECHECK, BATCH_CLONE_TIMEOUT, CLONE_RECHECK, LATE_CLONE_RECHECK},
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

/// How much is written at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WriteLimits {
    pub(crate) max_shards: usize,
    /// The most items of one call, unless they are the parts of one record.
    pub(crate) max_items: usize,
}

/// Where the records of a batch come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BatchKind {
    /// A batch of `process` has records of one generation of one shard.
    SingleShard,
    /// A chunk of `process_chunks` has records of any shards and subscriptions.
    Chunk,
}

/// How the last call has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CallResultKind {
    /// The answer is the same for all items.
    WholeCall,
    /// The handler has named the items that have failed.
    PerItem,
    /// At least one item is rejected.
    Rejection,
    /// The record is set if the call had only one item.
    TimedOut { alone: Option<RecordKey> },
}

/// The parts of a batch that are not settled yet. Dropping it nacks them.
pub(super) struct SubBatches<T> {
    /// The serial number of the shard of the batch's first record.
    pub(super) first_shard: usize,
    kind: BatchKind,
    step: StepId,
    /// The part that the handler has.
    in_flight: Arc<Batch<T>>,
    /// The start of the call for that part.
    call_start: CallStart,
    last_result: CallResultKind,
    /// What follows for that part, and until when to wait for its last clone.
    pending_action: Option<(BatchAction, Instant)>,
    /// The records that failed, and the pause before their next attempt, until that was begun.
    retry: Option<(Batch<T>, Option<Duration>)>,
    /// The end of the last such pause.
    retry_at: Option<Instant>,
    /// The parts of the batch that wait for their call, in reverse order: the last element goes next.
    queued: Vec<Buffered<Batch<T>>>,
    /// The next of those parts is what did not fit into the last call.
    has_unsent_remainder: bool,
    /// What the last call has shown, until `overload` has noted it.
    acceptance: Option<SinkAcceptance>,
    overload: BatchOverload,
    /// Set with `in_order`.
    ordered_sink: Option<SinkId>,
    is_halved: bool,
    poison_search: PoisonSearch,
    /// None if the handler is the user's, and cannot undo a call.
    trials: Option<TrialScheduler>,
    /// Since when the next part waits for records that are held elsewhere.
    awaiting_earlier_since: Option<Instant>,
    _work_hold: Option<FlowControlHold>,
}

/// What comes next for a batch.
pub(super) enum SubBatchStep<T> {
    /// The handler gets this part.
    Call(Arc<Batch<T>>),
    /// Nothing, for this long.
    Delay(Duration),
    /// Nothing until then, because earlier records are held elsewhere.
    AwaitEarlier(Instant),
    /// All parts are settled, or settling them has no effect any more.
    Done,
    /// This record was nacked, and nothing behind it may start.
    Blocked(RecordKey),
}

impl<T> SubBatches<T> {
    /// The whole batch is one part.
    pub(super) fn new(batch: Batch<T>, step: StepId, ordered_sink: Option<SinkId>, supports_trials: bool) -> Self {
        let work = batch.deliveries.first().map(|first| FlowControlHold::for_work(first.handle()));
        Self {
            first_shard: batch.deliveries.first().map_or(0, |first| first.handle().key().shard),
            kind: BatchKind::SingleShard,
            step,
            in_flight: Arc::default(),
            call_start: CallStart::default(),
            last_result: CallResultKind::WholeCall,
            pending_action: None,
            retry: None,
            retry_at: None,
            queued: vec![Buffered::new(batch)],
            has_unsent_remainder: false,
            acceptance: None,
            overload: BatchOverload::new(Instant::now()),
            ordered_sink,
            is_halved: false,
            poison_search: PoisonSearch::default(),
            trials: supports_trials.then(TrialScheduler::default),
            awaiting_earlier_since: None,
            _work_hold: work,
        }
    }

    /// The whole chunk is one part. After it, each of the `singles` is a part of its own.
    pub(super) fn from_chunk(chunk: Vec<Delivery<T>>, singles: Vec<Delivery<T>>, step: StepId) -> Self {
        let mut sub_batches = Self::new(Batch::from_deliveries(chunk), step, None, false);
        sub_batches.kind = BatchKind::Chunk;
        sub_batches
            .queued
            .splice(0..0, singles.into_iter().rev().map(|single| Buffered::new(Batch::from_deliveries(vec![single]))));
        sub_batches
    }

    /// Lets `filter` remove items from the part that goes next, and from the following parts while it leaves no item.
    pub(super) fn filter_next(&mut self, mut filter: impl FnMut(&mut Vec<Delivery<T>>)) {
        while let Some(sub_batch) = self.queued.last_mut() {
            filter(&mut sub_batch.records.deliveries);
            if !sub_batch.records.is_empty() {
                return;
            }
            self.queued.pop();
        }
    }

    /// Lets `filter` remove items from all parts that wait for a call.
    pub(super) fn filter_queued(&mut self, mut filter: impl FnMut(&mut Vec<Delivery<T>>)) {
        for sub_batch in &mut self.queued {
            filter(&mut sub_batch.records.deliveries);
        }
        self.queued.retain(|sub_batch| !sub_batch.records.is_empty());
    }

    /// Whether the handler has answered, while another task still holds the part.
    pub(super) fn is_held_by_handler(&self) -> bool {
        self.pending_action.is_some()
    }

    /// Whether the handler has rejected an item in the last call.
    pub(super) fn has_rejected(&self) -> bool {
        self.last_result == CallResultKind::Rejection
    }

    /// The record of the last call, if that call had one item and has timed out.
    pub(super) fn timed_out_alone(&self) -> Option<RecordKey> {
        if let CallResultKind::TimedOut { alone } = self.last_result { alone } else { None }
    }

    /// Whether no item is left.
    pub(super) fn is_done(&self) -> bool {
        self.queued.is_empty() && self.retry.is_none() && self.pending_action.is_none()
    }

    /// Whether a part that begins with this item may get a call. A chunk is also written while its shards drain,
    /// because earlier steps may have reordered its records, and later records may be written already.
    fn may_call(&self, first: &Delivery<T>) -> bool {
        self.kind == BatchKind::Chunk || first.handle().assignment().allows_new_work()
    }

    /// Decides the next step of the batch. Call this once [`settle_call`](Self::settle_call) has the last part. The
    /// next part has at most `items`.
    pub(super) fn next_step(&mut self, max_items: usize, capacity: &SinkCapacity) -> SubBatchStep<T> {
        if self.is_next_suspended() {
            return SubBatchStep::Delay(ASSIGNMENT_RECHECK);
        }
        if let Some(trial) = self.trials.as_mut().and_then(|trials| trials.take_next(&mut self.queued)) {
            return self.start_call(trial);
        }
        let mut sub_batch = match self.retry.take() {
            Some((failed, _)) if failed.assignment() == Assignment::Revoked => failed,
            Some((failed, _)) if !failed.assignment().allows_delivery() => return self.nack_and_block(failed),
            Some((failed, Some(delay))) => {
                self.retry = Some((failed, None));
                self.retry_at = Some(Instant::now() + delay);
                return SubBatchStep::Delay(delay);
            }
            Some((failed, None)) => {
                let needs_whole_records = sink_stores_position(&failed);
                let retried = prepare_retry(failed, needs_whole_records);
                if retried.is_empty() {
                    return self.next_step(max_items, capacity);
                }
                retried
            }
            None => match self.queued.pop() {
                Some(mut sub_batch) => sub_batch.take(),
                None => return SubBatchStep::Done,
            },
        };
        if !sub_batch.deliveries.first().is_some_and(|first| self.may_call(first)) {
            self.nack_rest(sub_batch);
            return SubBatchStep::Done;
        }
        let overload_limit = self.overload.size.max_items(capacity);
        let cut_at = if sink_stores_position(&sub_batch) || sub_batch.len() <= overload_limit {
            split_index(&sub_batch, max_items.min(overload_limit))
        } else {
            Some(overload_limit)
        };
        self.has_unsent_remainder = cut_at.is_some();
        if let Some(index) = cut_at {
            self.queued.push(Buffered::new(sub_batch.split_off(index)));
        }
        if let Some(until) = self.wait_for_earlier(&sub_batch) {
            self.queued.push(Buffered::new(sub_batch));
            return SubBatchStep::AwaitEarlier(until);
        }
        self.start_call(sub_batch)
    }

    fn start_call(&mut self, sub_batch: Batch<T>) -> SubBatchStep<T> {
        self.call_start = CallStart::now(self.step, &sub_batch.deliveries);
        self.overload.on_call_start(Instant::now());
        self.in_flight = Arc::new(sub_batch);
        SubBatchStep::Call(Arc::clone(&self.in_flight))
    }

    /// Takes the record of a trial back. After a success, the record that failed is tried again at once.
    fn end_trial(&mut self, trial: Batch<T>, outcome: TrialOutcome) {
        let retry = self.retry.as_mut().filter(|_| outcome == TrialOutcome::Succeeded);
        if let Some((_, delay)) = retry {
            self.call_start.report_success(&trial.deliveries);
            *delay = None;
        }
        if let Some(trials) = &mut self.trials {
            trials.finish(trial, outcome, &mut self.queued);
        }
    }

    /// Whether this batch needs the next batch of its shard for its trials, if a call has at most `items`.
    pub(super) fn wants_later_records(&self, max_items: usize) -> bool {
        let waiting = self.queued.iter().map(|sub_batch| sub_batch.records.len()).sum();
        self.retry.is_some() && self.trials.as_ref().is_some_and(|trials| trials.wants_records(waiting, max_items))
    }

    /// Takes the next batch of its shard. Returns it if that is of a later generation, which makes this one void.
    pub(super) fn append(&mut self, batch: Batch<T>) -> Result<(), Batch<T>> {
        let failed = self.retry.as_ref().and_then(|(failed, _)| failed.deliveries.first());
        if !failed
            .zip(batch.deliveries.first())
            .is_some_and(|(one, other)| one.handle().shares_generation(other.handle()))
        {
            return Err(batch);
        }
        self.queued.insert(0, Buffered::new(batch));
        if let Some((_, delay @ None)) = &mut self.retry
            && self.trials.as_ref().is_some_and(TrialScheduler::keeps_retry_delay)
        {
            *delay = self.retry_at.map(|at| at - Instant::now());
        }
        Ok(())
    }

    /// When to check again, if the position of this part would pass records that are held elsewhere.
    fn wait_for_earlier(&mut self, sub_batch: &Batch<T>) -> Option<Instant> {
        let since = self.awaiting_earlier_since.take();
        let sink = self.ordered_sink.filter(|_| sink_stores_position(sub_batch))?;
        let (obstacle, now) = (blocking_record(&sub_batch.deliveries)?, Instant::now());
        let since = *self.awaiting_earlier_since.insert(since.unwrap_or(now));
        let shard = sub_batch.deliveries.first()?.handle();
        shard.register_waiting_sink(sink);
        shard.report_wait(&obstacle, WaitingAdapter::Sink, now);
        Some(next_recheck(since, now))
    }

    /// Without `in_order`: the parts of records that failed in the last call, and the pause before their next attempt.
    pub(super) fn take_failed(&mut self) -> Option<(Batch<T>, Duration)> {
        let is_in_order = self.ordered_sink.is_some();
        self.retry.take_if(|_| !is_in_order).map(|(failed, delay)| (failed, delay.unwrap_or_default()))
    }

    /// Whether the sink has refused items of the call that has just finished.
    pub(super) fn is_refused(&self) -> bool {
        matches!(self.acceptance, Some(SinkAcceptance::Limited { .. }))
    }

    /// Notes what the last call has shown of the sink's limit. Returns the pause for which the batch has to keep its
    /// slot, if the sink has refused items and no fallback follows at once.
    pub(super) fn take_overload_delay(&mut self, capacity: &mut SinkCapacity, now: Instant) -> Option<OverloadDelay> {
        let acceptance = self.acceptance.take()?;
        let is_refused = matches!(acceptance, SinkAcceptance::Limited { .. });
        let delay = self.overload.on_call_result(acceptance, capacity, now);
        if is_refused && delay.is_none() {
            self.recheck_refused(now);
        }
        delay
    }

    /// Settles the last call now, and tells `capacity` of it unless the sink has refused items.
    pub(super) fn record_acceptance(&mut self, capacity: &mut SinkCapacity, now: Instant) {
        if self.settle_call().is_none() && !self.is_refused() {
            self.take_overload_delay(capacity, now);
        }
    }

    /// Notes that a success has ended the overload pause early.
    pub(super) fn on_early_retry(&mut self, now: Instant) {
        self.overload.on_early_retry(now);
    }

    /// Nacks the refused items that may get no other call. Returns whether the batch has to wait out its pause.
    pub(super) fn recheck_refused(&mut self, now: Instant) -> bool {
        let Some(refused) = self.queued.last_mut().map(|part| &mut part.records) else { return false };
        if self.ordered_sink.is_none() || sink_stores_position(refused) {
            refused.deliveries.extract_if(.., |part| part.has_failed_sibling()).for_each(Delivery::nack_unseen);
        }
        let keeps_waiting = self.overload.recheck_refused(refused, now);
        self.queued.pop_if(|part| part.records.is_empty());
        keeps_waiting
    }

    /// Whether no other call follows, because the shard of the batch is leaving.
    pub(super) fn is_leaving(&self) -> bool {
        match (&self.pending_action, &self.retry) {
            (Some(_), _) => false,
            (None, Some((failed, _))) => !failed.assignment().allows_delivery(),
            (None, None) => self.next_record().is_some_and(|next| !next.handle().assignment().allows_new_work()),
        }
    }

    /// Whether the next call for this batch searches for a poison record, although the sink may be down.
    pub(super) fn is_searching_for_poison(&self) -> bool {
        let is_unknown = |first: &Delivery<T>| !first.is_suspect() && self.may_call(first);
        self.is_halved && self.retry.is_none() && self.next_record().is_some_and(is_unknown)
    }

    fn next_record(&self) -> Option<&Delivery<T>> {
        self.queued.last()?.records.deliveries.first()
    }

    /// The handler has finished with the part that it has. Returns whether a record is done.
    pub(super) fn on_handler_result(&mut self, result: Result<HandlerResponse, impl Display>) -> bool {
        let (deliveries, needs_whole_records) = (&self.in_flight.deliveries, sink_stores_position(&self.in_flight));
        let can_split_at = |index: usize| {
            !needs_whole_records || deliveries[index - 1].handle().key() != deliveries[index].handle().key()
        };
        if let Some(trials) = self.trials.as_mut().filter(|_| !self.in_flight.is_trial) {
            trials.request(if let Ok(HandlerResponse::Settle(_, trial)) = &result { *trial } else { None });
        }
        // Behind `take`, nacked records do not come again, so the halves get a call first. In order, they stay here.
        let is_first = !self.is_halved && self.ordered_sink.is_none();
        let info = SubBatchInfo {
            len: deliveries.len(),
            has_dead_letters: deliveries
                .first()
                .is_some_and(|first| first.handle().settings().retries.has_dead_letters()),
            halves_if_unavailable: result.is_err() && (is_first || deliveries.iter().any(Delivery::is_redelivery)),
        };
        let is_per_item = result.as_ref().is_ok_and(HandlerResponse::has_per_item_failures);
        let action = decide_batch_action(info, result, can_split_at);
        self.last_result = if action.has_rejected() {
            CallResultKind::Rejection
        } else if is_per_item {
            CallResultKind::PerItem
        } else {
            CallResultKind::WholeCall
        };
        self.pending_action.insert((action, Instant::now() + BATCH_CLONE_TIMEOUT)).0.has_succeeded()
    }

    /// The handler has panicked with the part that it has. Resumes a panic that goes on (A15).
    pub(super) fn on_panic(&mut self, panic: PanicPayload) {
        // A sink of the library catches the panics of the user's function itself: no record is to blame for others.
        let (Some(first), None) = (self.in_flight.deliveries.first(), &self.trials) else { resume_unwind(panic) };
        let reason = panic_reason(first, self.in_flight.deliveries.last(), panic);
        self.on_handler_result(Ok::<_, Infallible>(HandlerResponse::Failed(
            FailureClass::Nack(Nack::Panicked),
            reason,
        )));
    }

    /// The call for the part that the handler has was cancelled, because it took longer than `limit`.
    pub(super) fn on_timeout(&mut self, limit: Duration) {
        let (class, reason) = timeout_failure(limit);
        self.on_handler_result(Ok::<_, Infallible>(HandlerResponse::Failed(class, reason)));
        let alone = if let [item] = &self.in_flight.deliveries[..] { Some(item.handle().key()) } else { None };
        self.last_result = CallResultKind::TimedOut { alone };
    }

    /// Does what the answer of the handler says, once nobody else has the part. If somebody has it, returns when to try
    /// again. The records of a part that the handler keeps are settled by their drop.
    ///
    /// In order, a part that failed is awaited for as long as somebody has it: what is behind it may not start. So
    /// is a part with refused items, whose drop would spend an attempt, and a part whose call has timed out: a blocking
    /// write outlives its call, and its drop would spend an attempt of every row, or acknowledge them.
    pub(super) fn settle_call(&mut self) -> Option<Duration> {
        let (action, until) = self.pending_action.take()?;
        self.acceptance = Some(SinkAcceptance::Unknown);
        let mut sub_batch = match Arc::try_unwrap(mem::take(&mut self.in_flight)) {
            Ok(sub_batch) => sub_batch,
            Err(shared) => {
                let is_within_grace = Instant::now() < until;
                let has_timed_out = matches!(self.last_result, CallResultKind::TimedOut { .. });
                let is_needed =
                    self.ordered_sink.is_some() && action.has_failed() || action.is_overloaded() || has_timed_out;
                let is_valid = |item: &Delivery<T>| item.handle().assignment() != Assignment::Revoked;
                let blocks = is_needed && shared.deliveries.iter().any(is_valid);
                if is_within_grace || blocks {
                    (self.in_flight, self.pending_action) = (shared, Some((action, until)));
                    return Some(if is_within_grace { CLONE_RECHECK } else { LATE_CLONE_RECHECK });
                }
                let last = shared.deliveries.last()?.handle();
                if action.has_succeeded() {
                    self.call_start.report_success(&shared.deliveries);
                }
                if sink_stores_position(&shared) {
                    last.report(StepEvent::KeptBySink);
                }
                return None;
            }
        };
        match action {
            _ if sub_batch.is_trial => self.end_trial(sub_batch, action.trial_outcome()),
            BatchAction::RetryNow => self.queued.push(Buffered::new(sub_batch)),
            BatchAction::Settle(item_outcomes) => self.settle(sub_batch, item_outcomes),
            BatchAction::Halve(first, reason) => {
                if let Some(record) = sub_batch.deliveries.first() {
                    record.handle().report(StepEvent::BatchHalved);
                    if self.kind == BatchKind::Chunk {
                        report_batch_halving(&sub_batch.deliveries, &reason);
                    } else {
                        record.on_call_failure(&reason);
                    }
                }
                let second = sub_batch.split_off(first);
                self.is_halved = true;
                self.poison_search.on_halved();
                self.queued.extend([second, sub_batch].map(Buffered::new));
            }
        }
        None
    }

    /// Whether the next part has to wait: its shard is paused (B4), or its lease is in doubt (E3).
    fn is_next_suspended(&self) -> bool {
        let next = match &self.retry {
            Some((_, Some(_))) => None,
            // What this instance will not try again is given up at once.
            Some((failed, None)) => Some(failed).filter(|failed| failed.assignment().allows_delivery()),
            None => self.queued.last().map(|sub_batch| &sub_batch.records),
        };
        next.and_then(|sub_batch| sub_batch.deliveries.first())
            .is_some_and(|first| first.handle().is_suspended() && first.handle().assignment().allows_new_work())
    }

    /// Settles a part. There is an end for each record.
    fn settle(&mut self, sub_batch: Batch<T>, item_outcomes: Vec<BatchItemOutcome>) {
        let Ok(mut sub_batch) = (if item_outcomes.contains(&BatchItemOutcome::Done) {
            sub_batch.check_before_ack()
        } else {
            Ok(sub_batch)
        }) else {
            return;
        };
        if self.kind == BatchKind::Chunk
            && self.last_result == CallResultKind::WholeCall
            && let Some(BatchItemOutcome::Failed(_, reason)) = item_outcomes.first()
        {
            report_batch_nack(&mut sub_batch.deliveries, reason);
        }
        let acceptance = SinkAcceptance::from_outcomes(&sub_batch, &item_outcomes);
        let is_poison = self.detect_poison(&item_outcomes);
        let mut done = Vec::with_capacity(sub_batch.len());
        // The items that get another call here, each with whether the sink has only refused it.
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
                    if let Some((delivery, item_delay)) = self.nack(delivery, nack, reason, is_poison) {
                        delay = delay.max(Some(item_delay));
                        to_retry.push((delivery, false));
                    }
                }
            }
        }
        // After the failures, so that these do not count towards an outage.
        self.call_start.report_success(&done);
        if let Some((last, _)) =
            to_retry.last().filter(|(last, _)| !done.is_empty() && last.stage() == ResequenceStage::SINK)
        {
            last.handle().report(StepEvent::FailedInSink);
        }
        if let SinkAcceptance::Limited { refused, first, reason, .. } = &acceptance {
            first.report(StepEvent::Overloaded(*refused, reason));
        }
        ack_all(done);
        self.requeue(to_retry, delay, acceptance);
    }

    /// Whether these ends of a call show that its failed record is poison. A mere refusal shows nothing.
    fn detect_poison(&mut self, item_outcomes: &[BatchItemOutcome]) -> bool {
        let has_succeeded = item_outcomes.iter().all(|outcome| *outcome == BatchItemOutcome::Done);
        if !has_succeeded && !item_outcomes.iter().any(|outcome| matches!(outcome, BatchItemOutcome::Failed(..))) {
            return false;
        }
        self.poison_search.on_call_result(has_succeeded) && self.ordered_sink.is_some()
    }

    /// Nacks an item that has failed. Returns it with its pause, if it waits here for its next attempt.
    fn nack(
        &mut self,
        mut delivery: Delivery<T>,
        nack: Nack,
        reason: NackReason,
        is_poison: bool,
    ) -> Option<(Delivery<T>, Duration)> {
        let retry_mode = match self.ordered_sink {
            Some(_) => RetryLocation::HolderInOrder,
            None if delivery.is_part() => RetryLocation::Holder,
            None => RetryLocation::Stream,
        };
        let attempt = delivery.attempt();
        let may_be_poison = matches!(nack, Nack::Retry(None) | Nack::Panicked);
        if is_poison && may_be_poison {
            delivery.mark_suspect(self.step);
        }
        let (delivery, delay) = delivery.nack_in_place(self.step, nack, reason, retry_mode)?;
        // The failure has spent no attempt, because the sink may be down.
        if may_be_poison
            && delivery.attempt() < attempt
            && let Some(trials) = &mut self.trials
        {
            trials.request(Some(TrialStrategy::Last));
        }
        Some((delivery, delay))
    }

    /// Keeps the items of a call that get another one. There is a `pause` if any of them has failed.
    fn requeue(&mut self, to_retry: Vec<(Delivery<T>, bool)>, delay: Option<Duration>, acceptance: SinkAcceptance) {
        // In order, neither the failed nor the refused items may pass the others.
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
        if !refused.is_empty() {
            if let Some(mut unsent) = self.queued.pop_if(|_| self.has_unsent_remainder) {
                refused.extend(unsent.take());
            }
            self.queued.push(Buffered::new(refused));
        }
        self.retry = delay.map(|delay| (failed, Some(delay)));
    }

    /// Nacks records that failed, and everything behind them.
    fn nack_and_block(&mut self, failed: Batch<T>) -> SubBatchStep<T> {
        let first = failed.deliveries.first().map(|first| first.handle().key());
        self.nack_rest(failed);
        first.map_or(SubBatchStep::Done, SubBatchStep::Blocked)
    }

    /// Nacks a part that gets no other call, and everything behind it.
    fn nack_rest(&mut self, sub_batch: Batch<T>) {
        drop(Buffered::new(sub_batch));
        self.queued.clear();
    }
}

impl<T> Drop for SubBatches<T> {
    /// The handler has not answered for the part that it has, so that call is no attempt. A mere drop would also
    /// acknowledge the part under `ack_on_drop`.
    fn drop(&mut self) {
        self.settle_call();
        if let Some((failed, _)) = self.retry.take() {
            failed.into_iter().for_each(Delivery::nack);
        }
        self.queued.clear();
        if let Ok(sub_batch) = Arc::try_unwrap(mem::take(&mut self.in_flight))
            && !thread::panicking()
        {
            drop(Buffered::new(sub_batch));
        }
    }
}

/// Where to cut a part that has more than this many items: between two records.
fn split_index<T>(sub_batch: &Batch<T>, max_items: usize) -> Option<usize> {
    let deliveries = Some(&sub_batch.deliveries).filter(|deliveries| deliveries.len() > max_items)?;
    let begins_record = |index: &usize| deliveries[index - 1].handle().key() != deliveries[*index].handle().key();
    (1..=max_items).rfind(begins_record).or_else(|| (max_items + 1..deliveries.len()).find(begins_record))
}

/// Whether the sink stores the position of this part.
fn sink_stores_position<T>(sub_batch: &Batch<T>) -> bool {
    sub_batch.deliveries.first().is_some_and(|first| first.stage() == ResequenceStage::SINK)
}

/// The records of a part, at their next attempt. Those that are too old by now go back to the stream, which gives them
/// up. With `drops_failed`, so do the parts of a record that is given up or comes again anyway.
pub(super) fn prepare_retry<T>(failed: Batch<T>, drops_failed: bool) -> Batch<T> {
    let now = Instant::now();
    let (discarded, failed): (Batch<T>, Batch<T>) =
        failed.into_iter().partition(|part| drops_failed && part.has_failed_sibling());
    drop(Buffered::new(discarded));
    failed.into_iter().filter_map(|delivery| delivery.redeliver_in_place(now)).collect()
}

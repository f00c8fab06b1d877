//! Decides which batches of `process` have a call running, and when the others get their next call.

use std::{
    collections::{HashMap, HashSet},
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll},
};

use futures::{Stream, stream::FuturesUnordered};
use tokio::time::Instant;

use super::{
    batch_calls::{AfterCall, BatchCalls},
    handler_call::{Handler, HandlerCall},
    search::SearchHistory,
    sub_batches::{SubBatchStep, SubBatches, WriteLimits},
};
use crate::{
    adapters::{
        batches::{Batches, batch::Batch},
        order::reorder_detector::ReorderDetector,
        wait_queue::WaitQueue,
    },
    config::timing::{ASSIGNMENT_RECHECK_INTERVAL, MAX_RECHECK_INTERVAL},
    delivery::{
        Delivery,
        step::{Buffered, RecordKey, ResequenceStage, StepEvent, WatchedCalls},
    },
    util::{mutex::lock, timer::Timer},
};

/// Starts the handler's calls, and holds the batches that are running or waiting for their next call.
pub(super) struct BatchScheduler<T, F, Fut: Future> {
    pub(super) calls: BatchCalls<T, F, Fut>,
    pub(super) n: usize,
    /// The current limits of a built-in sink, which changes them after a conflict. `None` for a user's handler. Only a
    /// built-in sink accepts [trial batches](Batch::is_trial).
    pub(super) builtin_sink_limits: Option<Arc<Mutex<WriteLimits>>>,
    /// The serial numbers of the shards that have an unfinished batch. A shard is left out while that batch needs the
    /// shard's next batch for a trial.
    busy_shards: HashSet<usize>,
    pub(super) running: FuturesUnordered<HandlerCall<T, Fut>>,
    /// The batches that wait for their next call without a slot.
    delayed: WaitQueue<SubBatches<T>>,
    /// The batches that an overloaded sink has refused. They keep their slots during the backoff.
    refused: WaitQueue<SubBatches<T>>,
    /// The shards in which a record had to be nacked under `in_order`, each with that record. Later batches of the same
    /// generation must not start.
    blocked_shards: HashMap<usize, RecordKey>,
    /// The shards whose next call has just been postponed until earlier records, which are held elsewhere, are settled.
    shards_awaiting_earlier: Vec<usize>,
    /// What the searches of each shard have shown. A shard without a failure has no entry between its batches.
    histories: HashMap<usize, SearchHistory>,
    /// Whether all batches keep their order. Otherwise only resequenced batches do.
    pub(super) is_in_order: bool,
    /// Warns if records arrive out of order. Set by `in_order`, unless `group_by` reorders the records on purpose.
    pub(super) reorder_detector: Option<ReorderDetector>,
    /// When to check the batching stream for records of shards that are leaving.
    recheck_at: Option<Instant>,
    timer: Timer,
}

impl<T, F, Fut: Future> BatchScheduler<T, F, Fut> {
    pub(super) fn new(handler: Handler<F, Fut>, n: usize) -> Self {
        Self {
            calls: BatchCalls::new(handler),
            n: n.max(1),
            busy_shards: HashSet::new(),
            running: FuturesUnordered::new(),
            delayed: WaitQueue::new(ASSIGNMENT_RECHECK_INTERVAL),
            refused: WaitQueue::new(MAX_RECHECK_INTERVAL),
            blocked_shards: HashMap::new(),
            shards_awaiting_earlier: Vec::new(),
            histories: HashMap::new(),
            is_in_order: false,
            reorder_detector: None,
            builtin_sink_limits: None,
            recheck_at: None,
            timer: Timer::default(),
        }
    }
}

impl<T, F, Fut> BatchScheduler<T, F, Fut>
where
    F: FnMut(Arc<Batch<T>>) -> Fut,
    Fut: Future,
{
    pub(super) fn limits(&self) -> WriteLimits {
        self.builtin_sink_limits
            .as_ref()
            .map_or(WriteLimits { max_shards: self.n, max_items: usize::MAX }, |limits| *lock(limits))
    }

    pub(super) fn taken_slots(&self) -> usize {
        self.running.len() + self.refused.len()
    }

    pub(super) fn has_free_slot(&self) -> bool {
        self.taken_slots() < self.limits().max_shards
    }

    pub(super) fn is_idle(&self) -> bool {
        self.taken_slots() + self.delayed.len() == 0
    }

    /// Starts processing a new batch. If a delayed batch of the same shard needs records for a trial, the new batch is
    /// appended to the delayed batch. If the shard is leaving, or is blocked by a nacked record, the batch is nacked
    /// instead.
    pub(super) fn start(&mut self, batch: Batch<T>) {
        let Some(first) = batch.deliveries.first() else { return };
        let key = first.handle().key();
        if !first.handle().assignment().allows_new_work()
            || first.is_outdated_probe()
            || self.blocked_shards.get(&key.shard).is_some_and(|failed| failed.shares_generation(&key))
        {
            return drop(Buffered::new(batch));
        }
        first.handle().report(StepEvent::BatchStarted);
        // A batch for an exactly-once sink has passed a resequencer, so its order needs no check.
        if let Some(detector) = &mut self.reorder_detector
            && first.stage() != ResequenceStage::SINK
        {
            batch.deliveries.iter().for_each(|delivery| detector.record_start(0, delivery));
        }
        self.blocked_shards.remove(&key.shard);
        self.busy_shards.insert(key.shard);
        let batch = match self.delayed.take_if(|delayed| delayed.first_shard == key.shard) {
            Some(mut sub_batches) => match sub_batches.append(batch) {
                Ok(()) => return self.advance(sub_batches),
                Err(batch) => batch,
            },
            None => batch,
        };
        let is_ordered = self.is_in_order || batch.deliveries.iter().any(Delivery::is_resequenced);
        let ordered_sink = is_ordered.then_some(self.calls.sink_id);
        self.advance(SubBatches::new(batch, self.calls.id, ordered_sink, self.builtin_sink_limits.is_some()));
    }

    /// Returns whether the batch that starts with `first` may be taken.
    pub(super) fn is_shard_free(&self, first: &Delivery<T>) -> bool {
        !self.busy_shards.contains(&first.handle().key().shard)
    }

    /// Settles the batch's last call, and takes the next step: calls the handler with the next sub-batch, queues the
    /// batch until a delay or backoff has elapsed, or frees the shard for its next batch.
    fn advance(&mut self, mut sub_batches: SubBatches<T>) {
        let (shard, now) = (sub_batches.first_shard, Instant::now());
        let history = self.histories.entry(shard).or_default();
        let (after_call, history) = (self.calls.finish(&mut sub_batches, history, now), *history);
        let max_items = self.limits().max_items;
        let step = match after_call {
            AfterCall::Refused(delay) => {
                return self.refused.push(sub_batches, delay.until, Some(delay.early_retry_at), now);
            }
            AfterCall::Held(until) => Err(until),
            AfterCall::Ready { .. } if !self.has_free_slot() && !sub_batches.is_leaving() => Err(now),
            AfterCall::Ready { .. } => self.calls.next_step(&mut sub_batches, max_items, &history, now),
        };
        match step {
            Err(until) => self.delayed.push(sub_batches, until, None, now),
            Ok(SubBatchStep::Call(sub_batch)) => {
                let first = sub_batch.deliveries.first().filter(|_| self.calls.handler.timeout.is_none());
                let watch = first.map(|first| WatchedCalls::new(first.handle(), false));
                self.running.push(self.calls.handler.start(sub_batches, sub_batch, watch));
            }
            Ok(SubBatchStep::Delay(delay)) => {
                if sub_batches.wants_later_records(max_items) {
                    self.busy_shards.remove(&shard);
                }
                self.delayed.push(sub_batches, now + delay, None, now);
            }
            Ok(SubBatchStep::AwaitEarlier(until)) => {
                self.delayed.push(sub_batches, until, None, now);
                self.shards_awaiting_earlier.push(shard);
            }
            Ok(SubBatchStep::Done) => {
                if history == SearchHistory::default() {
                    self.histories.remove(&shard);
                }
                self.busy_shards.remove(&shard);
            }
            Ok(SubBatchStep::BlockShard(record)) => {
                self.blocked_shards.insert(shard, record);
                self.busy_shards.remove(&shard);
            }
        }
    }

    /// Records the result of a finished call, and advances its batch. After a success, a batch that the sink has been
    /// refusing for a long time may be retried first, so that new batches cannot starve it.
    pub(super) fn finish_call(&mut self, sub_batches: SubBatches<T>, now: Instant) {
        self.calls.on_call_ended(&sub_batches);
        // Paced batches already take turns, and an early retry would cost a batch its place.
        if sub_batches.has_succeeded()
            && self.calls.capacity.pacer.items_per_turn().is_none()
            && let Some(mut refused) = self.refused.pop_early(now)
        {
            refused.on_early_retry(now);
            self.retry_refused(refused, now);
        }
        self.advance(sub_batches);
    }

    /// Retries a batch that an overloaded sink has refused, in the slot that the batch has kept.
    fn retry_refused(&mut self, mut sub_batches: SubBatches<T>, now: Instant) {
        sub_batches.recheck_refused(now);
        self.advance(sub_batches);
    }

    /// Nacks the waiting records of shards that are leaving, and resumes the refused batches, failed parts and delayed
    /// batches that are due.
    pub(super) fn resume_due<S, E>(&mut self, mut batches: Pin<&mut Batches<S, T, E>>, now: Instant)
    where
        S: Stream<Item = Result<Delivery<T>, E>>,
    {
        if self.recheck_at.take_if(|at| *at <= now).is_some() {
            batches.as_mut().nack_leaving();
        }
        let ends_early = |sub_batches: &mut SubBatches<T>| !sub_batches.recheck_refused(now);
        while let Some(sub_batches) =
            self.refused.pop(now, |end| Some(self.calls.capacity.pacer.retry_time(end)), ends_early)
        {
            self.retry_refused(sub_batches, now);
        }
        while let Some((due, ())) = self.calls.retries.pop(true, now) {
            if let Some(part) = due {
                batches.as_mut().retry(part);
            }
        }
        loop {
            let has_slot = self.has_free_slot();
            let due = self.delayed.pop(now, |until| has_slot.then_some(until), |batch| batch.is_leaving());
            let Some(sub_batches) = due else { break };
            self.busy_shards.insert(sub_batches.first_shard);
            self.advance(sub_batches);
        }
        self.shards_awaiting_earlier.drain(..).for_each(|shard| batches.as_mut().lift_backpressure(shard));
    }

    /// Waits until a delay or backoff has elapsed, or until it is time to check for leaving shards.
    /// `has_waiting` is true if records are waiting in the batching stream, so that the check is needed for them too.
    pub(super) fn poll_timer(&mut self, cx: &mut Context<'_>, has_waiting: bool, now: Instant) -> Poll<()> {
        let backoff_end = self.refused.next_wake(|end| Some(self.calls.capacity.pacer.retry_time(end)));
        let delay_end = self.delayed.next_wake(|until| self.has_free_slot().then_some(until));
        let recheck_at = has_waiting.then(|| *self.recheck_at.get_or_insert(now + ASSIGNMENT_RECHECK_INTERVAL));
        let due = [self.calls.retries.next_wake(true), backoff_end, delay_end, recheck_at].into_iter().flatten().min();
        due.map_or(Poll::Pending, |at| self.timer.poll(at, cx))
    }
}

//! Runs a future for each delivery: up to `n` concurrently, and one at a time per key.
//!
//! [`KeyedExecutor`] polls a source, and its [`Dispatcher`] starts the futures. A delivery is [`waiting`] first for its
//! key, in [`key_order`], then for one of the [`slots`], and is then [`running`]. [`buffer_by`] turns the results into
//! a stream.
//!
//! The decision logic is pure: [`key_queues`] decides which delivery may start, [`slot_turns`] which waiting shard gets
//! the next slot, and [`prefetch`] how many items a step keeps waiting.

pub(crate) mod buffer_by;
mod dispatcher;
pub(super) mod key_order;
mod key_queues;
mod key_wait_limit;
pub(super) mod prefetch;
mod reserved_slot;
mod running;
mod slot_queue;
mod slot_turns;
mod slots;
pub(super) mod waiting;

use std::{
    future::poll_fn,
    mem,
    task::{Context, Poll, ready},
};

use futures::{FutureExt, Stream};
use tokio::{
    task::unconstrained,
    time::{Duration, Instant},
};

pub(super) use self::dispatcher::HeldSlot;
use self::{
    dispatcher::Dispatcher,
    key_order::{KeyOrder, QueueBy, SplitPartsState},
    slots::{Slots, SourceDemand, TimeoutKind},
    waiting::{BusyQueue, SlotWaiter, StartKind},
};
use super::order::resequencer::Resequencer;
use crate::{
    config::timing::MAX_RECHECK_INTERVAL,
    delivery::{
        Delivery,
        step::{
            DeliveryPoll, DrainWait, RecordOutcome, StepInput, StepRetryState, cancel_calls, nack_unstarted,
            poll_scope, shielded,
        },
    },
    util::{timer::Timer, yielding::YieldPoint},
};

/// A function that creates the future for a delivery. For a retry, it also receives the state from the earlier calls.
pub(super) trait MakeFuture<T, Fut>: FnMut(Delivery<T>, Option<Box<StepRetryState>>) -> Fut {}

impl<T, Fut, F: FnMut(Delivery<T>, Option<Box<StepRetryState>>) -> Fut> MakeFuture<T, Fut> for F {}

/// Polls the source and the futures of one step, and decides when the step ends.
pub(super) struct KeyedExecutor<T, Fut> {
    pub(super) dispatcher: Dispatcher<T, Fut>,
    pub(super) input: StepInput,
    /// Whether the drain of a close has just ended the step before its source had ended.
    has_abandoned_source: bool,
    /// The caller must poll this before each [`poll_finished`](Self::poll_finished).
    pub(super) yield_point: YieldPoint,
    /// When to next check the conditions that have no waker. See [`Dispatcher::needs_recheck_timer`].
    recheck_at: Option<Instant>,
    timer: Timer,
}

/// A future's output, with the key queue that its delivery keeps busy.
type FinishedOutput<Fut> = (<Fut as Future>::Output, BusyQueue);

/// Counts the deliveries that the executor's caller holds for a retry.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RetryBacklog {
    pub(super) retries: usize,
    /// The number of deliveries that wait in a [`HeldSlot`].
    pub(super) refused: usize,
    /// Whether the last failure was a timeout.
    pub(super) has_timed_out: bool,
}

impl<T, Fut> KeyedExecutor<T, Fut> {
    /// Creates an executor with `n` slots, or one slot if `n` is 0.
    pub(super) fn new(input: StepInput, queue_by: QueueBy<T>, n: usize) -> Self {
        let mut keys = KeyOrder::new(queue_by);
        keys.reorder_detector.is_last_step = input.is_ending();
        Self {
            dispatcher: Dispatcher::new(keys, Slots::new(n.max(1), input.stopped_shards().clone())),
            yield_point: if input.is_ending() { YieldPoint::within_poll() } else { YieldPoint::between_items() },
            input,
            has_abandoned_source: false,
            recheck_at: None,
            timer: Timer::default(),
        }
    }

    /// Records the user's limit on how long a future may take. The caller has to enforce the timeout.
    pub(super) fn set_timeout(&mut self, timeout: Duration) {
        self.input.drain_policy.call_timeout = Some(timeout);
        self.dispatcher.slots.timeout = TimeoutKind::Chosen;
    }

    /// Records that the caller enforces a timeout of its own choice. That says nothing about how long a future should
    /// take, so it does not prolong a drain.
    pub(super) fn set_default_timeout(&mut self) {
        self.input.drain_policy.call_timeout = Some(Duration::ZERO);
        self.dispatcher.slots.timeout = TimeoutKind::Default;
    }

    /// Makes the step keep the order of each partition key if a later step has asked for that.
    #[inline]
    pub(super) fn follow_requested_order(&mut self) {
        if let Some(max_waiting) = poll_scope::requested_key_order() {
            (self.dispatcher.keys.queue_by, self.dispatcher.keys.max_waiting) =
                (QueueBy::PartitionKey, max_waiting.get());
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.input.has_ended && self.dispatcher.running.is_empty() && self.dispatcher.waiting_count() == 0
    }

    /// Returns an upper bound on the number of futures that may still finish, or `None` if `source` is still open and
    /// has no upper bound. The steps use this for their `size_hint`.
    pub(super) fn max_remaining(&self, source: &impl Stream) -> Option<usize> {
        let buffered =
            self.dispatcher.running.len() + self.dispatcher.waiting_count() + self.dispatcher.keys.resequencer.len();
        let has_source = self.dispatcher.keys.resequencer.is_source_open() && !self.input.has_ended;
        if has_source { source.size_hint().1?.checked_add(buffered) } else { Some(buffered) }
    }

    /// Releases the held slot and the key queue of a delivery that will not be restarted in that slot.
    pub(super) fn free_slot(&mut self, slot: HeldSlot) {
        self.dispatcher.slots.release(slot.shard);
        self.release_queue(slot.queue);
    }

    /// Frees the slot of a refused delivery whose shard is suspended, that is, paused or with its lease in doubt.
    ///
    /// A delivery with a key is nacked. A delivery without a key queues for a slot with the other deliveries of its
    /// shard, because a nacked record could not be redelivered after the end of the input.
    pub(super) fn suspend(&mut self, slot: HeldSlot, delivery: Delivery<T>) {
        if slot.queue.is_none() {
            self.dispatcher.wait_for_slot(slot.shard, SlotWaiter::new(delivery, StartKind::Keyless));
        } else {
            nack_unstarted(delivery);
        }
        self.free_slot(slot);
    }

    /// Starts futures for the source's deliveries, and polls for the next future to finish or the next error of the
    /// source. Returns `Ready(None)` once the step has ended.
    ///
    /// The caller must pass the key queue of a finished future to [`release_queue`](Self::release_queue), or keep it
    /// for a retry. If `poll_source` is given a resequencer, it must poll the source through that resequencer.
    #[inline]
    pub(super) fn poll_finished<E>(
        &mut self,
        mut poll_source: impl FnMut(Option<&mut Resequencer<T>>, &mut Context<'_>) -> DeliveryPoll<T, E>,
        f: &mut impl MakeFuture<T, Fut>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<FinishedOutput<Fut>, E>>>
    where
        Fut: Future,
    {
        // 1. Check the close deadline first, because a future that blocks its thread would delay the close (L9).
        if !self.dispatcher.running.is_empty() && self.input.is_drain_expired() {
            ready!(self.poll_drain_expired(cx));
            return Poll::Ready(self.take_job_error(&mut poll_source, cx).map(Err));
        }
        let is_held_back = poll_scope::poll_held_back(cx);
        if self.dispatcher.keys.has_queues() {
            self.dispatcher.keys.apply_outcomes(cx);
        }
        // Becomes `false` once the input has no more items in this poll.
        let mut has_input = !self.input.has_ended;
        // The number of futures that were running when they were last polled and all were pending.
        let mut pending = None;
        loop {
            // 2. Waiting deliveries are older than any new input, so they get the free slots first.
            if self.dispatcher.keys.has_queues() || self.dispatcher.slots.waiting() > 0 {
                self.dispatcher.start_waiting(f);
            }
            // 3. Return finished futures before taking an item that would have to wait. That way a step whose futures
            //    finish immediately queues nothing, and receives long runs from one shard.
            let has_capacity = has_input && !is_held_back && self.dispatcher.has_capacity_for_next();
            if !has_capacity && let Poll::Ready(finished) = self.poll_futures(has_input, &mut pending, cx) {
                return Poll::Ready(Some(Ok(finished)));
            }
            if has_input {
                // 4. Poll the input even while the step is full, so that upstream calls keep running (B11).
                has_input = self.take_input(has_capacity, &mut poll_source, f, cx)?;
            } else if self.dispatcher.needs_recheck_timer() {
                // 5. There is nothing to start or take, so wait. Use a timer if nothing else would wake the task.
                ready!(self.poll_recheck(cx));
                has_input = !self.input.has_ended;
            } else {
                ready!(self.poll_idle(is_held_back, cx));
                return Poll::Ready(self.take_job_error(&mut poll_source, cx).map(Err));
            }
        }
    }

    /// Polls the running futures, and returns the next output after releasing its slot.
    ///
    /// `pending` is the number of futures that were running when all were last found pending, and avoids redundant
    /// polls. While the step `has_input`, the futures are polled only once. After that, they are polled again only if
    /// more futures have started.
    #[inline]
    fn poll_futures(
        &mut self,
        has_input: bool,
        pending: &mut Option<usize>,
        cx: &mut Context<'_>,
    ) -> Poll<FinishedOutput<Fut>>
    where
        Fut: Future,
    {
        // The siblings of a redelivered part must be queued before that part finishes, or later records would overtake
        // them.
        let input_goes_first =
            has_input && (pending.is_some() || self.dispatcher.keys.split_parts == SplitPartsState::InRedelivery);
        if input_goes_first || *pending == Some(self.dispatcher.running.len()) {
            return Poll::Pending;
        }
        if let Poll::Ready(finished) = self.dispatcher.poll_running(cx) {
            return Poll::Ready(finished);
        }
        *pending = Some(self.dispatcher.running.len());
        Poll::Pending
    }

    /// Polls the input according to the slots' demand, and starts or queues the delivery that it yields. Returns
    /// whether the caller should poll the input again in this poll of the step.
    #[inline]
    fn take_input<E>(
        &mut self,
        has_capacity: bool,
        poll_source: &mut impl FnMut(Option<&mut Resequencer<T>>, &mut Context<'_>) -> DeliveryPoll<T, E>,
        f: &mut impl MakeFuture<T, Fut>,
        cx: &mut Context<'_>,
    ) -> Result<bool, E> {
        let wants_items = has_capacity || self.dispatcher.keys.split_parts == SplitPartsState::InRedelivery;
        let demand = if wants_items {
            SourceDemand::NewRecords
        } else {
            self.dispatcher.slots.demand(self.dispatcher.keys.queues.waiting_behind_work())
        };
        if demand == SourceDemand::Nothing {
            return Ok(false);
        }
        let is_full = demand == SourceDemand::InFlightOnly;
        let key_order = self.dispatcher.keys.request_upstream_order();
        let resequencer =
            matches!(self.dispatcher.keys.queue_by, QueueBy::Shard).then_some(&mut self.dispatcher.keys.resequencer);
        let polled = self.input.poll(is_full, cx, |cx| poll_source(resequencer, cx));
        _ = key_order.map(drop);
        match polled {
            Poll::Ready(Some(Ok(delivery))) => {
                self.input.on_item(delivery.handle());
                // `has_capacity` applies only to the previous delivery's shard, and a delivery with a key may still
                // have to wait for its key.
                if has_capacity
                    && !self.dispatcher.keys.has_queues()
                    && let Some(shard) = self.dispatcher.slots.cached_index(delivery.handle())
                {
                    self.dispatcher.start(shard, delivery, StartKind::Keyless, f);
                } else {
                    self.dispatcher.accept(delivery, is_full, self.input.stopped_shards(), f);
                }
                Ok(true)
            }
            Poll::Ready(Some(Err(error))) => {
                self.dispatcher.advance_frontiers_on_error();
                Err(error)
            }
            Poll::Ready(None) => {
                self.input.on_end();
                self.input.announce_end(self.dispatcher.running.len() + self.dispatcher.waiting_count());
                self.dispatcher.keys.on_input_end(cx);
                Ok(false)
            }
            // A key queue may have started to wait for a redelivery since the last check.
            Poll::Pending => Ok(self.dispatcher.keys.apply_outcomes(cx)),
        }
    }

    /// Waits for the recheck timer. Then gives suspended shards another turn, nacks the waiting parts of failed
    /// records, and returns `Ready`.
    #[cold]
    fn poll_recheck(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let at = *self.recheck_at.get_or_insert_with(|| Instant::now() + MAX_RECHECK_INTERVAL);
        ready!(self.timer.poll(at, cx));
        self.recheck_at = None;
        self.dispatcher.slots.resume();
        self.dispatcher.keys.nack_failed_parts();
        Poll::Ready(())
    }

    /// Waits while the step can neither start a future nor take an item. Returns `Ready` once the step has ended,
    /// because all work is done or the drain of a close has expired.
    fn poll_idle(&mut self, is_held_back: bool, cx: &mut Context<'_>) -> Poll<()> {
        let has_work = !self.dispatcher.running.is_empty() || is_held_back && self.dispatcher.waiting_count() > 0;
        if self.input.has_ended && !has_work {
            self.input.set_saturated(false);
            self.input.announce_end(0);
            if let Some(blocked @ 1..) = self.dispatcher.keys.blocked_at_end.replace(0) {
                self.input.warn_of_blocked_items(blocked);
            }
            return Poll::Ready(());
        }
        self.dispatcher.slots.on_idle(is_held_back);
        self.poll_drain_expired(cx)
    }

    /// Returns `Ready` once the step has made no progress for too long after the end of the input. The futures are then
    /// cancelled, and the step has ended (B9).
    ///
    /// Call this whenever the step is pending. `backlog` counts the deliveries that the caller holds for a retry.
    pub(super) fn poll_progress_timeout(&mut self, backlog: RetryBacklog, cx: &mut Context<'_>) -> Poll<()> {
        self.yield_point.reset();
        self.input.set_saturated(!poll_scope::is_held_back() && self.dispatcher.slots.is_saturated());
        let RetryBacklog { retries, refused, has_timed_out } = backlog;
        let calls = self.dispatcher.running.len() + retries + refused;
        let awaited = if poll_scope::is_held_back() {
            DrainWait::FullDownstreamStep
        } else if !self.input.has_ended && self.dispatcher.slots.has_free() && self.dispatcher.waiting_count() == 0 {
            // This step still accepts items, so an upstream step must be delaying the end of the input.
            DrainWait::BusyUpstreamStep
        } else if retries > 0 && self.input.is_ending() {
            DrainWait::HandleRetries
        } else if refused > 0 {
            DrainWait::OverloadedSink
        } else if calls > 0 && self.input.is_ending() {
            DrainWait::HandleCalls { has_more: self.dispatcher.waiting_count() > 0 || !self.input.has_ended }
        } else if calls > 0 {
            DrainWait::CallsBeforeEnding { has_timed_out }
        } else {
            DrainWait::PausedShard
        };
        ready!(self.input.poll_progress_timeout(awaited, Some(calls + self.dispatcher.waiting_count()), cx));
        cancel_calls(|| self.cancel());
        Poll::Ready(())
    }

    /// Returns `Ready` once the futures have outlasted the drain of a close. The futures are then cancelled, and the
    /// step has ended (L9).
    fn poll_drain_expired(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        ready!(self.input.poll_drain_expired(!self.dispatcher.running.is_empty(), cx));
        self.has_abandoned_source = !self.input.has_ended;
        self.cancel();
        Poll::Ready(())
    }

    /// Returns the last item of a failed bounded read, which a step that was cancelled has not received yet. Without
    /// it, the loop that reads this step would end with `Ok`. Does not wait, because an upstream step may hang.
    #[cold]
    fn take_job_error<E>(
        &mut self,
        poll_source: &mut impl FnMut(Option<&mut Resequencer<T>>, &mut Context<'_>) -> DeliveryPoll<T, E>,
        cx: &mut Context<'_>,
    ) -> Option<E> {
        if !mem::take(&mut self.has_abandoned_source) || !self.input.has_unreported_outcome() {
            return None;
        }
        // The task's budget must not make the source pending, because there is no second poll.
        let mut next = unconstrained(poll_fn(|cx| poll_source(None, cx)));
        loop {
            match next.poll_unpin(cx) {
                Poll::Ready(Some(Ok(delivery))) => nack_unstarted(delivery),
                Poll::Ready(Some(Err(error))) => return Some(error),
                Poll::Ready(None) | Poll::Pending => return None,
            }
        }
    }

    /// Drops all running futures, nacks the waiting deliveries, and marks the input as ended. Called when the step
    /// gives up because a drain has expired, or because it makes no progress after the end of its input.
    fn cancel(&mut self) {
        shielded(|| self.dispatcher.running.clear());
        self.dispatcher.nack_waiting();
        self.input.on_end();
    }

    /// Releases the key queue of a delivery whose work has ended, and counts that as progress. The key's next delivery
    /// may then start, unless this delivery was nacked.
    #[inline]
    pub(super) fn release_queue(&mut self, queue: BusyQueue) {
        self.input.no_progress.reset();
        // The step is about to yield an item. The time until its next poll is spent in its consumer, so it does not
        // count as saturation.
        if !self.input.is_ending() {
            self.input.set_saturated(false);
        }
        let Some(tracked) = queue else { return };
        self.dispatcher.keys.on_work_finished(&tracked);
        if tracked.outcome() == RecordOutcome::Nacked {
            self.dispatcher.keys.nack_failed_parts();
        }
    }
}

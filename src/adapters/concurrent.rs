//! Runs a future for each delivery: up to `n` concurrently, and one at a time per key.
//!
//! [`KeyedExecutor`] polls a source and runs the futures. A delivery is [`waiting`] first for its key, in
//! [`key_order`], then for one of the [`slots`], and is then [`running`]. [`buffer_by`] turns the results into a
//! stream.
//!
//! The decision logic is pure: [`key_queues`] decides which delivery may start, [`slot_turns`] which waiting shard gets
//! the next slot, and [`prefetch`] how many items a step keeps waiting.

pub(crate) mod buffer_by;
pub(super) mod key_order;
mod key_queues;
mod key_wait_limit;
pub(super) mod prefetch;
mod probed_keys;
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

use self::{
    key_order::{KeyOrder, QueueBy, SplitPartsState},
    probed_keys::ProbedKeys,
    running::RunningFutures,
    slot_queue::ItemKind,
    slots::{ShardIndex, Slots, SourceDemand, TimeoutKind},
    waiting::{BusyQueue, KeyWaiter, SlotWaiter, StartKind},
};
use super::order::resequencer::Resequencer;
use crate::{
    config::timing::MAX_RECHECK_INTERVAL,
    delivery::{
        Delivery,
        step::{
            AssignmentStatus, DeliveryPoll, DrainWait, OpenReadGuard, RecordOutcome, StartFrontiers, StartPhase,
            StepInput, StepRetryState, StepRole, admit_start, cancel_calls, nack_unstarted, poll_scope,
        },
    },
    util::{timer::Timer, yielding::YieldPoint},
};

/// A function that creates the future for a delivery. For a retry, it also receives the state from the earlier calls.
pub(super) trait MakeFuture<T, Fut>: FnMut(Delivery<T>, Option<Box<StepRetryState>>) -> Fut {}

impl<T, Fut, F: FnMut(Delivery<T>, Option<Box<StepRetryState>>) -> Fut> MakeFuture<T, Fut> for F {}

/// Runs the futures of one step, and queues the deliveries that cannot start yet.
pub(super) struct KeyedExecutor<T, Fut> {
    running: RunningFutures<Fut, Occupied>,
    pub(super) keys: KeyOrder<T>,
    probed: ProbedKeys<T>,
    slots: Slots<SlotWaiter<T>>,
    frontiers: StartFrontiers,
    pub(super) input: StepInput,
    /// Whether the drain of a close has just ended the step before its source had ended.
    has_abandoned_source: bool,
    /// The caller must poll this before each [`poll_finished`](Self::poll_finished).
    pub(super) yield_point: YieldPoint,
    /// When to next check the conditions that have no waker. See [`needs_recheck_timer`](Self::needs_recheck_timer).
    recheck_at: Option<Instant>,
    timer: Timer,
}

/// A future's output, with the key queue that its delivery keeps busy.
type FinishedOutput<Fut> = (<Fut as Future>::Output, BusyQueue);

/// The slot and the key queue that a refused delivery keeps between two calls.
#[must_use]
pub(super) struct HeldSlot {
    shard: ShardIndex,
    queue: BusyQueue,
}

/// Counts the deliveries that the executor's caller holds for a retry.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RetryBacklog {
    pub(super) retries: usize,
    /// The number of deliveries that wait in a [`HeldSlot`].
    pub(super) refused: usize,
    /// Whether the last failure was a timeout.
    pub(super) has_timed_out: bool,
}

/// What a running future occupies until it finishes.
struct Occupied {
    queue: BusyQueue,
    shard: ShardIndex,
    /// Keeps the read open also while the future is dropped, which may nack the record.
    _open_read: Option<OpenReadGuard>,
}

impl<T, Fut> KeyedExecutor<T, Fut> {
    /// Creates an executor with `n` slots, or one slot if `n` is 0. `max_items` is the maximum number of items that the
    /// input will yield, if known.
    pub(super) fn new(max_items: Option<usize>, role: StepRole, queue_by: QueueBy<T>, n: usize) -> Self {
        let mut input = StepInput::new(role);
        input.set_length(max_items);
        let mut keys = KeyOrder::new(queue_by);
        keys.reorder_detector.is_last_step = role == StepRole::Handle;
        Self {
            running: RunningFutures::new(),
            keys,
            probed: ProbedKeys::new(),
            slots: Slots::new(n.max(1), input.stopped_shards().clone()),
            frontiers: StartFrontiers::default(),
            input,
            has_abandoned_source: false,
            yield_point: if role == StepRole::Handle { YieldPoint::within_poll() } else { YieldPoint::between_items() },
            recheck_at: None,
            timer: Timer::default(),
        }
    }

    /// Records the user's limit on how long a future may take. The caller has to enforce the timeout.
    pub(super) fn set_timeout(&mut self, timeout: Duration) {
        self.input.drain_policy.call_timeout = Some(timeout);
        self.slots.timeout = TimeoutKind::Chosen;
    }

    /// Records that the caller enforces a timeout of its own choice. That says nothing about how long a future should
    /// take, so it does not prolong a drain.
    pub(super) fn set_default_timeout(&mut self) {
        self.input.drain_policy.call_timeout = Some(Duration::ZERO);
        self.slots.timeout = TimeoutKind::Default;
    }

    /// Makes the step keep the order of each partition key if a later step has asked for that.
    #[inline]
    pub(super) fn follow_requested_order(&mut self) {
        if let Some(max_waiting) = poll_scope::requested_key_order() {
            (self.keys.queue_by, self.keys.max_waiting) = (QueueBy::PartitionKey, max_waiting.get());
        }
    }

    /// Nacks the deliveries whose futures have not started, when the step is cancelled or dropped. Call this before the
    /// source is dropped.
    pub(super) fn nack_waiting(&mut self) {
        self.slots.clear();
        self.probed = ProbedKeys::new();
        self.keys.queues.take_all().for_each(drop);
        self.keys.resequencer.clear();
    }

    pub(super) fn running_count(&self) -> usize {
        self.running.len()
    }

    /// Returns the number of deliveries that wait for their key or for a slot.
    pub(super) fn waiting_count(&self) -> usize {
        self.keys.queues.len() + self.probed.waiting_count() + self.slots.waiting()
    }

    /// Returns whether a slot is free for some shard. Always `false` while a downstream step is full.
    #[inline]
    pub(super) fn has_slot(&self) -> bool {
        self.slots.has_free() && !poll_scope::is_held_back()
    }

    /// Returns whether the source has ended and all futures have finished.
    pub(super) fn is_done(&self) -> bool {
        self.input.has_ended && self.running.is_empty() && self.waiting_count() == 0
    }

    /// Returns an upper bound on the number of futures that may still finish, or `None` if `source` is still open and
    /// has no upper bound. The steps use this for their `size_hint`.
    pub(super) fn max_remaining(&self, source: &impl Stream) -> Option<usize> {
        let buffered = self.running.len() + self.waiting_count() + self.keys.resequencer.len();
        let has_source = self.keys.resequencer.is_source_open() && !self.input.has_ended;
        if has_source { source.size_hint().1?.checked_add(buffered) } else { Some(buffered) }
    }

    /// Retries a delivery that has kept its key queue busy. The future starts immediately if the delivery's shard may
    /// take a slot and nothing else waits for one. Otherwise it queues, so that slow retries starve no other delivery.
    pub(super) fn retry(
        &mut self,
        delivery: Delivery<T>,
        retry_state: StepRetryState,
        queue: BusyQueue,
        f: &mut impl MakeFuture<T, Fut>,
    ) {
        let shard = self.slots.register_shard(delivery.handle());
        let start = StartKind::Retry(Box::new(retry_state), queue);
        if self.slots.can_acquire(shard) && self.slots.waiting() == 0 {
            self.start(shard, delivery, start, f);
        } else {
            self.wait_for_slot(shard, SlotWaiter::new(delivery, start));
        }
    }

    /// Reacquires the slot of a delivery whose future has just finished, and keeps its key queue busy. Call this before
    /// the next poll, which could give the slot to another delivery.
    pub(super) fn hold_slot(&mut self, delivery: &Delivery<T>, queue: BusyQueue) -> HeldSlot {
        HeldSlot { shard: self.slots.reacquire(delivery.handle()), queue }
    }

    /// Starts another future for a delivery, in the slot that the delivery already holds. If a probe of its key is
    /// running, the delivery gives the slot up and waits.
    pub(super) fn restart_in_slot(
        &mut self,
        slot: HeldSlot,
        delivery: Delivery<T>,
        retry_state: StepRetryState,
        f: &mut impl MakeFuture<T, Fut>,
    ) {
        if !delivery.is_probe() && slot.queue.as_ref().is_some_and(|it| self.probed.is_running(it.queue_id)) {
            self.slots.release(slot.shard);
            return self.probed.wait(SlotWaiter::new(delivery, StartKind::Retry(Box::new(retry_state), slot.queue)));
        }
        let open_read = OpenReadGuard::for_shard(delivery.handle());
        let future = f(delivery, Some(Box::new(retry_state)));
        self.running.push(future, Occupied { queue: slot.queue, shard: slot.shard, _open_read: open_read });
    }

    /// Releases the held slot and the key queue of a delivery that will not be restarted in that slot.
    pub(super) fn free_slot(&mut self, slot: HeldSlot) {
        self.slots.release(slot.shard);
        self.release_queue(slot.queue);
    }

    /// Frees the slot of a refused delivery whose shard is suspended, that is, paused or with its lease in doubt.
    ///
    /// A delivery with a key is nacked. A delivery without a key queues for a slot with the other deliveries of its
    /// shard, because a nacked record could not be redelivered after the end of the input.
    pub(super) fn suspend(&mut self, slot: HeldSlot, delivery: Delivery<T>) {
        if slot.queue.is_none() {
            self.wait_for_slot(slot.shard, SlotWaiter::new(delivery, StartKind::Keyless));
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
        if !self.running.is_empty() && self.input.is_drain_expired() {
            ready!(self.poll_drain_expired(cx));
            return Poll::Ready(self.take_job_error(&mut poll_source, cx).map(Err));
        }
        let is_held_back = poll_scope::poll_held_back(cx);
        if self.keys.has_queues() {
            self.keys.apply_outcomes(cx);
        }
        // Becomes `false` once the input has no more items in this poll.
        let mut has_input = !self.input.has_ended;
        // The number of futures that were running when they were last polled and all were pending.
        let mut pending = None;
        loop {
            // 2. Waiting deliveries are older than any new input, so they get the free slots first.
            if self.keys.has_queues() || self.slots.waiting() > 0 {
                self.start_waiting(f);
            }
            // 3. Return finished futures before taking an item that would have to wait. That way a step whose futures
            //    finish immediately queues nothing, and receives long runs from one shard.
            let has_capacity = has_input && !is_held_back && self.has_capacity_for_next();
            if !has_capacity && let Poll::Ready(finished) = self.poll_futures(has_input, &mut pending, cx) {
                return Poll::Ready(Some(Ok(finished)));
            }
            if has_input {
                // 4. Poll the input even while the step is full, so that upstream calls keep running (B11).
                has_input = self.take_input(has_capacity, &mut poll_source, f, cx)?;
            } else if self.needs_recheck_timer() {
                // 5. There is nothing to start or take, so wait. Use a timer if nothing else would wake the task.
                ready!(self.poll_recheck(cx));
                has_input = !self.input.has_ended;
            } else {
                ready!(self.poll_idle(is_held_back, cx));
                return Poll::Ready(self.take_job_error(&mut poll_source, cx).map(Err));
            }
        }
    }

    /// Starts waiting deliveries while slots are available. Deliveries whose key has become free are dispatched first,
    /// and then the shards take turns.
    #[inline(never)]
    fn start_waiting(&mut self, f: &mut impl MakeFuture<T, Fut>) {
        while self.has_slot() {
            if let Some((queue, queued)) = self.keys.queues.pop_ready() {
                self.dispatch_queued(queue, queued, f);
            } else if let Some((shard, next)) = self.slots.take_turn()
                && let Some(delivery) = &next.buffered.delivery
            {
                let status = delivery.handle().status();
                if next.waits_out_suspension(status) {
                    self.slots.suspend(shard);
                } else if let Some(ready) = self.slots.pop(shard) {
                    self.start_or_nack(shard, ready, status, f);
                }
            } else {
                break;
            }
        }
        // Without this, two key queues could deadlock, each holding a part of the record whose redelivery the other
        // awaits.
        if self.keys.needs_failed_parts_scan {
            self.keys.nack_failed_parts();
        }
        self.keys.queues.wait_limit.resume(self.keys.max_waiting, || self.slots.shard_count());
    }

    /// Returns whether the next delivery can probably start immediately. Assumes that it is from the same shard as the
    /// previous delivery, as most deliveries are. If not, the step first polls its running futures, and may ask its
    /// source to hold back.
    #[inline]
    fn has_capacity_for_next(&self) -> bool {
        let has_backlog = self.slots.waiting() > 0 || self.keys.queues.wait_limit.has_stopped_shards();
        !has_backlog && self.slots.can_acquire_fast_path()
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
            has_input && (pending.is_some() || self.keys.split_parts == SplitPartsState::InRedelivery);
        if input_goes_first || *pending == Some(self.running.len()) {
            return Poll::Pending;
        }
        if let Poll::Ready((output, Occupied { queue, shard, .. })) =
            poll_scope::with_cleared_scope(|| self.running.poll_finished(cx))
        {
            self.slots.release(shard);
            if let Some(tracked) = &queue
                && self.probed.has_waiting_probe(tracked.queue_id)
            {
                self.resume_probed_key(tracked.queue_id);
            }
            return Poll::Ready((output, queue));
        }
        *pending = Some(self.running.len());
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
        let wants_items = has_capacity || self.keys.split_parts == SplitPartsState::InRedelivery;
        let demand = if wants_items {
            SourceDemand::NewRecords
        } else {
            self.slots.demand(self.keys.queues.waiting_behind_work())
        };
        if demand == SourceDemand::Nothing {
            return Ok(false);
        }
        let is_full = demand == SourceDemand::InFlightOnly;
        let key_order = self.keys.request_upstream_order();
        let resequencer = matches!(self.keys.queue_by, QueueBy::Shard).then_some(&mut self.keys.resequencer);
        let polled = self.input.poll(is_full, cx, |cx| poll_source(resequencer, cx));
        _ = key_order.map(drop);
        match polled {
            Poll::Ready(Some(Ok(delivery))) => {
                self.input.on_item(delivery.handle());
                // `has_capacity` applies only to the previous delivery's shard, and a delivery with a key may still
                // have to wait for its key.
                if has_capacity
                    && !self.keys.has_queues()
                    && let Some(shard) = self.slots.cached_index(delivery.handle())
                {
                    self.start(shard, delivery, StartKind::Keyless, f);
                } else {
                    self.accept(delivery, is_full, f);
                }
                Ok(true)
            }
            Poll::Ready(Some(Err(error))) => {
                self.advance_frontiers_on_error();
                Err(error)
            }
            Poll::Ready(None) => {
                self.input.on_end();
                self.input.announce_end(self.running.len() + self.waiting_count());
                self.keys.on_input_end(cx);
                Ok(false)
            }
            // A key queue may have started to wait for a redelivery since the last check.
            Poll::Pending => Ok(self.keys.apply_outcomes(cx)),
        }
    }

    /// After an error of the source, advances `frontiers` past the keyless deliveries and the retries that wait for a
    /// slot, so that they may still start during a drain (B1). A shard's frontier is the last record that counts as
    /// started in this step.
    ///
    /// The error may close the subscription. Deliveries that arrived before it must still run during that close, or the
    /// next start would hit the same error.
    #[cold]
    fn advance_frontiers_on_error(&mut self) {
        for ready in self.slots.waiting_items().filter(|ready| !matches!(ready.start_kind, StartKind::InQueue(_))) {
            if let Some(delivery) = &ready.buffered.delivery {
                self.frontiers.advance_to(delivery.handle().key());
            }
        }
    }

    /// Returns whether items wait for an event that wakes no task. There are two such events: a shard's suspension
    /// ends, or a sibling of a waiting part fails in another step. That step may then wait for the record's redelivery,
    /// which cannot happen until this step nacks its waiting part.
    fn needs_recheck_timer(&self) -> bool {
        self.slots.has_suspended()
            || self.keys.split_parts != SplitPartsState::NotSeen && self.keys.queues.is_awaiting_redelivery()
    }

    /// Waits for the recheck timer. Then gives suspended shards another turn, nacks the waiting parts of failed
    /// records, and returns `Ready`.
    #[cold]
    fn poll_recheck(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let at = *self.recheck_at.get_or_insert_with(|| Instant::now() + MAX_RECHECK_INTERVAL);
        ready!(self.timer.poll(at, cx));
        self.recheck_at = None;
        self.slots.resume();
        self.keys.nack_failed_parts();
        Poll::Ready(())
    }

    /// Waits while the step can neither start a future nor take an item. Returns `Ready` once the step has ended,
    /// because all work is done or the drain of a close has expired.
    fn poll_idle(&mut self, is_held_back: bool, cx: &mut Context<'_>) -> Poll<()> {
        let has_work = !self.running.is_empty() || is_held_back && self.waiting_count() > 0;
        if self.input.has_ended && !has_work {
            self.input.set_saturated(false);
            self.input.announce_end(0);
            if let Some(blocked @ 1..) = self.keys.blocked_at_end.replace(0) {
                self.input.warn_of_blocked_items(blocked);
            }
            return Poll::Ready(());
        }
        self.slots.on_idle(is_held_back);
        self.poll_drain_expired(cx)
    }

    /// Returns `Ready` once the step has made no progress for too long after the end of the input. The futures are then
    /// cancelled, and the step has ended (B9).
    ///
    /// Call this whenever the step is pending. `backlog` counts the deliveries that the caller holds for a retry.
    pub(super) fn poll_progress_timeout(&mut self, backlog: RetryBacklog, cx: &mut Context<'_>) -> Poll<()> {
        self.yield_point.reset();
        self.input.set_saturated(!poll_scope::is_held_back() && self.slots.is_saturated());
        if self.input.is_open() {
            self.input.slow_drain.reset();
            return Poll::Pending;
        }
        let RetryBacklog { retries, refused, has_timed_out } = backlog;
        let calls = self.running.len() + retries + refused;
        let awaited = if poll_scope::is_held_back() {
            DrainWait::FullDownstreamStep
        } else if !self.input.has_ended && self.slots.has_free() && self.waiting_count() == 0 {
            // This step still accepts items, so an upstream step must be delaying the end of the input.
            DrainWait::BusyUpstreamStep
        } else if retries > 0 && self.input.role == StepRole::Handle {
            DrainWait::HandleRetries
        } else if refused > 0 {
            DrainWait::OverloadedSink
        } else if calls > 0 && self.input.role == StepRole::Handle {
            DrainWait::HandleCalls { has_more: self.waiting_count() > 0 || !self.input.has_ended }
        } else if calls > 0 {
            DrainWait::CallsBeforeHandle { has_timed_out }
        } else {
            DrainWait::PausedShard
        };
        ready!(self.input.poll_progress_timeout(awaited, calls + self.waiting_count(), cx));
        cancel_calls(|| self.cancel());
        Poll::Ready(())
    }

    /// Returns `Ready` once the futures have outlasted the drain of a close. The futures are then cancelled, and the
    /// step has ended (L9).
    fn poll_drain_expired(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        ready!(self.input.poll_drain_expired(!self.running.is_empty(), cx));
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
        self.running.clear();
        self.nack_waiting();
        self.input.on_end();
    }

    /// Releases the key queue of a delivery whose work has ended, and counts that as progress. The key's next delivery
    /// may then start, unless this delivery was nacked.
    #[inline]
    pub(super) fn release_queue(&mut self, queue: BusyQueue) {
        self.input.no_progress.reset();
        // The step is about to yield an item. The time until its next poll is spent in its consumer, so it does not
        // count as saturation.
        if self.input.role != StepRole::Handle {
            self.input.set_saturated(false);
        }
        let Some(tracked) = queue else { return };
        if tracked.record_key.record_id.is_probe() {
            return self.resume_probed_key(tracked.queue_id);
        }
        self.keys.on_work_finished(&tracked);
        if tracked.outcome() == RecordOutcome::Nacked {
            self.keys.nack_failed_parts();
        }
    }

    /// Queues for a slot whatever has waited for the future of this key to end: a probe, or the deliveries behind one.
    #[cold]
    fn resume_probed_key(&mut self, queue: u64) {
        for waiter in self.probed.on_end(queue) {
            let Some(delivery) = &waiter.buffered.delivery else { continue };
            let shard = self.slots.register_shard(delivery.handle());
            self.wait_for_slot(shard, waiter);
        }
    }

    /// Returns whether a future for a record of this key queue is running.
    #[cold]
    fn is_running(&self, queue: u64) -> bool {
        self.running.any_tag(|occupied| occupied.queue.as_ref().is_some_and(|tracked| tracked.queue_id == queue))
    }

    /// Dispatches an entry of a key queue whose key has become free. A delivery starts or queues for a slot. A
    /// placeholder, which keeps the queue position of a part that was nacked, has no work to run, so it finishes
    /// immediately.
    fn dispatch_queued(&mut self, queue: u64, queued: KeyWaiter<T>, f: &mut impl MakeFuture<T, Fut>) {
        let (buffered, is_orphan) = match queued {
            KeyWaiter::Placeholder(tracked) => return self.keys.on_work_finished(&tracked),
            KeyWaiter::Delivery { buffered, is_orphan } => (buffered, is_orphan),
        };
        let ready = SlotWaiter { buffered, start_kind: StartKind::InQueue(queue), is_orphan };
        let Some(delivery) = &ready.buffered.delivery else { return };
        let shard = self.slots.register_shard(delivery.handle());
        if self.can_start_immediately(shard) {
            let status = delivery.handle().status();
            self.start_or_nack(shard, ready, status, f);
        } else {
            self.wait_for_slot(shard, ready);
        }
    }

    /// Returns whether a delivery of `shard` can start without queueing: nothing else waits for a slot, no downstream
    /// step is full, and the shard may take a slot.
    fn can_start_immediately(&self, shard: ShardIndex) -> bool {
        self.slots.waiting() == 0 && !poll_scope::is_held_back() && self.slots.can_acquire(shard)
    }

    /// Queues a delivery until its shard gets a slot. A bounded read stays open meanwhile, because the delivery may
    /// still be nacked.
    #[inline]
    fn wait_for_slot(&mut self, shard: ShardIndex, mut ready: SlotWaiter<T>) {
        let Some(delivery) = &ready.buffered.delivery else { return };
        let kind = if delivery.is_redelivery() { ItemKind::Retry } else { ItemKind::New };
        ready.buffered.keep_read_open();
        self.slots.push(shard, ready, kind);
    }

    /// Starts a delivery that may have waited, or nacks it if its record will be delivered again anyway, by this
    /// instance or by the shard's next owner. A nacked record blocks its key queue until it is redelivered.
    fn start_or_nack(
        &mut self,
        shard: ShardIndex,
        ready: SlotWaiter<T>,
        status: AssignmentStatus,
        f: &mut impl MakeFuture<T, Fut>,
    ) {
        let SlotWaiter { mut buffered, start_kind, is_orphan } = ready;
        let Some(mut delivery) = buffered.delivery.take() else { return };
        // Keyless records usually start immediately without updating `frontiers`, so catch up here.
        if !matches!(start_kind, StartKind::InQueue(_))
            && let Some(record) = self.slots.last_started(shard)
        {
            self.frontiers.advance_to(record);
        }
        let is_admitted =
            is_orphan || admit_start(delivery.handle(), StartPhase::SlotAcquired(&mut self.frontiers, status));
        if is_admitted && !delivery.is_abandoned_part() {
            return self.start(shard, delivery, start_kind, f);
        }
        let queue = match start_kind {
            StartKind::Keyless | StartKind::Probe(_) => None,
            StartKind::InQueue(queue) => Some(delivery.track_outcome(&self.keys.outcome_watch, queue)),
            StartKind::Retry(_, queue) => queue,
        };
        nack_unstarted(delivery);
        self.slots.remove_if_unused(shard);
        if let Some(tracked) = queue {
            self.keys.on_work_finished(&tracked);
        }
    }

    /// Takes a slot for `shard` and starts the delivery's future. For the first call of a delivery with a key, also
    /// checks the record order and starts tracking the record's outcome for the key queue.
    #[inline(always)]
    #[expect(clippy::inline_always, reason = "a call would copy each delivery, and branch on a known `StartKind`")]
    fn start(
        &mut self,
        shard: ShardIndex,
        mut delivery: Delivery<T>,
        start: StartKind,
        f: &mut impl MakeFuture<T, Fut>,
    ) {
        let must_wait = matches!(start, StartKind::Probe(queue) if self.is_running(queue))
            || start.queue_id().is_some_and(|queue| self.probed.is_running(queue));
        if must_wait {
            self.probed.wait(SlotWaiter::new(delivery, start));
            return self.slots.remove_if_unused(shard);
        }
        let (busy_queue, retry_state) = match start {
            StartKind::Keyless => (None, None),
            StartKind::Probe(_) if delivery.is_outdated_probe() => {
                delivery.nack_unseen();
                return self.slots.remove_if_unused(shard);
            }
            StartKind::Probe(queue) => {
                self.probed.on_start(queue);
                (Some(delivery.track_outcome(&self.keys.outcome_watch, queue)), None)
            }
            StartKind::InQueue(queue) => {
                self.keys.reorder_detector.record_start(queue, &delivery);
                (Some(delivery.track_outcome(&self.keys.outcome_watch, queue)), None)
            }
            StartKind::Retry(retry_state, queue) => (queue, Some(retry_state)),
        };
        let open_read = OpenReadGuard::for_shard(delivery.handle());
        self.slots.acquire(shard, delivery.handle().key().record_id);
        self.running.push(f(delivery, retry_state), Occupied { queue: busy_queue, shard, _open_read: open_read });
    }

    /// Routes a new delivery from the input: dispatches it if it has no key or its key is free, and otherwise adds it
    /// to its key queue. Applies backpressure to the shard if too many of its deliveries wait for a key.
    ///
    /// `is_full` means that the delivery arrived although the step had requested its source to hold back.
    #[inline(never)]
    fn accept(&mut self, delivery: Delivery<T>, is_full: bool, f: &mut impl MakeFuture<T, Fut>) {
        if self.keys.refuses_shuffled(&delivery) {
            return delivery.nack_unseen();
        }
        if !delivery.is_redelivery() {
            self.slots.record_arrival(delivery.handle(), is_full);
        }
        let queue = match self.keys.assign_queue(&delivery) {
            Ok(Some(queue)) if delivery.is_probe() => {
                return self.accept_unqueued(delivery, StartKind::Probe(queue), f);
            }
            Ok(Some(queue)) => queue,
            Ok(None) => return self.accept_unqueued(delivery, StartKind::Keyless, f),
            Err(panicked) => return panicked.nack(delivery),
        };
        let shard = delivery.handle().clone();
        if let Some(queued) = self.keys.acquire_or_enqueue(queue, delivery) {
            return self.dispatch_queued(queue, queued, f);
        }
        self.keys.queues.wait_limit.stop_if_full(
            &shard,
            self.keys.max_waiting,
            self.slots.shard_count(),
            self.input.stopped_shards(),
        );
    }

    /// Starts a delivery that waits in no key queue, or queues it for a slot if it cannot start immediately.
    fn accept_unqueued(&mut self, delivery: Delivery<T>, start: StartKind, f: &mut impl MakeFuture<T, Fut>) {
        let shard = self.slots.register_shard(delivery.handle());
        if self.can_start_immediately(shard) {
            self.start(shard, delivery, start, f);
        } else {
            self.wait_for_slot(shard, SlotWaiter::new(delivery, start));
        }
    }
}

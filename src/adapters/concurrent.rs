//! Runs a future for each delivery: up to `n` at once, and one at a time for each key.
//!
//! [`KeyedWork`] polls a source and runs the futures. A delivery is [`waiting`] first for its key, in the
//! [`key_order`], and then for one of the [`slots`]. [`buffer_by`] makes a stream of the results.
//!
//! The decisions are pure: [`key_queues`] says which delivery may start, [`slot_turns`] which of the waiting shards
//! gets the next slot, and [`lead`] how many items a step keeps waiting.

pub(crate) mod buffer_by;
mod kept_slot;
pub(super) mod key_order;
mod key_queues;
mod key_room;
pub(super) mod lead;
mod slot_queue;
mod slot_turns;
mod slots;
pub(super) mod waiting;

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use futures::{Stream, StreamExt, stream::FuturesUnordered};
use pin_project::pin_project;
use tokio::time::{Duration, Instant};

use self::{
    key_order::{KeyOrder, Parts, QueueBy},
    slot_queue::ItemKind,
    slots::{Demand, ShardIndex, Slots},
    waiting::{BusyQueue, Queued, Ready, Start},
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

/// Makes the future of a delivery. A retry also gets what the earlier calls have left.
pub(super) trait MakeFuture<T, Fut>: FnMut(Delivery<T>, Option<Box<StepRetryState>>) -> Fut {}

impl<T, Fut, F: FnMut(Delivery<T>, Option<Box<StepRetryState>>) -> Fut> MakeFuture<T, Fut> for F {}

/// The futures of one step, and the deliveries that wait for one.
pub(super) struct KeyedWork<T, Fut> {
    running: FuturesUnordered<TrackedWork<Fut>>,
    pub(super) keys: KeyOrder<T>,
    slots: Slots<Ready<T>>,
    frontiers: StartFrontiers,
    pub(super) input: StepInput,
    /// The caller polls this before each [`poll_finished`](Self::poll_finished).
    pub(super) yield_point: YieldPoint,
    /// When to check on the waits whose end wakes nobody.
    recheck_at: Option<Instant>,
    timer: Timer,
}

/// The output of a future, with the queue of its delivery.
type Finished<Fut> = (<Fut as Future>::Output, BusyQueue);

/// The slot and the queue of a delivery between two of its futures.
#[must_use]
pub(super) struct HeldSlot {
    shard: ShardIndex,
    queue: BusyQueue,
}

/// The deliveries that wait with the caller for another future.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct KeptItems {
    pub(super) retries: usize,
    /// How many wait in a [`HeldSlot`].
    pub(super) refused: usize,
    /// The last failure was a timeout.
    pub(super) has_timed_out: bool,
}

/// A future with the settlement of its delivery.
#[pin_project]
struct TrackedWork<Fut> {
    #[pin]
    future: Fut,
    settlement: BusyQueue,
    shard: ShardIndex,
    // The last field: the future may nack the record when it is dropped.
    _work: Option<OpenReadGuard>,
}

impl<Fut: Future> Future for TrackedWork<Fut> {
    type Output = (Finished<Fut>, ShardIndex);

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        let result = ready!(this.future.poll(cx));
        Poll::Ready(((result, this.settlement.take()), *this.shard))
    }
}

impl<T, Fut> KeyedWork<T, Fut> {
    /// `length` is the most items that the input will yield, if it states that.
    pub(super) fn new(length: Option<usize>, role: StepRole, queue_by: QueueBy<T>, n: usize) -> Self {
        let mut input = StepInput::new(role);
        input.set_length(length);
        let mut keys = KeyOrder::new(queue_by);
        keys.overtaking.is_last_step = role == StepRole::Handle;
        Self {
            running: FuturesUnordered::new(),
            keys,
            slots: Slots::new(n.max(1), input.stopped_shards().clone()),
            frontiers: StartFrontiers::default(),
            input,
            yield_point: if role == StepRole::Handle { YieldPoint::within_poll() } else { YieldPoint::between_items() },
            recheck_at: None,
            timer: Timer::default(),
        }
    }

    /// Sets how long a future may take. The caller enforces that.
    pub(super) fn set_timeout(&mut self, timeout: Duration) {
        self.input.drain_policy.call_timeout = Some(timeout);
        self.slots.has_timeout = true;
    }

    /// Nacks the deliveries whose futures have not started. Call it while the source lives.
    pub(super) fn nack_waiting(&mut self) {
        self.slots.clear();
        self.keys.queues.clear().for_each(drop);
        self.keys.resequencer.clear();
    }

    pub(super) fn running(&self) -> usize {
        self.running.len()
    }

    /// How many deliveries wait for their key or for a slot.
    pub(super) fn waiting(&self) -> usize {
        self.keys.queues.len() + self.slots.waiting()
    }

    /// Whether another future of some shard may start. None does while a later step is full.
    #[inline]
    pub(super) fn has_slot(&self) -> bool {
        self.slots.has_free() && !poll_scope::is_held_back()
    }

    /// Whether the source has ended and all futures have finished.
    pub(super) fn is_done(&self) -> bool {
        self.input.has_ended && self.running.is_empty() && self.waiting() == 0
    }

    /// The most futures that may still finish.
    pub(super) fn most(&self, source: &impl Stream) -> Option<usize> {
        let here = self.running.len() + self.waiting() + self.keys.resequencer.len();
        let has_source = self.keys.resequencer.has_source() && !self.input.has_ended;
        if has_source { source.size_hint().1?.checked_add(here) } else { Some(here) }
    }

    /// Starts another future for a delivery whose queue was not released, once its shard may have a slot.
    pub(super) fn retry(
        &mut self,
        delivery: Delivery<T>,
        earlier: StepRetryState,
        queue: BusyQueue,
        f: &mut impl MakeFuture<T, Fut>,
    ) {
        let shard = self.slots.enter(delivery.handle());
        let start = Start::Retry(Box::new(earlier), queue);
        if self.slots.allows(shard) && !self.slots.is_awaited_by_others(shard) {
            self.start(shard, delivery, start, f);
        } else {
            self.wait_for_slot(shard, Ready::new(delivery, start));
        }
    }

    /// Keeps the slot and the queue of a delivery whose future has just finished. Call this before the next poll.
    pub(super) fn hold_slot(&mut self, delivery: &Delivery<T>, queue: BusyQueue) -> HeldSlot {
        HeldSlot { shard: self.slots.take_back(delivery.handle()), queue }
    }

    /// Starts another future for a delivery in the slot that it holds.
    pub(super) fn restart(
        &mut self,
        slot: HeldSlot,
        delivery: Delivery<T>,
        earlier: StepRetryState,
        f: &mut impl MakeFuture<T, Fut>,
    ) {
        let work = OpenReadGuard::for_shard(delivery.handle());
        let future = f(delivery, Some(Box::new(earlier)));
        self.running.push(TrackedWork { future, settlement: slot.queue, shard: slot.shard, _work: work });
    }

    /// Frees the slot and the queue of a delivery that gets no other future.
    pub(super) fn free_slot(&mut self, slot: HeldSlot) {
        self.slots.release(slot.shard);
        self.release(slot.queue);
    }

    /// Frees the slot of a delivery whose shard is suspended. Without a key, the delivery then waits like any other one
    /// of that shard: after the end of the input, no redelivery could bring it back.
    pub(super) fn suspend(&mut self, slot: HeldSlot, delivery: Delivery<T>) {
        if slot.queue.is_none() {
            self.wait_for_slot(slot.shard, Ready::new(delivery, Start::Keyless));
        } else {
            nack_unstarted(delivery);
        }
        self.free_slot(slot);
    }

    /// The next future that finishes, or the next error of the source. `poll_source` may get a resequencer to poll
    /// the source through.
    #[inline]
    pub(super) fn poll_finished<E>(
        &mut self,
        mut poll_source: impl FnMut(Option<&mut Resequencer<T>>, &mut Context<'_>) -> DeliveryPoll<T, E>,
        f: &mut impl MakeFuture<T, Fut>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Finished<Fut>, E>>>
    where
        Fut: Future,
    {
        // 1. The deadline of a close comes first, because a future that blocks its thread would put it off (L9).
        if !self.running.is_empty() && self.input.is_drain_expired() {
            return self.poll_overdue(cx).map(|()| None);
        }
        let is_held_back = poll_scope::poll_held_back(cx);
        if self.keys.has_queues() {
            self.keys.apply_settlements(cx);
        }
        // False once the input has nothing more for this poll.
        let mut has_input = !self.input.has_ended;
        // How many futures ran when they were last found pending.
        let mut pending = None;
        loop {
            // 2. What waits is older than what the input has, so it takes the free slots first.
            if self.keys.has_queues() || self.slots.waiting() > 0 {
                self.start_waiting(f);
            }
            // 3. Finished futures go before an item that would have to wait. So a step whose futures end at once
            // queues nothing, and gets long runs of one shard.
            let has_room = has_input && !is_held_back && self.has_room_for_the_next();
            if !has_room && let Poll::Ready(finished) = self.poll_futures(has_input, &mut pending, cx) {
                return Poll::Ready(Some(Ok(finished)));
            }
            if has_input {
                // 4. The input is polled also while the step is full, so that the calls of earlier steps run on (B11).
                has_input = self.take_input(has_room, &mut poll_source, f, cx)?;
            } else if self.has_silent_waits() {
                // 5. With nothing to start or take, the step waits: on a timer, if nothing else would wake it.
                ready!(self.poll_recheck(cx));
                has_input = !self.input.has_ended;
            } else {
                return self.poll_idle(is_held_back, cx).map(|()| None);
            }
        }
    }

    /// Starts what waits and may start.
    #[inline(never)]
    fn start_waiting(&mut self, f: &mut impl MakeFuture<T, Fut>) {
        while self.has_slot() {
            if let Some((queue, queued)) = self.keys.queues.next() {
                self.leave_queue(queue, queued, f);
            } else if let Some((shard, next)) = self.slots.take_turn()
                && let Some(delivery) = &next.buffered.delivery
            {
                let standing = delivery.handle().status();
                if next.stays(standing) {
                    self.slots.suspend(shard);
                } else if let Some(ready) = self.slots.pop(shard) {
                    self.start_or_nack(shard, ready, standing, f);
                }
            } else {
                break;
            }
        }
        // Otherwise two queues could each hold a part of the record that the other one waits for.
        if self.keys.has_new_wait {
            self.keys.release_failed_parts();
        }
        self.keys.queues.room.resume(self.keys.max_waiting, || self.slots.shard_count());
    }

    /// Whether the next delivery is likely to find room. Most deliveries are of the same shard as the one before.
    #[inline]
    fn has_room_for_the_next(&self) -> bool {
        let is_crowded = self.slots.waiting() > 0 || self.keys.queues.room.has_stopped_a_shard();
        !is_crowded && self.slots.surely_allows_the_last_shard()
    }

    /// The next future that has finished. The futures are polled once while the step `has_input`, and afterwards again
    /// if more have started since they were `pending`.
    #[inline]
    fn poll_futures(
        &mut self,
        has_input: bool,
        pending: &mut Option<usize>,
        cx: &mut Context<'_>,
    ) -> Poll<Finished<Fut>>
    where
        Fut: Future,
    {
        // The siblings of a redelivered part have to queue before it finishes, or later records would overtake them.
        let input_goes_first = has_input && (pending.is_some() || self.keys.parts == Parts::AmidRedelivery);
        if input_goes_first || *pending == Some(self.running.len()) {
            return Poll::Pending;
        }
        if let Poll::Ready(Some((finished, shard))) =
            poll_scope::with_cleared_scope(|| self.running.poll_next_unpin(cx))
        {
            self.slots.release(shard);
            return Poll::Ready(finished);
        }
        *pending = Some(self.running.len());
        Poll::Pending
    }

    /// Polls the input for as much as the slots demand, and takes its item. False if it has no more for this poll.
    #[inline]
    fn take_input<E>(
        &mut self,
        has_room: bool,
        poll_source: &mut impl FnMut(Option<&mut Resequencer<T>>, &mut Context<'_>) -> DeliveryPoll<T, E>,
        f: &mut impl MakeFuture<T, Fut>,
        cx: &mut Context<'_>,
    ) -> Result<bool, E> {
        let wants_items = has_room || self.keys.parts == Parts::AmidRedelivery;
        let demand = if wants_items { Demand::NewRecords } else { self.slots.demand(self.keys.queues.behind_work()) };
        if demand == Demand::Nothing {
            return Ok(false);
        }
        let is_full = demand == Demand::WhatStepsHold;
        let resequencer = matches!(self.keys.queue_by, QueueBy::Shard).then_some(&mut self.keys.resequencer);
        match self.input.poll(is_full, cx, |cx| poll_source(resequencer, cx)) {
            Poll::Ready(Some(Ok(delivery))) => {
                self.input.on_item(delivery.handle());
                // `has_room` speaks only of the shard before, and a delivery with a key may have to wait for that.
                if has_room
                    && !self.keys.has_queues()
                    && let Some(shard) = self.slots.last_index(delivery.handle())
                {
                    self.start(shard, delivery, Start::Keyless, f);
                } else {
                    self.accept(delivery, is_full, f);
                }
                Ok(true)
            }
            Poll::Ready(Some(Err(error))) => {
                self.keep_what_precedes_an_error();
                Err(error)
            }
            Poll::Ready(None) => {
                self.input.on_end();
                self.input.announce_end(self.running.len() + self.waiting());
                self.keys.end(cx);
                Ok(false)
            }
            // A queue may have begun to wait since the last check.
            Poll::Pending => Ok(self.keys.apply_settlements(cx)),
        }
    }

    /// An error may close the subscription. What has come before it still gets its future then, or else the next start
    /// would meet the same error.
    #[cold]
    fn keep_what_precedes_an_error(&mut self) {
        for ready in self.slots.items().filter(|ready| !matches!(ready.start, Start::InQueue(_))) {
            if let Some(delivery) = &ready.buffered.delivery {
                self.frontiers.advance_to(delivery.handle().key());
            }
        }
    }

    /// Whether items wait for something that wakes nobody: that their shard is no longer suspended, or that a sibling
    /// fails in another step, which may wait for their record.
    fn has_silent_waits(&self) -> bool {
        self.slots.has_suspended() || self.keys.parts != Parts::NoneSoFar && self.keys.queues.is_awaiting()
    }

    /// Ready once it has checked on those waits.
    #[cold]
    fn poll_recheck(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let at = *self.recheck_at.get_or_insert_with(|| Instant::now() + MAX_RECHECK_INTERVAL);
        ready!(self.timer.poll(at, cx));
        self.recheck_at = None;
        self.slots.resume();
        self.keys.release_failed_parts();
        Poll::Ready(())
    }

    /// Waits while the step can start nothing and take nothing. Ready once the step has ended.
    fn poll_idle(&mut self, is_held_back: bool, cx: &mut Context<'_>) -> Poll<()> {
        let has_work = !self.running.is_empty() || is_held_back && self.waiting() > 0;
        if self.input.has_ended && !has_work {
            self.input.set_saturated(false);
            self.input.announce_end(0);
            if let Some(blocked @ 1..) = self.keys.blocked.replace(0) {
                self.input.warn_of_blocked_items(blocked);
            }
            return Poll::Ready(());
        }
        self.slots.note_idle(is_held_back);
        self.poll_overdue(cx)
    }

    /// Ready once the step has made no progress for too long after the end of the input. Its futures are cancelled
    /// then, and the step has ended (B9). Call it whenever the step is pending, with what the caller keeps.
    pub(super) fn poll_standstill(&mut self, kept: KeptItems, cx: &mut Context<'_>) -> Poll<()> {
        self.yield_point.reset();
        self.input.set_saturated(!poll_scope::is_held_back() && self.slots.are_the_limit());
        if self.input.is_open() {
            self.input.slow_drain.reset();
            return Poll::Pending;
        }
        let KeptItems { retries, refused, has_timed_out } = kept;
        let calls = self.running.len() + retries + refused;
        let awaited = if poll_scope::is_held_back() {
            DrainWait::LaterStep
        } else if !self.input.has_ended && self.slots.has_free() && self.waiting() == 0 {
            // A step that still takes items does not keep the end of the input from reaching it.
            DrainWait::EarlierStep
        } else if retries > 0 && self.input.role == StepRole::Handle {
            DrainWait::HandleRetries
        } else if refused > 0 {
            DrainWait::OverloadedSink
        } else if calls > 0 && self.input.role == StepRole::Handle {
            DrainWait::HandleCalls { has_more: self.waiting() > 0 || !self.input.has_ended }
        } else if calls > 0 {
            DrainWait::Calls { has_timed_out }
        } else {
            DrainWait::PausedShard
        };
        ready!(self.input.poll_progress_timeout(awaited, calls + self.waiting(), cx));
        cancel_calls(|| self.cancel());
        Poll::Ready(())
    }

    /// Ready once the futures have outlasted a close. They are cancelled then, and the step has ended (L9).
    fn poll_overdue(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        ready!(self.input.poll_drain_expired(!self.running.is_empty(), cx));
        self.cancel();
        Poll::Ready(())
    }

    fn cancel(&mut self) {
        self.running.clear();
        self.nack_waiting();
        self.input.on_end();
    }

    /// Lets a queue go on, unless its delivery was nacked.
    #[inline]
    pub(super) fn release(&mut self, queue: BusyQueue) {
        self.input.no_progress.reset();
        // The step is about to yield an item, and the time until its next poll is that of its consumer.
        if self.input.role != StepRole::Handle {
            self.input.set_saturated(false);
        }
        let Some(settlement) = queue else { return };
        self.keys.finish(&settlement);
        if settlement.outcome() == RecordOutcome::Nacked {
            self.keys.release_failed_parts();
        }
    }

    /// Goes on with an entry whose turn it is in its queue.
    fn leave_queue(&mut self, queue: u64, queued: Queued<T>, f: &mut impl MakeFuture<T, Fut>) {
        let (buffered, is_orphan) = match queued {
            Queued::Placeholder(settlement) => return self.keys.finish(&settlement),
            Queued::Delivery { buffered, is_orphan } => (buffered, is_orphan),
        };
        let ready = Ready { buffered, start: Start::InQueue(queue), is_orphan };
        let Some(delivery) = &ready.buffered.delivery else { return };
        let shard = self.slots.enter(delivery.handle());
        if self.may_start_at_once(shard) {
            let standing = delivery.handle().status();
            self.start_or_nack(shard, ready, standing, f);
        } else {
            self.wait_for_slot(shard, ready);
        }
    }

    fn may_start_at_once(&self, shard: ShardIndex) -> bool {
        self.slots.waiting() == 0 && !poll_scope::is_held_back() && self.slots.allows(shard)
    }

    #[inline]
    fn wait_for_slot(&mut self, shard: ShardIndex, mut ready: Ready<T>) {
        let Some(delivery) = &ready.buffered.delivery else { return };
        let kind = if delivery.is_redelivery() { ItemKind::Again } else { ItemKind::New };
        ready.buffered.keep_read_open();
        self.slots.push(shard, ready, kind);
    }

    /// Starts a delivery that may have waited, unless its record comes again anyway: here, or at the next owner of its
    /// shard. The record then blocks its queue until it does.
    fn start_or_nack(
        &mut self,
        shard: ShardIndex,
        ready: Ready<T>,
        standing: AssignmentStatus,
        f: &mut impl MakeFuture<T, Fut>,
    ) {
        let Ready { mut buffered, start, is_orphan } = ready;
        let Some(mut delivery) = buffered.delivery.take() else { return };
        // Records without a key mostly start at once, and do not tell the frontiers.
        if !matches!(start, Start::InQueue(_))
            && let Some(record) = self.slots.last_begun(shard)
        {
            self.frontiers.advance_to(record);
        }
        let is_wanted =
            is_orphan || admit_start(delivery.handle(), StartPhase::SlotAcquired(&mut self.frontiers, standing));
        if is_wanted && !delivery.has_failed_sibling() {
            return self.start(shard, delivery, start, f);
        }
        let queue = match start {
            Start::Keyless => None,
            Start::InQueue(queue) => Some(delivery.track_outcome(&self.keys.watch, queue)),
            Start::Retry(_, queue) => queue,
        };
        nack_unstarted(delivery);
        self.slots.remove_if_idle(shard);
        if let Some(settlement) = queue {
            self.keys.finish(&settlement);
        }
    }

    #[inline(always)]
    #[expect(clippy::inline_always, reason = "a call would copy each delivery, and branch on a known `Start`")]
    fn start(&mut self, shard: ShardIndex, mut delivery: Delivery<T>, start: Start, f: &mut impl MakeFuture<T, Fut>) {
        let (settlement, earlier) = match start {
            Start::Keyless => (None, None),
            Start::InQueue(queue) => {
                self.keys.overtaking.note_start(queue, &delivery);
                (Some(delivery.track_outcome(&self.keys.watch, queue)), None)
            }
            Start::Retry(earlier, queue) => (queue, Some(earlier)),
        };
        let work = OpenReadGuard::for_shard(delivery.handle());
        self.slots.take(shard, delivery.handle().key().record_id);
        self.running.push(TrackedWork { future: f(delivery, earlier), settlement, shard, _work: work });
    }

    /// Lets a delivery go on if its queue is free, else queues it. The step may have asked for none, as it `is_full`.
    #[inline(never)]
    fn accept(&mut self, delivery: Delivery<T>, is_full: bool, f: &mut impl MakeFuture<T, Fut>) {
        if !delivery.is_redelivery() {
            self.slots.arrived(delivery.handle(), is_full);
        }
        let queue = match self.keys.assign(&delivery) {
            Ok(Some(queue)) => queue,
            Ok(None) => return self.accept_keyless(delivery, f),
            Err(panicked) => return panicked.nack(delivery),
        };
        let shard = delivery.handle().clone();
        if let Some(queued) = self.keys.arrive(queue, delivery) {
            return self.leave_queue(queue, queued, f);
        }
        self.keys.queues.room.stop_if_full(
            &shard,
            self.keys.max_waiting,
            self.slots.shard_count(),
            self.input.stopped_shards(),
        );
    }

    fn accept_keyless(&mut self, delivery: Delivery<T>, f: &mut impl MakeFuture<T, Fut>) {
        let shard = self.slots.enter(delivery.handle());
        if self.may_start_at_once(shard) {
            self.start(shard, delivery, Start::Keyless, f);
        } else {
            self.wait_for_slot(shard, Ready::new(delivery, Start::Keyless));
        }
    }
}

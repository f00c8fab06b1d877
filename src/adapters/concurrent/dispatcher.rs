//! Takes each delivery of a step through its key queue and the queue for a slot, and starts its future.

use std::task::{Context, Poll, ready};

use super::{
    FinishedOutput, MakeFuture,
    key_order::{KeyOrder, SplitPartsState},
    running::RunningFutures,
    slot_queue::ItemKind,
    slots::{ShardIndex, Slots},
    waiting::{BusyQueue, KeyWaiter, SlotWaiter, StartKind},
};
use crate::delivery::{
    Delivery,
    step::{
        AssignmentStatus, OpenReadGuard, StartFrontiers, StartPhase, StepRetryState, StoppedShards, admit_start,
        nack_unstarted, poll_scope,
    },
};

/// The running futures of one step, and the deliveries that cannot start yet.
pub(in crate::adapters) struct Dispatcher<T, Fut> {
    pub(super) running: RunningFutures<Fut, Occupied>,
    pub(in crate::adapters) keys: KeyOrder<T>,
    pub(super) slots: Slots<SlotWaiter<T>>,
    frontiers: StartFrontiers,
}

/// The slot and the key queue that a refused delivery keeps between two calls.
#[must_use]
pub(in crate::adapters) struct HeldSlot {
    pub(super) shard: ShardIndex,
    pub(super) queue: BusyQueue,
}

/// What a running future occupies until it finishes.
pub(super) struct Occupied {
    pub(super) queue: BusyQueue,
    pub(super) shard: ShardIndex,
    /// Keeps the read open also while the future is dropped, which may nack the record.
    _open_read: Option<OpenReadGuard>,
}

impl<T, Fut> Dispatcher<T, Fut> {
    pub(super) fn new(keys: KeyOrder<T>, slots: Slots<SlotWaiter<T>>) -> Self {
        Self { running: RunningFutures::new(), keys, slots, frontiers: StartFrontiers::default() }
    }

    /// Polls for the next future to finish, and releases its slot.
    #[inline]
    pub(super) fn poll_running(&mut self, cx: &mut Context<'_>) -> Poll<FinishedOutput<Fut>>
    where
        Fut: Future,
    {
        let (output, Occupied { queue, shard, .. }) =
            ready!(poll_scope::with_cleared_scope(|| self.running.poll_finished(cx)));
        self.slots.release(shard);
        Poll::Ready((output, queue))
    }

    /// Nacks the deliveries whose futures have not started, when the step is cancelled or dropped. Call this before the
    /// source is dropped.
    pub(in crate::adapters) fn nack_waiting(&mut self) {
        self.slots.clear();
        self.keys.queues.take_all().for_each(drop);
        self.keys.resequencer.clear();
    }

    pub(in crate::adapters) fn running_count(&self) -> usize {
        self.running.len()
    }

    pub(in crate::adapters) fn waiting_count(&self) -> usize {
        self.keys.queues.len() + self.slots.waiting()
    }

    /// Returns whether a slot is free for some shard. Always `false` while a downstream step is full.
    #[inline]
    pub(in crate::adapters) fn has_slot(&self) -> bool {
        self.slots.has_free() && !poll_scope::is_held_back()
    }

    /// Returns whether the next delivery can probably start immediately. Assumes that it is from the same shard as the
    /// previous delivery, as most deliveries are. If not, the step first polls its running futures, and may ask its
    /// source to hold back.
    #[inline]
    pub(super) fn has_capacity_for_next(&self) -> bool {
        let has_backlog = self.slots.waiting() > 0 || self.keys.queues.wait_limit.has_stopped_shards();
        !has_backlog && self.slots.can_acquire_fast_path()
    }

    /// Returns whether items wait for an event that wakes no task. There are two such events: a shard's suspension
    /// ends, or a sibling of a waiting part fails in another step. That step may then wait for the record's redelivery,
    /// which cannot happen until this step nacks its waiting part.
    pub(super) fn needs_recheck_timer(&self) -> bool {
        self.slots.has_suspended()
            || self.keys.split_parts != SplitPartsState::NotSeen && self.keys.queues.is_awaiting_redelivery()
    }

    /// Routes a new delivery from the input: dispatches it if it has no key or its key is free, and otherwise adds it
    /// to its key queue. Applies backpressure to the shard if too many of its deliveries wait for a key.
    ///
    /// `is_full` means that the delivery arrived although the step had requested its source to hold back.
    #[inline(never)]
    pub(super) fn accept(
        &mut self,
        delivery: Delivery<T>,
        is_full: bool,
        stopped_shards: &StoppedShards,
        f: &mut impl MakeFuture<T, Fut>,
    ) {
        if self.keys.refuses_shuffled(&delivery) {
            return delivery.nack_unseen();
        }
        if !delivery.is_redelivery() {
            self.slots.record_arrival(delivery.handle(), is_full);
        }
        let queue = match self.keys.assign_queue(&delivery) {
            Ok(Some(queue)) => queue,
            Ok(None) => return self.start_or_queue(delivery, StartKind::Keyless, f),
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
            stopped_shards,
        );
    }

    /// Starts a delivery that waits in no key queue: one without a key, or a retry. It starts immediately if its shard
    /// may take a slot and nothing else waits for one. Otherwise it queues, so that slow retries starve no other
    /// delivery.
    #[inline(always)]
    #[expect(clippy::inline_always, reason = "a call would copy each delivery, and branch on a known `StartKind`")]
    pub(in crate::adapters) fn start_or_queue(
        &mut self,
        delivery: Delivery<T>,
        start: StartKind,
        f: &mut impl MakeFuture<T, Fut>,
    ) {
        let shard = self.slots.register_shard(delivery.handle());
        if self.can_start_immediately(shard) {
            self.start(shard, delivery, start, f);
        } else {
            self.wait_for_slot(shard, SlotWaiter::new(delivery, start));
        }
    }

    /// Reacquires the slot of a delivery whose future has just finished, and keeps its key queue busy. Call this before
    /// the next poll, which could give the slot to another delivery.
    pub(in crate::adapters) fn hold_slot(&mut self, delivery: &Delivery<T>, queue: BusyQueue) -> HeldSlot {
        HeldSlot { shard: self.slots.reacquire(delivery.handle()), queue }
    }

    /// Starts another future for a delivery, in the slot that the delivery already holds.
    pub(in crate::adapters) fn restart_in_slot(
        &mut self,
        slot: HeldSlot,
        delivery: Delivery<T>,
        retry_state: StepRetryState,
        f: &mut impl MakeFuture<T, Fut>,
    ) {
        let open_read = OpenReadGuard::for_shard(delivery.handle());
        let future = f(delivery, Some(Box::new(retry_state)));
        self.running.push(future, Occupied { queue: slot.queue, shard: slot.shard, _open_read: open_read });
    }

    /// Starts waiting deliveries while slots are available. Deliveries whose key has become free are dispatched first,
    /// and then the shards take turns.
    #[inline(never)]
    pub(super) fn start_waiting(&mut self, f: &mut impl MakeFuture<T, Fut>) {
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

    /// After an error of the source, advances `frontiers` past the keyless deliveries and the retries that wait for a
    /// slot, so that they may still start during a drain (B1). A shard's frontier is the last record that counts as
    /// started in this step.
    ///
    /// The error may close the subscription. Deliveries that arrived before it must still run during that close, or the
    /// next start would hit the same error.
    #[cold]
    pub(super) fn advance_frontiers_on_error(&mut self) {
        for ready in self.slots.waiting_items().filter(|ready| !matches!(ready.start_kind, StartKind::InQueue(_))) {
            if let Some(delivery) = &ready.buffered.delivery {
                self.frontiers.advance_to(delivery.handle().key());
            }
        }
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

    fn can_start_immediately(&self, shard: ShardIndex) -> bool {
        self.slots.waiting() == 0 && !poll_scope::is_held_back() && self.slots.can_acquire(shard)
    }

    /// Queues a delivery until its shard gets a slot. A bounded read stays open meanwhile, because the delivery may
    /// still be nacked.
    #[inline]
    pub(super) fn wait_for_slot(&mut self, shard: ShardIndex, mut ready: SlotWaiter<T>) {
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
        if is_admitted && !delivery.is_abandoned_part() && !delivery.is_outdated_probe() {
            return self.start(shard, delivery, start_kind, f);
        }
        let queue = match start_kind {
            StartKind::Keyless => None,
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
    pub(super) fn start(
        &mut self,
        shard: ShardIndex,
        mut delivery: Delivery<T>,
        start: StartKind,
        f: &mut impl MakeFuture<T, Fut>,
    ) {
        let (busy_queue, retry_state) = match start {
            StartKind::Keyless => (None, None),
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
}

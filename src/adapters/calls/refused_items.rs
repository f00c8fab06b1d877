//! The items that an overloaded sink has refused in `handle` or `map_retrying`. Each keeps its slot and its key (B13).

use std::{
    convert::identity,
    task::{Context, Poll},
};

use tokio::time::{Duration, Instant};

use crate::{
    adapters::{
        concurrent::{HeldSlot, KeyedExecutor, MakeFuture},
        overload_queue::OverloadQueue,
    },
    config::{redelivery::NackReason, timing::INITIAL_ITEM_BACKOFF},
    delivery::{
        Delivery,
        step::{BufferedDelivery, OverloadBackoff, SavedAttempts, StepEvent, StepRetryState, nack_unstarted},
    },
    util::timer::Timer,
};

struct RefusedItem<T> {
    held: BufferedDelivery<T>,
    saved_attempts: Option<SavedAttempts>,
    overload: OverloadBackoff,
    slot: HeldSlot,
}

impl<T> RefusedItem<T> {
    /// Whether no call is allowed for now, or another part has failed the record.
    fn is_retry_cancelled(&self) -> bool {
        self.overload.is_interrupted() || self.held.delivery.as_ref().is_some_and(Delivery::has_failed_sibling)
    }

    fn should_wake_early(&self, now: Instant) -> bool {
        self.is_retry_cancelled() || self.held.delivery.as_ref().is_some_and(|delivery| delivery.is_too_old(now))
    }

    /// Starts the next call, or frees the slot.
    fn retry_or_release<Fut>(
        mut self,
        work: &mut KeyedExecutor<T, Fut>,
        call: &mut impl MakeFuture<T, Fut>,
        now: Instant,
    ) {
        let is_cancelled = self.is_retry_cancelled();
        let Some(delivery) = self.held.delivery.take() else { return work.free_slot(self.slot) };
        if is_cancelled {
            // A suspension ends the retries of an item that has failed, too (A14).
            if self.saved_attempts.is_none() && delivery.handle().is_suspended() && !delivery.has_failed_sibling() {
                return work.suspend(self.slot, delivery);
            }
            nack_unstarted(delivery);
        } else if let Some(delivery) = self.overload.expire_if_too_old(delivery, now) {
            let retry_state = StepRetryState { saved_attempts: self.saved_attempts, overload: Some(self.overload) };
            return work.restart_in_slot(self.slot, delivery, retry_state, call);
        }
        work.free_slot(self.slot);
    }
}

/// The refused items of one step. Dropping them nacks their deliveries without an attempt.
pub(super) struct RefusedItems<T> {
    queue: OverloadQueue<RefusedItem<T>>,
    /// A call has succeeded since the last check.
    has_new_success: bool,
    timer: Timer,
}

impl<T> RefusedItems<T> {
    pub(super) fn new() -> Self {
        Self { queue: OverloadQueue::new(), has_new_success: false, timer: Timer::default() }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.queue.len()
    }

    /// Keeps an item that was just refused, for `retry_after` at least.
    pub(super) fn add(
        &mut self,
        delivery: Delivery<T>,
        slot: HeldSlot,
        retry_state: StepRetryState,
        (reason, retry_after): (NackReason, Duration),
    ) {
        let now = Instant::now();
        delivery.handle().report(StepEvent::Overloaded(1, &reason));
        let mut overload = retry_state
            .overload
            .unwrap_or_else(|| OverloadBackoff::start(delivery.handle(), INITIAL_ITEM_BACKOFF, now));
        let delay = overload.on_refusal(delivery.handle(), reason, retry_after, now);
        let mut held = BufferedDelivery::new(delivery);
        held.keep_read_open();
        self.has_new_success = false;
        self.queue.add(RefusedItem { held, saved_attempts: retry_state.saved_attempts, overload, slot }, delay, now);
    }

    /// Notes a call that has succeeded.
    #[inline]
    pub(super) fn on_success(&mut self) {
        self.has_new_success = true;
    }

    /// Goes on with the items whose pause is over. Call this before any other call starts.
    pub(super) fn restart_due<Fut>(&mut self, work: &mut KeyedExecutor<T, Fut>, call: &mut impl MakeFuture<T, Fut>) {
        let now = Instant::now();
        if std::mem::take(&mut self.has_new_success)
            && let Some(mut item) = self.queue.pop_early_retry(now)
        {
            item.overload.on_early_retry(now);
            item.retry_or_release(work, call, now);
        }
        while let Some(item) = self.queue.pop_due(now, identity, |item| item.should_wake_early(now)) {
            item.retry_or_release(work, call, now);
        }
    }

    /// Waits until a pause may be over.
    pub(super) fn poll_due(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.queue.due_at(identity).map_or(Poll::Pending, |at| self.timer.poll(at, cx))
    }

    /// Nacks all items of a step that has ended.
    pub(super) fn nack_all(&mut self) {
        self.queue.clear();
    }
}

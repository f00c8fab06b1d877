//! Holds the items that an overloaded sink has refused in `handle` or `map_retrying`. Each item keeps its slot and its
//! key during the backoff (B13).
//!
//! **A successful call lets an item that has been refused for a long time retry early.** If the sink limits concurrent
//! calls, new items take its capacity as soon as it becomes free. Refused items, and their checkpoints, would then wait
//! for the whole backlog. An early retry only changes which item calls first.

use tokio::time::{Duration, Instant};

use crate::{
    adapters::{
        concurrent::{HeldSlot, KeyedExecutor, MakeFuture},
        wait_queue::WaitQueue,
    },
    config::{
        redelivery::NackReason,
        timing::{INITIAL_ITEM_BACKOFF, MAX_RECHECK_INTERVAL},
    },
    delivery::{
        Delivery,
        step::{BufferedDelivery, OverloadBackoff, SavedAttempts, StepEvent, StepRetryState, nack_unstarted},
    },
};

/// A refused delivery that waits in its slot for the next call.
struct RefusedItem<T> {
    held: BufferedDelivery<T>,
    saved_attempts: Option<SavedAttempts>,
    overload: OverloadBackoff,
    slot: HeldSlot,
}

impl<T> RefusedItem<T> {
    /// Returns whether the retry must not run, because the shard currently allows no calls or another part of the
    /// record has failed.
    fn is_retry_cancelled(&self) -> bool {
        self.overload.is_interrupted() || self.held.delivery.as_ref().is_some_and(Delivery::is_abandoned_part)
    }

    /// Returns whether to end the backoff early, because the retry is cancelled or the record has exceeded `max_age`.
    fn should_wake_early(&self, now: Instant) -> bool {
        self.is_retry_cancelled() || self.held.delivery.as_ref().is_some_and(|delivery| delivery.is_too_old(now))
    }

    /// Starts the next call for an item that an overloaded sink has refused, in the slot that the item holds. Frees the
    /// slot instead if the retry is cancelled or the record has exceeded `max_age`.
    fn retry_or_release<Fut>(
        mut self,
        work: &mut KeyedExecutor<T, Fut>,
        call: &mut impl MakeFuture<T, Fut>,
        now: Instant,
    ) {
        let is_cancelled = self.is_retry_cancelled();
        let Some(delivery) = self.held.delivery.take() else { return work.free_slot(self.slot) };
        if is_cancelled {
            // Only an item without a failed attempt can wait out a suspension. For an item that has failed, a
            // suspension ends the retries (A14).
            if self.saved_attempts.is_none() && delivery.handle().is_suspended() && !delivery.is_abandoned_part() {
                return work.suspend(self.slot, delivery);
            }
            nack_unstarted(delivery);
        } else if let Some(delivery) = self.overload.expire_if_too_old(delivery, now) {
            let retry_state = StepRetryState { saved_attempts: self.saved_attempts, overload: Some(self.overload) };
            return work.dispatcher.restart_in_slot(self.slot, delivery, retry_state, call);
        }
        work.free_slot(self.slot);
    }
}

/// The refused items of one step. Dropping this nacks their deliveries without using an attempt.
pub(super) struct RefusedItems<T> {
    queue: WaitQueue<RefusedItem<T>>,
    /// Whether a call has succeeded since the last refusal and the last [`restart_due`](Self::restart_due).
    has_new_success: bool,
}

impl<T> RefusedItems<T> {
    pub(super) fn new() -> Self {
        Self { queue: WaitQueue::new(MAX_RECHECK_INTERVAL), has_new_success: false }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.queue.len()
    }

    /// Queues an item that the sink has just refused, and reports the overload. The item's backoff is at least
    /// `retry_after`.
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
        let item = RefusedItem { held, saved_attempts: retry_state.saved_attempts, overload, slot };
        self.queue.push(item, delay.until, Some(delay.early_retry_at), now);
    }

    /// Records a successful call, which may let a refused item retry early.
    #[inline]
    pub(super) fn on_success(&mut self) {
        self.has_new_success = true;
    }

    /// Retries or releases the items whose backoff has ended. After a successful call, also retries one item early if
    /// it has been refused for a long time. Call this before starting any other call.
    pub(super) fn restart_due<Fut>(&mut self, work: &mut KeyedExecutor<T, Fut>, call: &mut impl MakeFuture<T, Fut>) {
        let now = Instant::now();
        if std::mem::take(&mut self.has_new_success)
            && let Some(mut item) = self.queue.pop_early(now)
        {
            item.overload.on_early_retry(now);
            item.retry_or_release(work, call, now);
        }
        while let Some(item) = self.queue.pop(now, Some, |item| item.should_wake_early(now)) {
            item.retry_or_release(work, call, now);
        }
    }

    /// Returns when an item's backoff may have ended.
    pub(super) fn next_wake(&self) -> Option<Instant> {
        self.queue.next_wake(Some)
    }

    pub(super) fn nack_all(&mut self) {
        self.queue.drain().for_each(drop);
    }
}

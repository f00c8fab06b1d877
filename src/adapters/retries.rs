//! Holds the items whose call has failed until their step retries them (A9, A14).
//!
//! **During an outage, retries run only as the circuit breaker's probes** (B2). Otherwise every queued item would call
//! the unavailable service every few seconds.
//!
//! The queue needs no separate limit, because its items count against their shard's share of `max_buffered_bytes` (A5).

use std::mem;

use tokio::time::{Duration, Instant};

use super::wait_queue::WaitQueue;
use crate::{
    config::timing::{ASSIGNMENT_RECHECK_INTERVAL, CHECK_ANSWER_POLL_INTERVAL},
    delivery::{
        Delivery,
        step::{Assignment, BufferedDelivery},
    },
};

/// Returns whether a call for `delivery` would be useless or is not allowed. It is useless if the record will be
/// delivered again or set aside anyway, because another part has failed or the shard was revoked. It is not allowed
/// while the shard is suspended.
pub(super) fn should_skip_call<T>(delivery: &Delivery<T>) -> bool {
    let status = delivery.handle().status();
    delivery.is_abandoned_part() || status.assignment == Assignment::Revoked || status.is_suspended
}

/// A delivery that waits for its retry, with the `state` that its step keeps for it. Dropping it nacks the delivery.
struct Retry<T, X> {
    held: BufferedDelivery<T>,
    state: X,
}

impl<T, X> Retry<T, X> {
    /// Returns the delivery if this instance still delivers the records of its shard.
    fn deliverable(&self) -> Option<&Delivery<T>> {
        self.held.delivery.as_ref().filter(|held| held.handle().assignment().allows_delivery())
    }

    /// Returns the delivery if its retry is still wanted.
    fn wanted(&self) -> Option<&Delivery<T>> {
        self.deliverable().filter(|held| !should_skip_call(held))
    }

    /// Returns whether this is a last attempt that waits for the sink's check. That needs no call, so a pause does not
    /// end the wait.
    fn awaits_check(&self) -> bool {
        self.deliverable().is_some_and(Delivery::awaits_check)
    }

    /// Ends the wait. Returns the delivery for its next attempt if `can_retry` is set and the record has exceeded
    /// neither `max_attempts` nor `max_age`. Otherwise nacks the delivery, which keeps the attempts that it has used.
    fn resolve(mut self, can_retry: bool, now: Instant) -> (Option<Delivery<T>>, X) {
        let delivery = self.held.delivery.take().and_then(Delivery::give_up_if_exhausted);
        let mut delivery = delivery.and_then(|delivery| delivery.redeliver_in_place(now));
        if let Some(unwanted) = delivery.take_if(|_| !can_retry) {
            unwanted.nack_unseen();
        }
        (delivery, self.state)
    }
}

/// The pending retries of one step. Dropping this value nacks their deliveries.
pub(super) struct Retries<T, X> {
    queue: WaitQueue<Retry<T, X>>,
    /// Whether this step's last call has failed. If it has not, any outage concerns another function, and the probes
    /// are left to that function.
    is_failing: bool,
}

impl<T, X> Retries<T, X> {
    pub(super) fn new() -> Self {
        Self { queue: WaitQueue::new(ASSIGNMENT_RECHECK_INTERVAL), is_failing: false }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.queue.len()
    }

    /// Queues a retry that is due after `delay`. A bounded read stays open meanwhile.
    pub(super) fn add(&mut self, delivery: Delivery<T>, state: X, delay: Duration) {
        let (mut held, now) = (BufferedDelivery::new(delivery), Instant::now());
        held.keep_read_open();
        self.queue.push(Retry { held, state }, now + delay, None, now);
    }

    /// Records the result of a call. After a success, the retries that wait for a probe are due at once, because the
    /// step may end before the next probe.
    #[inline]
    pub(super) fn on_call_result(&mut self, has_succeeded: bool) {
        if mem::replace(&mut self.is_failing, !has_succeeded) && has_succeeded {
            let now = Instant::now();
            while let Some(retry) = self.queue.pop_early(now) {
                self.queue.push(retry, now, None, now);
            }
        }
    }

    /// Lets the next [`pop`](Self::pop) cancel the retries of shards that are paused or leaving, so that they do not
    /// delay a close.
    pub(super) fn recheck_now(&mut self, now: Instant) {
        self.queue.recheck_now(now);
    }

    /// Removes the next retry that is due or cancelled, and returns its delivery unless that was nacked. Call this
    /// until it returns `None`. A retry is due only if the step `has_slot`.
    pub(super) fn pop(&mut self, has_slot: bool, now: Instant) -> Option<(Option<Delivery<T>>, X)> {
        let is_cancelled = |retry: &mut Retry<T, X>| !retry.awaits_check() && retry.wanted().is_none();
        loop {
            let mut retry = self.queue.pop(now, |until| has_slot.then_some(until), is_cancelled)?;
            if retry.awaits_check() {
                self.queue.push(retry, now + CHECK_ANSWER_POLL_INTERVAL, None, now);
                continue;
            }
            retry.held.delivery = retry.held.delivery.take().and_then(Delivery::give_up_if_exhausted);
            let wanted = retry.wanted().filter(|_| has_slot);
            // An item that will be discarded without a call must not use up a probe.
            let probe = wanted.filter(|delivery| self.is_failing && !delivery.is_too_old(now));
            match (wanted.is_some(), probe.map(|delivery| delivery.handle().try_admit_retry(now))) {
                (_, Some(Err(next_probe))) => self.queue.push(retry, next_probe, Some(now), now),
                (can_retry, _) => return Some(retry.resolve(can_retry, now)),
            }
        }
    }

    /// Returns when [`pop`](Self::pop) may next return a retry.
    pub(super) fn next_wake(&self, has_slot: bool) -> Option<Instant> {
        self.queue.next_wake(|until| has_slot.then_some(until))
    }

    /// Nacks all deliveries, because the step gives up.
    pub(super) fn nack_all(&mut self) {
        self.queue.drain().for_each(|retry| _ = retry.resolve(false, Instant::now()));
    }
}

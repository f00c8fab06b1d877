//! Holds deliveries whose call has failed until their step retries them (A14).
//!
//! **During an outage, retries run only as the circuit breaker's probes** (B2). Otherwise every queued delivery would
//! call the unavailable service every few seconds.
//!
//! The queue needs no separate limit, because its deliveries count against their shard's share of `max_buffered_bytes`
//! (A5).

use std::{
    collections::{BTreeMap, VecDeque},
    task::{Context, Poll},
};

use tokio::time::{Duration, Instant};

use crate::{
    adapters::concurrent::waiting::BusyQueue,
    config::timing::{ASSIGNMENT_RECHECK_INTERVAL, CHECK_ANSWER_POLL_INTERVAL},
    delivery::{
        Delivery,
        step::{Assignment, BufferedDelivery, SavedAttempts},
    },
    util::timer::Timer,
};

/// Returns whether a call for `delivery` would be useless or is not allowed. It is useless if the record will be
/// delivered again or set aside anyway, because another part has failed or the shard was revoked. It is not allowed
/// while the shard is suspended.
pub(super) fn should_skip_call<T>(delivery: &Delivery<T>) -> bool {
    let status = delivery.handle().status();
    delivery.is_abandoned_part() || status.assignment == Assignment::Revoked || status.is_suspended
}

/// A delivery that waits for its retry. Dropping it nacks the delivery.
pub(super) struct QueuedRetry<T> {
    held: BufferedDelivery<T>,
    saved_attempts: SavedAttempts,
    queue: BusyQueue,
}

impl<T> QueuedRetry<T> {
    /// Wraps a failed delivery for the wait until its retry. Meanwhile its key `queue` stays busy, and a bounded read
    /// stays open.
    pub(super) fn new(delivery: Delivery<T>, saved_attempts: SavedAttempts, queue: BusyQueue) -> Self {
        let mut held = BufferedDelivery::new(delivery);
        held.keep_read_open();
        Self { held, saved_attempts, queue }
    }

    /// Returns whether the retry is still wanted: this instance still delivers the shard's records, and there is no
    /// reason to skip the call.
    fn can_retry(&self) -> bool {
        self.held
            .delivery
            .as_ref()
            .is_some_and(|held| held.handle().assignment().allows_delivery() && !should_skip_call(held))
    }

    /// Returns whether this is a last attempt that waits for the sink's check. That needs no call, so a pause does not
    /// end the wait.
    fn awaits_check(&self) -> bool {
        let held = self.held.delivery.as_ref();
        held.is_some_and(|held| held.awaits_check() && held.handle().assignment().allows_delivery())
    }

    /// Ends a failed delivery's wait in the retry queue. Returns the delivery for its next attempt if `can_retry` is
    /// set and the record has exceeded neither `max_attempts` nor `max_age`. Otherwise nacks the delivery, which keeps
    /// the attempts that it has used.
    fn resolve(mut self, can_retry: bool, now: Instant) -> DueRetry<T> {
        let delivery = self.held.delivery.take().and_then(Delivery::give_up_if_exhausted);
        match delivery.and_then(|delivery| delivery.redeliver_in_place(now)) {
            Some(delivery) if can_retry => return DueRetry::Restart(delivery, self.saved_attempts, self.queue),
            Some(delivery) => delivery.nack_unseen(),
            None => {}
        }
        DueRetry::Nacked(self.queue)
    }
}

/// The result of a delivery's wait: either its call restarts, or it was nacked and its key queue has to be released.
pub(super) enum DueRetry<T> {
    Restart(Delivery<T>, SavedAttempts, BusyQueue),
    Nacked(BusyQueue),
}

/// The pending retries of one step. Dropping the queue nacks their deliveries.
pub(super) struct RetryQueue<T> {
    /// The retries, ordered by due time and then by insertion.
    waiting: BTreeMap<(Instant, u64), QueuedRetry<T>>,
    last_seq: u64,
    /// The retries that the last recheck found to be unwanted. [`pop_due`](Self::pop_due) nacks them one by one.
    cancelled: VecDeque<QueuedRetry<T>>,
    /// The retries that only wait to be admitted as a probe.
    awaiting_probe: Vec<(Instant, u64)>,
    /// When to next check for shards that are paused or leaving.
    recheck_at: Option<Instant>,
    is_source_open: bool,
    /// Whether a retry was queued since the last successful call. If so, each retry has to be admitted by the circuit
    /// breaker.
    is_failing: bool,
    timer: Timer,
}

impl<T> RetryQueue<T> {
    pub(super) fn new() -> Self {
        let (waiting, cancelled, timer) = (BTreeMap::new(), VecDeque::new(), Timer::default());
        Self {
            waiting,
            last_seq: 0,
            cancelled,
            awaiting_probe: Vec::new(),
            recheck_at: None,
            is_source_open: true,
            is_failing: false,
            timer,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Queues a retry that is due after `delay`, and marks the step as failing.
    pub(super) fn add(&mut self, retry: QueuedRetry<T>, delay: Duration) {
        let now = Instant::now();
        (self.last_seq, self.is_failing) = (self.last_seq + 1, true);
        self.recheck_at.get_or_insert(now + ASSIGNMENT_RECHECK_INTERVAL);
        self.waiting.insert((now + delay, self.last_seq), retry);
    }

    /// Nacks all deliveries that wait for a retry. Called when the step gives up because it has made no progress for
    /// too long after the end of its input.
    pub(super) fn nack_all(&mut self) {
        for retry in std::mem::take(&mut self.waiting).into_values() {
            retry.resolve(false, Instant::now());
        }
    }

    pub(super) fn on_success(&mut self) {
        self.is_failing = false;
        for key in std::mem::take(&mut self.awaiting_probe) {
            if let Some(retry) = self.waiting.remove(&key) {
                self.last_seq += 1;
                self.waiting.insert((Instant::now(), self.last_seq), retry);
            }
        }
    }

    /// Schedules an immediate recheck of the shards when the source first ends, because the usual cause is that its
    /// subscription is closing. The recheck cancels the retries of shards that are paused or leaving, so that they do
    /// not delay the close.
    pub(super) fn on_source_end(&mut self) {
        if std::mem::take(&mut self.is_source_open) {
            self.recheck_at = Some(Instant::now());
        }
    }

    /// Removes the next retry that is due or cancelled. Call this until it returns `None`.
    ///
    /// A due retry is returned only if the step `has_slot`. During an outage, a retry that the circuit breaker does not
    /// admit is postponed until the next probe.
    pub(super) fn pop_due(&mut self, has_slot: bool, now: Instant) -> Option<DueRetry<T>> {
        if self.recheck_at.is_some_and(|at| at <= now) {
            let unwanted = self.waiting.extract_if(.., |_, retry| !retry.awaits_check() && !retry.can_retry());
            self.cancelled.extend(unwanted.map(|(_, retry)| retry));
            self.recheck_at = (!self.waiting.is_empty()).then(|| now + ASSIGNMENT_RECHECK_INTERVAL);
        }
        if let Some(retry) = self.cancelled.pop_front() {
            return Some(retry.resolve(false, now));
        }
        loop {
            let first = self.waiting.first_entry().filter(|first| has_slot && first.key().0 <= now)?;
            let (key, mut retry) = first.remove_entry();
            self.awaiting_probe.retain(|awaiting| *awaiting != key);
            self.last_seq += 1;
            if retry.awaits_check() {
                self.waiting.insert((now + CHECK_ANSWER_POLL_INTERVAL, self.last_seq), retry);
                continue;
            }
            retry.held.delivery = retry.held.delivery.take().and_then(Delivery::give_up_if_exhausted);
            let can_retry = retry.can_retry();
            let probe = retry.held.delivery.as_ref().filter(|it| can_retry && self.is_failing && !it.is_too_old(now));
            let Some(Err(at)) = probe.map(|delivery| delivery.handle().try_admit_retry(now)) else {
                return Some(retry.resolve(can_retry, now));
            };
            self.awaiting_probe.push((at, self.last_seq));
            self.waiting.insert((at, self.last_seq), retry);
        }
    }

    /// Returns `Ready` once [`pop_due`](Self::pop_due) may return a retry.
    pub(super) fn poll_due(&mut self, has_slot: bool, cx: &mut Context<'_>) -> Poll<()> {
        let due = self.waiting.first_key_value().filter(|_| has_slot).map(|((at, _), _)| *at);
        due.into_iter().chain(self.recheck_at).min().map_or(Poll::Pending, |at| self.timer.poll(at, cx))
    }
}

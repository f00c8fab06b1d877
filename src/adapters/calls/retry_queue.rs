//! The deliveries whose call has failed, and that wait in their step for the next one (A14).
//!
//! **During an outage, retries are probes** (B2). Otherwise each delivery that waits here would call a service that is
//! down every few seconds.
//!
//! The queue has no bound of its own: its deliveries count against their shard's share of `max_buffered_bytes` (A5).

use std::{
    collections::BTreeMap,
    task::{Context, Poll},
};

use tokio::time::{Duration, Instant};

use crate::{
    adapters::concurrent::waiting::BusyQueue,
    config::timing::ASSIGNMENT_RECHECK,
    delivery::{
        Delivery,
        step::{Assignment, BufferedDelivery, SavedAttempts},
    },
    util::timer::Timer,
};

/// Whether a call would be in vain or is not allowed: the record comes again or is given up anyway, or is paused.
pub(super) fn should_skip_call<T>(delivery: &Delivery<T>) -> bool {
    let status = delivery.handle().status();
    delivery.has_failed_sibling() || status.assignment == Assignment::Revoked || status.is_suspended
}

/// A delivery that waits. Dropping it nacks the delivery.
pub(super) struct QueuedRetry<T> {
    held: BufferedDelivery<T>,
    saved_attempts: SavedAttempts,
    queue: BusyQueue,
}

impl<T> QueuedRetry<T> {
    pub(super) fn new(delivery: Delivery<T>, saved_attempts: SavedAttempts, queue: BusyQueue) -> Self {
        let mut held = BufferedDelivery::new(delivery);
        held.keep_read_open();
        Self { held, saved_attempts, queue }
    }

    fn can_retry(&self) -> bool {
        self.held
            .delivery
            .as_ref()
            .is_some_and(|held| held.handle().assignment().allows_delivery() && !should_skip_call(held))
    }

    /// Ends the wait. A delivery that is nacked keeps the attempts that it has spent.
    fn resolve(mut self, can_retry: bool, now: Instant) -> DueRetry<T> {
        match self.held.delivery.take().and_then(|delivery| delivery.redeliver_in_place(now)) {
            Some(delivery) if can_retry => return DueRetry::Restart(delivery, self.saved_attempts, self.queue),
            Some(delivery) => delivery.nack_unseen(),
            None => {}
        }
        DueRetry::Nacked(self.queue)
    }
}

/// What follows the wait of a delivery.
pub(super) enum DueRetry<T> {
    Restart(Delivery<T>, SavedAttempts, BusyQueue),
    Nacked(BusyQueue),
}

/// The retries of one step. Dropping it nacks their deliveries.
pub(super) struct RetryQueue<T> {
    /// By due time, then by arrival.
    waiting: BTreeMap<(Instant, u64), QueuedRetry<T>>,
    last_seq: u64,
    /// The retries that the last check has found to be no longer wanted.
    cancelled: Vec<QueuedRetry<T>>,
    /// When to check for shards that are paused or leaving.
    recheck_at: Option<Instant>,
    is_source_open: bool,
    /// The last call has failed.
    is_failing: bool,
    timer: Timer,
}

impl<T> RetryQueue<T> {
    pub(super) fn new() -> Self {
        let (waiting, cancelled, timer) = (BTreeMap::new(), Vec::new(), Timer::default());
        Self { waiting, last_seq: 0, cancelled, recheck_at: None, is_source_open: true, is_failing: false, timer }
    }

    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(super) fn add(&mut self, retry: QueuedRetry<T>, delay: Duration) {
        let now = Instant::now();
        (self.last_seq, self.is_failing) = (self.last_seq + 1, true);
        self.recheck_at.get_or_insert(now + ASSIGNMENT_RECHECK);
        self.waiting.insert((now + delay, self.last_seq), retry);
    }

    /// Nacks all deliveries that wait.
    pub(super) fn nack_all(&mut self) {
        for retry in std::mem::take(&mut self.waiting).into_values() {
            retry.resolve(false, Instant::now());
        }
    }

    /// Notes a call that has succeeded.
    pub(super) fn on_success(&mut self) {
        self.is_failing = false;
    }

    /// Checks the shards at once, since the source mostly ends because its subscription closes.
    pub(super) fn on_source_end(&mut self) {
        if std::mem::take(&mut self.is_source_open) {
            self.recheck_at = Some(Instant::now());
        }
    }

    /// The next delivery whose wait is over. Call it until it returns none.
    pub(super) fn pop_due(&mut self, has_slot: bool, now: Instant) -> Option<DueRetry<T>> {
        if self.recheck_at.is_some_and(|at| at <= now) {
            self.cancelled.extend(self.waiting.extract_if(.., |_, retry| !retry.can_retry()).map(|(_, retry)| retry));
            self.recheck_at = (!self.waiting.is_empty()).then(|| now + ASSIGNMENT_RECHECK);
        }
        if let Some(retry) = self.cancelled.pop() {
            return Some(retry.resolve(false, now));
        }
        loop {
            let first = self.waiting.first_entry().filter(|first| has_slot && first.key().0 <= now)?;
            let ((_, seq), retry) = first.remove_entry();
            let can_retry = retry.can_retry();
            let delivery = retry.held.delivery.as_ref().filter(|_| can_retry && self.is_failing);
            match delivery.map(|delivery| delivery.handle().try_admit_retry(now)) {
                Some(Err(next_probe)) => _ = self.waiting.insert((next_probe, seq), retry),
                Some(Ok(())) | None => return Some(retry.resolve(can_retry, now)),
            }
        }
    }

    /// Waits until [`next`](Self::pop_due) may have something.
    pub(super) fn poll_due(&mut self, has_slot: bool, cx: &mut Context<'_>) -> Poll<()> {
        let due = self.waiting.first_key_value().filter(|_| has_slot).map(|((at, _), _)| *at);
        due.into_iter().chain(self.recheck_at).min().map_or(Poll::Pending, |at| self.timer.poll(at, cx))
    }
}

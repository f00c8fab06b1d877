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
pub(super) fn is_void<T>(delivery: &Delivery<T>) -> bool {
    let standing = delivery.handle().status();
    delivery.has_failed_sibling() || standing.assignment == Assignment::Revoked || standing.is_suspended
}

/// A delivery that waits. Dropping it nacks the delivery.
pub(super) struct Retry<T> {
    held: BufferedDelivery<T>,
    before: SavedAttempts,
    queue: BusyQueue,
}

impl<T> Retry<T> {
    pub(super) fn new(delivery: Delivery<T>, before: SavedAttempts, queue: BusyQueue) -> Self {
        let mut held = BufferedDelivery::new(delivery);
        held.keep_read_open();
        Self { held, before, queue }
    }

    fn is_wanted(&self) -> bool {
        self.held.delivery.as_ref().is_some_and(|held| held.handle().assignment().allows_delivery() && !is_void(held))
    }

    /// Ends the wait. A delivery that is nacked keeps the attempts that it has spent.
    fn end(mut self, is_wanted: bool, now: Instant) -> Due<T> {
        match self.held.delivery.take().and_then(|delivery| delivery.redeliver_in_place(now)) {
            Some(delivery) if is_wanted => return Due::Again(delivery, self.before, self.queue),
            Some(delivery) => delivery.nack_unseen(),
            None => {}
        }
        Due::GivenBack(self.queue)
    }
}

/// What follows the wait of a delivery.
pub(super) enum Due<T> {
    Again(Delivery<T>, SavedAttempts, BusyQueue),
    GivenBack(BusyQueue),
}

/// The retries of one step. Dropping it nacks their deliveries.
pub(super) struct RetryQueue<T> {
    /// By due time, then by arrival.
    waiting: BTreeMap<(Instant, u64), Retry<T>>,
    arrivals: u64,
    /// The retries that the last check has found to be no longer wanted.
    unwanted: Vec<Retry<T>>,
    /// When to check for shards that are paused or leaving.
    recheck_at: Option<Instant>,
    has_source: bool,
    /// The last call has failed.
    is_failing: bool,
    timer: Timer,
}

impl<T> RetryQueue<T> {
    pub(super) fn new() -> Self {
        let (waiting, unwanted, timer) = (BTreeMap::new(), Vec::new(), Timer::default());
        Self { waiting, arrivals: 0, unwanted, recheck_at: None, has_source: true, is_failing: false, timer }
    }

    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(super) fn add(&mut self, retry: Retry<T>, pause: Duration) {
        let now = Instant::now();
        (self.arrivals, self.is_failing) = (self.arrivals + 1, true);
        self.recheck_at.get_or_insert(now + ASSIGNMENT_RECHECK);
        self.waiting.insert((now + pause, self.arrivals), retry);
    }

    /// Nacks all deliveries that wait.
    pub(super) fn give_back(&mut self) {
        for retry in std::mem::take(&mut self.waiting).into_values() {
            retry.end(false, Instant::now());
        }
    }

    /// Notes a call that has succeeded.
    pub(super) fn succeeded(&mut self) {
        self.is_failing = false;
    }

    /// Checks the shards at once, since the source mostly ends because its subscription closes.
    pub(super) fn source_ended(&mut self) {
        if std::mem::take(&mut self.has_source) {
            self.recheck_at = Some(Instant::now());
        }
    }

    /// The next delivery whose wait is over. Call it until it returns none.
    pub(super) fn next(&mut self, has_slot: bool, now: Instant) -> Option<Due<T>> {
        if self.recheck_at.is_some_and(|at| at <= now) {
            self.unwanted.extend(self.waiting.extract_if(.., |_, retry| !retry.is_wanted()).map(|(_, retry)| retry));
            self.recheck_at = (!self.waiting.is_empty()).then(|| now + ASSIGNMENT_RECHECK);
        }
        if let Some(retry) = self.unwanted.pop() {
            return Some(retry.end(false, now));
        }
        loop {
            let first = self.waiting.first_entry().filter(|first| has_slot && first.key().0 <= now)?;
            let ((_, arrival), retry) = first.remove_entry();
            let is_wanted = retry.is_wanted();
            let delivery = retry.held.delivery.as_ref().filter(|_| is_wanted && self.is_failing);
            match delivery.map(|delivery| delivery.handle().try_admit_retry(now)) {
                Some(Err(next_probe)) => _ = self.waiting.insert((next_probe, arrival), retry),
                Some(Ok(())) | None => return Some(retry.end(is_wanted, now)),
            }
        }
    }

    /// Waits until [`next`](Self::next) may have something.
    pub(super) fn poll_due(&mut self, has_slot: bool, cx: &mut Context<'_>) -> Poll<()> {
        let due = self.waiting.first_key_value().filter(|_| has_slot).map(|((at, _), _)| *at);
        due.into_iter().chain(self.recheck_at).min().map_or(Poll::Pending, |at| self.timer.poll(at, cx))
    }
}

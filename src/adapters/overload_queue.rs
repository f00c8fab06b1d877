//! Queues the items that an overloaded sink has refused, while they wait in their slots for the next call (B13).
//!
//! **A successful call lets an item that has been refused for a long time retry early.** If the sink limits concurrent
//! calls, new items take its capacity as soon as it becomes free. Refused items, and their checkpoints, would then wait
//! for the whole backlog. An early retry only changes which item calls first.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tokio::time::Instant;

use crate::{config::timing::MAX_RECHECK_INTERVAL, delivery::step::OverloadDelay};

/// The end of an item's backoff, and its insertion number to break ties.
type DueKey = (Instant, u64);

/// The refused items or batches of one step.
pub(super) struct OverloadQueue<I> {
    /// The items by the end of their backoff, each with the time from which it may retry early.
    waiting: BTreeMap<DueKey, (I, Instant)>,
    early_retries: BTreeSet<(Instant, DueKey)>,
    /// The items whose backoff was ended early by a recheck.
    woken: VecDeque<I>,
    last_seq: u64,
    /// When to next check for items whose wait has become pointless. The step gets no notification of that.
    recheck_at: Option<Instant>,
}

impl<I> OverloadQueue<I> {
    /// Creates an empty queue for the items or batches that an overloaded sink has refused.
    pub(super) fn new() -> Self {
        Self {
            waiting: BTreeMap::new(),
            early_retries: BTreeSet::new(),
            woken: VecDeque::new(),
            last_seq: 0,
            recheck_at: None,
        }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.waiting.len() + self.woken.len()
    }

    /// Queues an item that an overloaded sink has refused, until its backoff ends at `delay.until`. From
    /// `delay.early_retry_at` on, another call's success may let the item retry early.
    pub(super) fn add(&mut self, item: I, delay: OverloadDelay, now: Instant) {
        self.last_seq += 1;
        let key = (delay.until, self.last_seq);
        self.recheck_at.get_or_insert(now + MAX_RECHECK_INTERVAL);
        self.early_retries.insert((delay.early_retry_at, key));
        self.waiting.insert(key, (item, delay.early_retry_at));
    }

    /// Removes a refused item whose backoff is ending, from both `waiting` and the `early_retries` index.
    fn remove(&mut self, key: DueKey) -> Option<I> {
        let (item, early_retry_at) = self.waiting.remove(&key)?;
        self.early_retries.remove(&(early_retry_at, key));
        Some(item)
    }

    /// Removes the refused item that has been eligible for an early retry the longest, if any. Call this after a
    /// successful call, so that new items cannot keep taking an overloaded sink's capacity ahead of refused items.
    pub(super) fn pop_early_retry(&mut self, now: Instant) -> Option<I> {
        let (_, key) = *self.early_retries.first().filter(|(early_retry_at, _)| *early_retry_at <= now)?;
        self.remove(key)
    }

    /// Removes the next item whose backoff has ended, or for which `ends_early` returned `true` at a periodic recheck.
    /// Call this until it returns `None`.
    ///
    /// `adjust_deadline` may postpone the end of a backoff, but must preserve the order of the deadlines.
    pub(super) fn pop_due(
        &mut self,
        now: Instant,
        adjust_deadline: impl Fn(Instant) -> Instant,
        mut ends_early: impl FnMut(&mut I) -> bool,
    ) -> Option<I> {
        if self.recheck_at.is_some_and(|at| at <= now) {
            for (key, (item, early_retry_at)) in self.waiting.extract_if(.., |_, (item, _)| ends_early(item)) {
                self.early_retries.remove(&(early_retry_at, key));
                self.woken.push_back(item);
            }
            self.recheck_at = (!self.waiting.is_empty()).then(|| now + MAX_RECHECK_INTERVAL);
        }
        if let Some(item) = self.woken.pop_front() {
            return Some(item);
        }
        let key = *self.waiting.keys().next().filter(|(until, _)| adjust_deadline(*until) <= now)?;
        self.remove(key)
    }

    /// Returns when [`pop_due`](Self::pop_due) may next return an item, or `None` if no item is in its backoff.
    pub(super) fn due_at(&self, adjust_deadline: impl Fn(Instant) -> Instant) -> Option<Instant> {
        let (backoff_end, _) = *self.waiting.keys().next()?;
        let until = adjust_deadline(backoff_end);
        Some(self.recheck_at.map_or(until, |at| at.min(until)))
    }

    pub(super) fn clear(&mut self) {
        *self = Self::new();
    }
}

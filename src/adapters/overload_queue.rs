//! What an overloaded sink has refused, while it waits in its slot for the next call (B13).
//!
//! **A success gives a turn to what has long been refused.** If the sink limits concurrent calls, a new item takes each
//! place the moment that it becomes free. Refused items would then wait for the whole backlog, and their checkpoints
//! with them. A turn only changes who calls first.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tokio::time::Instant;

use crate::{config::timing::MAX_RECHECK_INTERVAL, delivery::step::OverloadDelay};

/// The end of a pause, and the number of its arrival.
type DueKey = (Instant, u64);

/// The refused items or batches of one step.
pub(super) struct OverloadQueue<I> {
    /// Each item with the time from which it may get a turn.
    waiting: BTreeMap<DueKey, (I, Instant)>,
    early_retries: BTreeSet<(Instant, DueKey)>,
    /// The items whose pause has ended early.
    woken: VecDeque<I>,
    last_seq: u64,
    /// When to check for items that wait in vain. Nothing notifies a step of those.
    recheck_at: Option<Instant>,
}

impl<I> OverloadQueue<I> {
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

    pub(super) fn add(&mut self, item: I, delay: OverloadDelay, now: Instant) {
        self.last_seq += 1;
        let key = (delay.until, self.last_seq);
        self.recheck_at.get_or_insert(now + MAX_RECHECK_INTERVAL);
        self.early_retries.insert((delay.early_retry_at, key));
        self.waiting.insert(key, (item, delay.early_retry_at));
    }

    fn remove(&mut self, key: DueKey) -> Option<I> {
        let (item, turn_at) = self.waiting.remove(&key)?;
        self.early_retries.remove(&(turn_at, key));
        Some(item)
    }

    /// Ends the pause of the item that has been owed a turn for the longest time. Call this after a success.
    pub(super) fn pop_early_retry(&mut self, now: Instant) -> Option<I> {
        let (_, key) = *self.early_retries.first().filter(|(turn_at, _)| *turn_at <= now)?;
        self.remove(key)
    }

    /// The next item whose pause is over, or for which `ends_early` holds. Call this until it returns none. `extend`
    /// may move the end of a pause back, but must keep the order of the ends.
    pub(super) fn pop_due(
        &mut self,
        now: Instant,
        adjust_deadline: impl Fn(Instant) -> Instant,
        mut ends_early: impl FnMut(&mut I) -> bool,
    ) -> Option<I> {
        if self.recheck_at.is_some_and(|at| at <= now) {
            for (key, (item, turn_at)) in self.waiting.extract_if(.., |_, (item, _)| ends_early(item)) {
                self.early_retries.remove(&(turn_at, key));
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

    /// When [`next`](Self::next) may have something.
    pub(super) fn due_at(&self, adjust_deadline: impl Fn(Instant) -> Instant) -> Option<Instant> {
        let (backoff_end, _) = *self.waiting.keys().next()?;
        let until = adjust_deadline(backoff_end);
        Some(self.recheck_at.map_or(until, |at| at.min(until)))
    }

    pub(super) fn clear(&mut self) {
        *self = Self::new();
    }
}

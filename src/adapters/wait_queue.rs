//! Queues whatever waits in a step for its next call. The logic is pure: callers pass the time in, and own the timer.
//!
//! A wait ends in one of three ways: it is due, the success of another call lets it end early, or a periodic recheck
//! finds it pointless. Nothing notifies a step of the last, since a lease can expire and a record can grow too old.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tokio::time::{Duration, Instant};

/// The end of a wait, and its number in the order of arrival to break ties.
type DueKey = (Instant, u64);

pub(super) struct WaitQueue<W> {
    /// The waiters, each with the time from which a success may end its wait.
    by_due: BTreeMap<DueKey, (W, Option<Instant>)>,
    by_early: BTreeSet<(Instant, DueKey)>,
    /// The waiters whose wait a recheck has ended.
    woken: VecDeque<W>,
    arrivals: u64,
    recheck_interval: Duration,
    recheck_at: Option<Instant>,
}

impl<W> WaitQueue<W> {
    pub(super) fn new(recheck_interval: Duration) -> Self {
        let (by_due, by_early, woken) = Default::default();
        Self { by_due, by_early, woken, arrivals: 0, recheck_interval, recheck_at: None }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.by_due.len() + self.woken.len()
    }

    /// Adds a waiter that is due at `until`. From `early_at` on, [`pop_early`](Self::pop_early) returns it too.
    pub(super) fn push(&mut self, waiter: W, until: Instant, early_at: Option<Instant>, now: Instant) {
        self.arrivals += 1;
        let key = (until, self.arrivals);
        self.recheck_at.get_or_insert(now + self.recheck_interval);
        self.by_early.extend(early_at.map(|at| (at, key)));
        self.by_due.insert(key, (waiter, early_at));
    }

    fn remove(&mut self, key: DueKey) -> Option<W> {
        let (waiter, early_at) = self.by_due.remove(&key)?;
        early_at.inspect(|at| _ = self.by_early.remove(&(*at, key)));
        Some(waiter)
    }

    /// Removes the first waiter that `is_wanted`, whether it is due or not.
    pub(super) fn take_if(&mut self, is_wanted: impl Fn(&W) -> bool) -> Option<W> {
        let (key, _) = self.by_due.iter().find(|(_, (waiter, _))| is_wanted(waiter))?;
        self.remove(*key)
    }

    /// Removes the waiter that has been eligible for an early end the longest. Call this after a successful call.
    pub(super) fn pop_early(&mut self, now: Instant) -> Option<W> {
        let (_, key) = *self.by_early.first().filter(|(early_at, _)| *early_at <= now)?;
        self.remove(key)
    }

    /// Removes the next waiter that is due, or that was `is_pointless` at a recheck. Call this until it returns `None`.
    ///
    /// `ready_at` may postpone the end of a wait if it keeps the order, and returns `None` while no call can start.
    pub(super) fn pop(
        &mut self,
        now: Instant,
        ready_at: impl FnOnce(Instant) -> Option<Instant>,
        mut is_pointless: impl FnMut(&mut W) -> bool,
    ) -> Option<W> {
        if self.recheck_at.is_some_and(|at| at <= now) {
            for (key, (waiter, early_at)) in self.by_due.extract_if(.., |_, (waiter, _)| is_pointless(waiter)) {
                early_at.inspect(|at| _ = self.by_early.remove(&(*at, key)));
                self.woken.push_back(waiter);
            }
            self.recheck_at = (!self.by_due.is_empty()).then(|| now + self.recheck_interval);
        }
        if let Some(waiter) = self.woken.pop_front() {
            return Some(waiter);
        }
        let key = *self.by_due.keys().next().filter(|(until, _)| ready_at(*until).is_some_and(|at| at <= now))?;
        self.remove(key)
    }

    /// Makes the next [`pop`](Self::pop) begin with a recheck.
    pub(super) fn recheck_now(&mut self, now: Instant) {
        self.recheck_at = Some(now);
    }

    /// Returns when [`pop`](Self::pop) may next return a waiter, or `None` if there is none.
    pub(super) fn next_wake(&self, ready_at: impl FnOnce(Instant) -> Option<Instant>) -> Option<Instant> {
        let (until, _) = *self.by_due.keys().next()?;
        ready_at(until).into_iter().chain(self.recheck_at).min()
    }

    pub(super) fn drain(&mut self) -> impl Iterator<Item = W> {
        self.by_early.clear();
        self.woken.drain(..).chain(std::mem::take(&mut self.by_due).into_values().map(|(waiter, _)| waiter))
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, option, prelude::*};

    use super::*;

    const INTERVAL: Duration = Duration::from_secs(5);

    proptest! {
        /// Each step may push a waiter with a delay and an early time, lets some seconds pass, and may be a success.
        #[test]
        fn the_queue_agrees_with_a_sorted_list(
            steps in vec((option::of((0..20_u64, option::of(0..20_u64))), 0..4_u64, any::<(bool, bool)>()), 0..60),
        ) {
            let (mut queue, mut now) = (WaitQueue::new(INTERVAL), Instant::now());
            let (mut list, mut recheck_at) = (Vec::new(), None);
            let is_pointless = |id: usize| id.is_multiple_of(3);
            for (id, (pushed, passed, (is_success, has_slot))) in steps.into_iter().enumerate() {
                if let Some((delay, early)) = pushed {
                    let after = |seconds| now + Duration::from_secs(seconds);
                    queue.push(id, after(delay), early.map(after), now);
                    list.push((after(delay), id, early.map(after)));
                    list.sort_unstable();
                    recheck_at.get_or_insert(now + INTERVAL);
                }
                now += Duration::from_secs(passed);
                if is_success {
                    let eligible = list.iter().filter(|(.., early)| early.is_some_and(|at| at <= now));
                    let first = eligible.min_by_key(|(.., early)| *early).map(|(_, id, _)| *id);
                    list.retain(|(_, id, _)| Some(*id) != first);
                    prop_assert_eq!(queue.pop_early(now), first);
                }
                let mut expected = Vec::new();
                if recheck_at.is_some_and(|at| at <= now) {
                    expected.extend(list.extract_if(.., |(_, id, _)| is_pointless(*id)).map(|(_, id, _)| id));
                    recheck_at = (!list.is_empty()).then(|| now + INTERVAL);
                }
                expected.extend(list.extract_if(.., |(until, ..)| has_slot && *until <= now).map(|(_, id, _)| id));
                let ready_at = |until| has_slot.then_some(until);
                let popped: Vec<_> = std::iter::from_fn(|| queue.pop(now, ready_at, |id| is_pointless(*id))).collect();
                prop_assert_eq!((popped, queue.len()), (expected, list.len()));
                let wake = list.first().and_then(|(until, ..)| ready_at(*until).into_iter().chain(recheck_at).min());
                prop_assert_eq!(queue.next_wake(ready_at), wake);
            }
            prop_assert!(queue.drain().eq(list.into_iter().map(|(_, id, _)| id)));
        }
    }
}

//! The futures that a step is running.
//!
//! `FuturesUnordered` allocates for each future, and costs about a sixth of `handle` with small records. The bounded
//! sets of `futures-buffered` reuse their slots and wakers, but lack three properties that this module adds:
//!
//! - **No future starves.** The growing set of that crate polls one of its groups for as long as that has results.
//! - **Futures start in the order in which they were pushed.** A late wakeup for a finished future would let the next
//!   future in the same slot start early.
//! - **A poll does about one poll's work for each future.** A set polls up to 61 times, also a single future that
//!   computes and yields, which would delay the deadline of a close (L9) and the rest of the task (B12).

use std::{
    mem,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
};

use futures::StreamExt;
use futures_buffered::FuturesUnorderedBounded;
use pin_project::pin_project;
use slab::Slab;

/// The limit on the size of the first set. A step may have far more slots than it ever uses.
const MAX_INITIAL_CAPACITY: usize = 32;

/// A set of futures, each with a `Tag` that is returned with its output.
pub(super) struct RunningFutures<Fut, Tag> {
    current: FuturesUnorderedBounded<GatedFuture<Fut>>,
    /// The sets that became too small. They take no new futures, so polling them first cannot starve `current`.
    outgrown: Vec<FuturesUnorderedBounded<GatedFuture<Fut>>>,
    // Declared after the sets, so that a tag outlives its future.
    tags: Slab<Tag>,
    pushed: usize,
    gate: Arc<Gate>,
}

/// Decides which futures may be polled. Only the owner of the set touches it, so no access needs to synchronize.
#[derive(Default)]
struct Gate {
    started: AtomicUsize,
    polls_left: AtomicUsize,
}

#[pin_project]
struct GatedFuture<Fut> {
    #[pin]
    future: Fut,
    tag_index: usize,
    /// How many futures must start before this one. `None` once it has started.
    turn: Option<usize>,
    gate: Arc<Gate>,
}

impl<Fut: Future> Future for GatedFuture<Fut> {
    type Output = (Fut::Output, usize);

    #[inline]
    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        let Gate { started, polls_left } = &**this.gate;
        if polls_left.load(Relaxed) == 0 || this.turn.is_some_and(|turn| turn != started.load(Relaxed)) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        polls_left.store(polls_left.load(Relaxed) - 1, Relaxed);
        if let Some(turn) = this.turn.take() {
            started.store(turn.wrapping_add(1), Relaxed);
        }
        Poll::Ready((ready!(this.future.poll(cx)), *this.tag_index))
    }
}

impl<Fut, Tag> RunningFutures<Fut, Tag> {
    /// Creates a set for a step with this many `slots`. It grows if it gets more futures.
    pub(super) fn new(slots: usize) -> Self {
        Self {
            current: FuturesUnorderedBounded::new(slots.clamp(1, MAX_INITIAL_CAPACITY)),
            outgrown: Vec::new(),
            tags: Slab::new(),
            pushed: 0,
            gate: Arc::default(),
        }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.tags.len()
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.tags.is_empty()
    }

    pub(super) fn tags(&self) -> impl Iterator<Item = &Tag> {
        self.tags.iter().map(|(_, tag)| tag)
    }

    #[inline]
    pub(super) fn push(&mut self, future: Fut, tag: Tag) {
        if self.current.len() == self.current.capacity() {
            let larger = FuturesUnorderedBounded::new(2 * self.current.capacity());
            self.outgrown.push(mem::replace(&mut self.current, larger));
        }
        let tag_index = self.tags.insert(tag);
        self.current.push(GatedFuture { future, tag_index, turn: Some(self.pushed), gate: Arc::clone(&self.gate) });
        self.pushed = self.pushed.wrapping_add(1);
    }

    /// Drops all futures, and then their tags.
    pub(super) fn clear(&mut self) {
        *self = Self::new(1);
    }

    /// Returns the output of a finished future, which has been dropped, and its tag. An empty set is pending, and
    /// wakes nothing.
    #[inline]
    pub(super) fn poll_finished(&mut self, cx: &mut Context<'_>) -> Poll<(Fut::Output, Tag)>
    where
        Fut: Future,
    {
        self.outgrown.retain(|set| !set.is_empty());
        for set in self.outgrown.iter_mut().chain([&mut self.current]) {
            // With one poll more than futures, one that has woken itself can finish without a trip through the runtime.
            self.gate.polls_left.store(set.len() + 1, Relaxed);
            if let Poll::Ready(Some((output, tag_index))) = set.poll_next_unpin(cx) {
                return Poll::Ready((output, self.tags.remove(tag_index)));
            }
        }
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::RefCell, future::poll_fn, task::Waker};

    use futures::{FutureExt, future::LocalBoxFuture};

    use super::*;

    type Set<'a> = RunningFutures<LocalBoxFuture<'a, ()>, usize>;

    fn poll(set: &mut Set<'_>) -> Poll<usize> {
        set.poll_finished(&mut Context::from_waker(Waker::noop())).map(|((), tag)| tag)
    }

    /// Notes its `number` at each poll, and wakes itself. It ends in the last of its `polls`.
    fn yielding(log: &RefCell<Vec<usize>>, number: usize, mut polls: usize) -> LocalBoxFuture<'_, ()> {
        let poll = move |cx: &mut Context<'_>| {
            log.borrow_mut().push(number);
            cx.waker().wake_by_ref();
            polls -= 1;
            if polls == 0 { Poll::Ready(()) } else { Poll::Pending }
        };
        poll_fn(poll).boxed_local()
    }

    #[test]
    fn futures_start_in_order_however_the_set_grows() {
        for (slots, futures) in [(1, 1), (0, 3), (32, 32), (64, 64), (usize::MAX, 1_000)] {
            let log = RefCell::default();
            let mut set = Set::new(slots);
            (0..futures).for_each(|number| set.push(yielding(&log, number, 3), number));
            let mut finished = Vec::new();
            while !set.is_empty() {
                _ = poll(&mut set).map(|tag| finished.push(tag));
            }
            let mut started = 0;
            for number in log.borrow().iter() {
                assert!(*number <= started, "{number} started before {started}");
                started += usize::from(*number == started);
            }
            finished.sort_unstable();
            assert_eq!(finished, (0..futures).collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_wakeup_for_a_finished_future_lets_no_other_start_early() {
        let log = RefCell::default();
        let mut set = Set::new(8);
        (0..2).for_each(|number| set.push(yielding(&log, number, 1), number));
        assert_eq!([poll(&mut set), poll(&mut set)], [0, 1].map(Poll::Ready));
        (2..4).for_each(|number| set.push(yielding(&log, number, 1), number));
        assert_eq!([poll(&mut set), poll(&mut set)], [2, 3].map(Poll::Ready));
    }

    // B12
    #[test]
    fn futures_that_always_yield_get_about_one_poll_each_and_starve_no_other() {
        for busy in [1, 32, 100] {
            let log = RefCell::default();
            let mut set = Set::new(usize::MAX);
            (0..busy).for_each(|number| set.push(yielding(&log, number, usize::MAX), number));
            assert_eq!(poll(&mut set), Poll::Pending);
            assert!(log.borrow().len() <= busy + 3, "{} polls of {busy} futures", log.borrow().len());
            set.push(yielding(&log, busy, 1), busy);
            assert!((0..3).any(|_| poll(&mut set) == Poll::Ready(busy)));
        }
    }

    #[test]
    fn futures_that_end_at_once_starve_no_earlier_one() {
        let log = RefCell::default();
        let mut set = Set::new(usize::MAX);
        (0..MAX_INITIAL_CAPACITY).for_each(|number| set.push(yielding(&log, number, 5), number));
        for _ in 0..200 {
            set.push(async {}.boxed_local(), usize::MAX);
            _ = poll(&mut set);
        }
        assert!(set.tags().all(|tag| *tag == usize::MAX));
    }
}

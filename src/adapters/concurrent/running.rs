//! The futures that a step is running.
//!
//! With small records, the tasks and wakers of `FuturesUnordered` take about a sixth of the time of `handle`. A bounded
//! set of `futures-buffered` reuses them. It holds only *tickets* for the futures, for these reasons:
//!
//! - **Futures start in the order in which they were pushed.** A late wakeup for a finished future lets the next ticket
//!   in its place jump the queue. So a ticket gets its future only at its first poll.
//! - **All futures share one queue of wakeups.** With several sets, as in the growing set of that crate, a busy set
//!   starves the others. So a full set is replaced, and its tickets are issued again.
//! - **A round polls each woken future about once.** The set alone stops after 61 polls. That is too few for a thousand
//!   futures, and too many for one that computes and yields (B12, L9).

use std::{
    collections::VecDeque,
    mem,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, ready},
};

use futures::StreamExt;
use futures_buffered::FuturesUnorderedBounded;
use slab::Slab;

use crate::util::mutex::lock;

const MIN_CAPACITY: usize = 32;

/// A set of futures, each with a `Tag` that is returned with its output.
pub(super) struct RunningFutures<Fut, Tag> {
    tickets: FuturesUnorderedBounded<Ticket<Fut, Tag>>,
    /// Never contended, because only the owner of the set polls the tickets.
    table: Arc<Mutex<FutureTable<Fut, Tag>>>,
}

struct FutureTable<Fut, Tag> {
    entries: Slab<TaggedFuture<Fut, Tag>>,
    /// The indices of the entries that no ticket has taken yet, oldest first.
    unstarted: VecDeque<usize>,
    round: Round,
}

struct TaggedFuture<Fut, Tag> {
    future: Pin<Box<Fut>>,
    /// The number of the last round that polled the future.
    polled_in: Option<u64>,
    // Declared after the future, so that it is dropped later.
    tag: Tag,
}

/// One call of [`RunningFutures::poll_finished`].
#[derive(Default)]
struct Round {
    number: u64,
    has_repeated: bool,
    /// Whether a future was polled since the set was last pending.
    has_progressed: bool,
}

impl Round {
    /// Returns whether a woken future may be polled. One future may be polled twice, so that a lone future that has
    /// woken itself can finish without a trip through the runtime.
    #[inline]
    fn admit(&mut self, polled_in: &mut Option<u64>) -> bool {
        let is_repeat = polled_in.replace(self.number) == Some(self.number);
        let is_admitted = !is_repeat || !mem::replace(&mut self.has_repeated, true);
        self.has_progressed |= is_admitted;
        is_admitted
    }
}

struct Ticket<Fut, Tag> {
    table: Arc<Mutex<FutureTable<Fut, Tag>>>,
    index: Option<usize>,
}

impl<Fut: Future, Tag> Future for Ticket<Fut, Tag> {
    type Output = (Fut::Output, Tag);

    #[inline]
    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { table, index } = self.get_mut();
        let FutureTable { entries, unstarted, round } = &mut *lock(table);
        let index = *index.get_or_insert_with(|| unstarted.pop_front().expect("each future has one ticket"));
        let entry = &mut entries[index];
        if !round.admit(&mut entry.polled_in) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let output = ready!(entry.future.as_mut().poll(cx));
        Poll::Ready((output, entries.remove(index).tag))
    }
}

impl<Fut, Tag> RunningFutures<Fut, Tag> {
    pub(super) fn new() -> Self {
        let table = FutureTable { entries: Slab::new(), unstarted: VecDeque::new(), round: Round::default() };
        Self { tickets: FuturesUnorderedBounded::new(MIN_CAPACITY), table: Arc::new(Mutex::new(table)) }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.tickets.len()
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.tickets.is_empty()
    }

    pub(super) fn any_tag(&self, matches: impl Fn(&Tag) -> bool) -> bool {
        lock(&self.table).entries.iter().any(|(_, entry)| matches(&entry.tag))
    }

    /// Adds a future. Like `FuturesUnordered::push`, this wakes nothing, so the caller has to poll the set afterwards.
    #[inline]
    pub(super) fn push(&mut self, future: Fut, tag: Tag) {
        let future = Box::pin(future);
        if self.tickets.len() == self.tickets.capacity() {
            self.grow();
        }
        let mut table = lock(&self.table);
        let index = table.entries.insert(TaggedFuture { future, polled_in: None, tag });
        table.unstarted.push_back(index);
        self.tickets.push(Ticket { table: Arc::clone(&self.table), index: None });
    }

    /// Replaces the set. Each future is polled again, and so gets its new waker.
    #[cold]
    fn grow(&mut self) {
        self.tickets = FuturesUnorderedBounded::new(2 * self.tickets.capacity());
        for (index, entry) in &lock(&self.table).entries {
            self.tickets.push(Ticket { table: Arc::clone(&self.table), index: entry.polled_in.and(Some(index)) });
        }
    }

    /// Drops all futures and their tags.
    pub(super) fn clear(&mut self) {
        *self = Self::new();
    }

    /// Returns the output of a finished future, which has been dropped, and its tag. An empty set is pending, and wakes
    /// nothing.
    #[inline]
    pub(super) fn poll_finished(&mut self, cx: &mut Context<'_>) -> Poll<(Fut::Output, Tag)>
    where
        Fut: Future,
    {
        if self.is_empty() {
            return Poll::Pending;
        }
        let mut table = lock(&self.table);
        table.round = Round { number: table.round.number + 1, ..Round::default() };
        drop(table);
        loop {
            if let Poll::Ready(Some(finished)) = self.tickets.poll_next_unpin(cx) {
                return Poll::Ready(finished);
            }
            if !mem::take(&mut lock(&self.table).round.has_progressed) {
                return Poll::Pending;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        cell::RefCell,
        future::{pending, poll_fn},
        task::Waker,
    };

    use futures::{FutureExt, channel::oneshot, future::LocalBoxFuture};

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
        for futures in [1, 3, 32, 33, 64, 1_000] {
            let log = RefCell::default();
            let mut set = Set::new();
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
        let mut set = Set::new();
        (0..2).for_each(|number| set.push(yielding(&log, number, 1), number));
        assert_eq!([poll(&mut set), poll(&mut set)], [0, 1].map(Poll::Ready));
        (2..4).for_each(|number| set.push(yielding(&log, number, 1), number));
        assert_eq!([poll(&mut set), poll(&mut set)], [2, 3].map(Poll::Ready));
    }

    // B12
    #[test]
    fn futures_that_always_yield_get_about_one_poll_each_and_starve_no_other() {
        for busy in [1, 32, 100, 1_000] {
            let log = RefCell::default();
            let mut set = Set::new();
            (0..busy).for_each(|number| set.push(yielding(&log, number, usize::MAX), number));
            assert_eq!(poll(&mut set), Poll::Pending);
            assert_eq!(*log.borrow(), (0..busy).chain([0]).collect::<Vec<_>>());
            set.push(yielding(&log, busy, 1), busy);
            assert_eq!(poll(&mut set), Poll::Ready(busy));
        }
    }

    #[test]
    fn futures_that_end_at_once_starve_no_earlier_one() {
        let log = RefCell::default();
        let mut set = Set::new();
        (0..MIN_CAPACITY).for_each(|number| set.push(yielding(&log, number, 5), number));
        for _ in 0..200 {
            set.push(async {}.boxed_local(), usize::MAX);
            _ = poll(&mut set);
        }
        assert!(!set.any_tag(|tag| *tag < MIN_CAPACITY));
    }

    // B12
    #[test]
    fn an_early_future_that_always_yields_gets_one_turn_like_the_later_ones() {
        let log = RefCell::default();
        let mut set = Set::new();
        set.push(yielding(&log, 0, usize::MAX), 0);
        (1..100).for_each(|number| set.push(yielding(&log, number, 1), number));
        assert!((1..100).all(|number| poll(&mut set) == Poll::Ready(number)));
        assert_eq!(*log.borrow(), (0..100).collect::<Vec<_>>());
    }

    #[test]
    fn a_future_that_waits_while_the_set_grows_is_still_woken() {
        let (sender, receiver) = oneshot::channel::<()>();
        let mut set = Set::new();
        set.push(receiver.map(drop).boxed_local(), 0);
        assert_eq!(poll(&mut set), Poll::Pending);
        (1..100).for_each(|number| set.push(pending().boxed_local(), number));
        assert_eq!(poll(&mut set), Poll::Pending);
        drop(sender);
        assert_eq!((poll(&mut set), set.len()), (Poll::Ready(0), 99));
    }
}

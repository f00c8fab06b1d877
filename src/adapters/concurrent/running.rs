//! The futures that a step is running.
//!
//! `FuturesUnordered` creates a waker for each future, and returns to the runtime once two futures have woken
//! themselves. With small records, that takes about a sixth of the time of `handle`. This set reuses its wakers, and
//! goes on while such futures are quick. The sets of `futures-buffered` reuse theirs too, but they can start futures
//! out of order, and their owner cannot stop them between two polls.

use std::{
    collections::VecDeque,
    mem,
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker, ready},
};

use tokio::{
    task::coop::has_budget_remaining,
    time::{Duration, Instant},
};

use crate::util::{mutex::lock, yielding::wake_after_others};

/// How long the set may keep its task after a future has yielded. This is short, because tokio can poll a task that
/// wakes itself 61 times before it runs a timer (B12, L9).
const MAX_YIELD_DELAY: Duration = Duration::from_millis(1);

/// How long the set may keep its task for futures that compute and then wait. This is long, because a busy neighbour
/// gets a turn at each yield, while the timeouts of the futures run. It is short enough for leases to be renewed on a
/// runtime with one thread.
const MAX_TURN: Duration = Duration::from_millis(250);

/// A set of futures, each with a `Tag` that is returned with its output.
///
/// Futures are polled in the order in which they were pushed or woken.
pub(super) struct RunningFutures<Fut, Tag> {
    cells: Vec<FutureCell<Fut, Tag>>,
    /// The empty cells that are in neither `due` nor `queue`. A cell in one of those would start its future too early.
    free: Vec<usize>,
    len: usize,
    /// The cells that were taken from the front of `queue`, and are not polled yet.
    due: VecDeque<usize>,
    queue: Arc<Mutex<WakeQueue>>,
}

struct FutureCell<Fut, Tag> {
    /// The future comes first, so that it is dropped before its tag.
    running: Option<(Pin<Box<Fut>>, Tag)>,
    signal: Arc<CellSignal>,
    waker: Waker,
}

#[derive(Default)]
struct WakeQueue {
    woken: VecDeque<usize>,
    /// The task that found `woken` empty.
    waiter: Option<Waker>,
}

struct CellSignal {
    index: usize,
    /// Also set while the cell is free, so that a late wakeup for a finished future does nothing.
    is_queued: AtomicBool,
    queue: Arc<Mutex<WakeQueue>>,
}

impl Wake for CellSignal {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.is_queued.swap(true, Ordering::AcqRel) {
            return;
        }
        let mut queue = lock(&self.queue);
        queue.woken.push_back(self.index);
        let waiter = queue.waiter.take();
        drop(queue);
        if let Some(waiter) = waiter {
            waiter.wake();
        }
    }
}

impl<Fut, Tag> RunningFutures<Fut, Tag> {
    pub(super) fn new() -> Self {
        Self { cells: Vec::new(), free: Vec::new(), len: 0, due: VecDeque::new(), queue: Arc::default() }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.len
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Adds a future. Like `FuturesUnordered::push`, this wakes nothing, so the caller has to poll the set afterwards.
    #[inline]
    pub(super) fn push(&mut self, future: Fut, tag: Tag) {
        let index = self.free.pop().unwrap_or_else(|| self.add_cell());
        self.cells[index].running = Some((Box::pin(future), tag));
        self.len += 1;
        lock(&self.queue).woken.push_back(index);
    }

    #[cold]
    fn add_cell(&mut self) -> usize {
        let index = self.cells.len();
        let signal = Arc::new(CellSignal { index, is_queued: AtomicBool::new(true), queue: Arc::clone(&self.queue) });
        self.cells.push(FutureCell { running: None, waker: Waker::from(Arc::clone(&signal)), signal });
        index
    }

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
        let (mut yield_at, mut turn_end) = (None, None);
        // The second pass lets a future that has woken itself finish without a trip through the runtime.
        for _ in 0..2 {
            ready!(self.poll_due(cx));
            while let Some(index) = self.due.pop_front() {
                if let Poll::Ready(finished) = self.poll_cell(index) {
                    return Poll::Ready(finished);
                }
                let now = Instant::now();
                if now > *turn_end.get_or_insert_with(|| now + MAX_TURN) {
                    wake_after_others(cx);
                    return Poll::Pending;
                }
                if !self.cells[index].signal.is_queued.load(Ordering::Relaxed) {
                    continue;
                }
                // Outside of a task, a future wakes itself when tokio's budget is spent. All others would do the same.
                if !has_budget_remaining() || now > *yield_at.get_or_insert_with(|| now + MAX_YIELD_DELAY) {
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
            }
        }
        ready!(self.poll_due(cx));
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    #[inline]
    fn poll_due(&mut self, cx: &Context<'_>) -> Poll<()> {
        if self.due.is_empty() {
            let mut queue = lock(&self.queue);
            if queue.woken.is_empty() {
                let previous = queue.waiter.replace(cx.waker().clone());
                // The last waker of a task may drop that task, which may wake one of these futures.
                drop(queue);
                drop(previous);
                return Poll::Pending;
            }
            mem::swap(&mut self.due, &mut queue.woken);
        }
        Poll::Ready(())
    }

    /// Polls the future of a cell that was just taken from `due`, or frees the cell if it has none.
    #[inline]
    fn poll_cell(&mut self, index: usize) -> Poll<(Fut::Output, Tag)>
    where
        Fut: Future,
    {
        let cell = &mut self.cells[index];
        // The future leaves the set for its poll, so that it is gone if it panics.
        let Some(mut running) = cell.running.take() else {
            self.free.push(index);
            return Poll::Pending;
        };
        self.len -= 1;
        // Unlike a store, a swap sees what happened before the wakeups that found the cell queued.
        cell.signal.is_queued.swap(false, Ordering::AcqRel);
        let Poll::Ready(output) = running.0.as_mut().poll(&mut Context::from_waker(&cell.waker)) else {
            cell.running = Some(running);
            self.len += 1;
            return Poll::Pending;
        };
        if !cell.signal.is_queued.swap(true, Ordering::AcqRel) {
            self.free.push(index);
        }
        Poll::Ready((output, running.1))
    }
}

#[cfg(test)]
mod tests {
    use std::{
        cell::RefCell,
        future::{pending, poll_fn},
        panic::{AssertUnwindSafe, catch_unwind},
        thread,
    };

    use futures::{FutureExt, channel::oneshot, future::LocalBoxFuture};
    use tokio::{task::coop::consume_budget, time::advance};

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

    #[tokio::test(start_paused = true)]
    async fn a_wakeup_for_a_finished_future_lets_no_other_start_early() {
        let log = RefCell::default();
        let mut set = Set::new();
        (0..2).for_each(|number| set.push(yielding(&log, number, 1), number));
        assert_eq!([poll(&mut set), poll(&mut set)], [0, 1].map(Poll::Ready));
        (2..4).for_each(|number| set.push(yielding(&log, number, 1), number));
        assert_eq!([poll(&mut set), poll(&mut set)], [2, 3].map(Poll::Ready));
    }

    // B12
    #[tokio::test(start_paused = true)]
    async fn futures_that_always_yield_get_two_polls_each_and_starve_no_other() {
        for busy in [1, 32, 100, 1_000] {
            let log = RefCell::default();
            let mut set = Set::new();
            (0..busy).for_each(|number| set.push(yielding(&log, number, usize::MAX), number));
            assert_eq!(poll(&mut set), Poll::Pending);
            assert_eq!(*log.borrow(), (0..busy).chain(0..busy).collect::<Vec<_>>());
            set.push(yielding(&log, busy, 1), busy);
            assert_eq!(poll(&mut set), Poll::Ready(busy));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn futures_that_end_at_once_starve_no_earlier_one() {
        let log = RefCell::default();
        let mut set = Set::new();
        (0..32).for_each(|number| set.push(yielding(&log, number, 5), number));
        for _ in 0..200 {
            set.push(async {}.boxed_local(), usize::MAX);
            _ = poll(&mut set);
        }
        assert!(set.cells.iter().filter_map(|cell| cell.running.as_ref()).all(|(_, tag)| *tag >= 32));
    }

    // B12
    #[tokio::test(start_paused = true)]
    async fn an_early_future_that_always_yields_gets_one_turn_like_the_later_ones() {
        let log = RefCell::default();
        let mut set = Set::new();
        set.push(yielding(&log, 0, usize::MAX), 0);
        (1..100).for_each(|number| set.push(yielding(&log, number, 1), number));
        assert!((1..100).all(|number| poll(&mut set) == Poll::Ready(number)));
        assert_eq!(*log.borrow(), (0..100).collect::<Vec<_>>());
    }

    #[tokio::test(start_paused = true)]
    async fn a_future_that_waits_while_the_set_grows_is_still_woken() {
        let (sender, receiver) = oneshot::channel::<()>();
        let mut set = Set::new();
        set.push(receiver.map(drop).boxed_local(), 0);
        assert_eq!(poll(&mut set), Poll::Pending);
        (1..100).for_each(|number| set.push(pending().boxed_local(), number));
        assert_eq!(poll(&mut set), Poll::Pending);
        drop(sender);
        assert_eq!((poll(&mut set), set.len()), (Poll::Ready(0), 99));
    }

    /// Makes each poll of `future` take 10 ms of the paused clock.
    fn slow(mut future: LocalBoxFuture<'_, ()>) -> LocalBoxFuture<'_, ()> {
        let poll = move |cx: &mut Context<'_>| {
            advance(Duration::from_millis(10)).now_or_never();
            future.poll_unpin(cx)
        };
        poll_fn(poll).boxed_local()
    }

    // B12, L9
    #[tokio::test(start_paused = true)]
    async fn futures_that_compute_and_yield_hold_up_their_task_for_at_most_two_polls_and_take_turns() {
        for (quick, polled_at_first) in [(0, 2), (8, 9), (40, 41)] {
            let log = RefCell::default();
            let mut set = Set::new();
            (0..quick).for_each(|number| set.push(yielding(&log, number, usize::MAX), number));
            (quick..100).for_each(|number| set.push(slow(yielding(&log, number, usize::MAX)), number));
            assert_eq!((poll(&mut set), log.borrow().len()), (Poll::Pending, polled_at_first));
            assert_eq!(poll(&mut set), Poll::Pending);
            assert_eq!(*log.borrow(), (0..polled_at_first + 2).collect::<Vec<_>>());
        }
    }

    // B12, E3
    #[tokio::test(start_paused = true)]
    async fn futures_that_compute_and_then_wait_get_turns_of_a_quarter_of_a_second() {
        for (computing, turns) in [(20, 1), (100, 4)] {
            let mut set = Set::new();
            (0..computing).for_each(|number| set.push(slow(pending().boxed_local()), number));
            set.push(async {}.boxed_local(), computing);
            assert!((1..turns).all(|_| poll(&mut set).is_pending()));
            assert_eq!(poll(&mut set), Poll::Ready(computing));
        }
    }

    // B12
    #[tokio::test(flavor = "multi_thread")]
    async fn a_future_that_spends_the_budget_in_main_neither_starves_the_others_nor_has_them_polled_in_vain() {
        for others in [1, 60, 1_000] {
            let polls = RefCell::new(0);
            let mut set = Set::new();
            let busy = async {
                loop {
                    consume_budget().await;
                }
            };
            set.push(busy.boxed_local(), 0);
            for number in 1..=others {
                let mut future = consume_budget().boxed_local();
                let polls = &polls;
                let poll = move |cx: &mut Context<'_>| {
                    *polls.borrow_mut() += 1;
                    future.poll_unpin(cx)
                };
                set.push(poll_fn(poll).boxed_local(), number);
            }
            for _ in 0..others {
                poll_fn(|cx| set.poll_finished(cx)).await;
            }
            assert!(*polls.borrow() <= others + others / 100, "{polls:?} polls of {others} futures");
        }
    }

    #[test]
    fn a_future_that_panics_leaves_the_set() {
        let mut set = Set::new();
        set.push(async { panic!("the call fails") }.boxed_local(), 0);
        set.push(async {}.boxed_local(), 1);
        assert!(catch_unwind(AssertUnwindSafe(|| poll(&mut set))).is_err());
        assert_eq!((poll(&mut set), set.len()), (Poll::Ready(1), 0));
    }

    #[test]
    fn wakeups_from_another_thread_all_arrive_and_cells_are_reused() {
        let (requests, inbox) = std::sync::mpsc::channel::<oneshot::Sender<()>>();
        let answers = thread::spawn(move || inbox.into_iter().for_each(|sender| _ = sender.send(())));
        let mut set = Set::new();
        let mut finished = 0;
        for number in 0..20_000 {
            let (sender, receiver) = oneshot::channel();
            let requests = requests.clone();
            let call = async move {
                requests.send(sender).unwrap();
                receiver.await.unwrap();
            };
            set.push(call.boxed_local(), number);
            while set.len() >= 8 || number == 19_999 && !set.is_empty() {
                futures::executor::block_on(poll_fn(|cx| set.poll_finished(cx)));
                finished += 1;
            }
        }
        assert_eq!(finished, 20_000);
        // A cell whose future was woken during its last poll is freed one pass later.
        assert!(set.cells.len() <= 32, "{}", set.cells.len());
        drop(requests);
        answers.join().unwrap();
    }
}

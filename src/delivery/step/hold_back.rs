//! How a step that is full keeps the steps before it moving, and still gets no new records (B11).
//!
//! A future that is not polled keeps what it holds, such as a connection that the full step needs, while its timeout
//! runs. So the full step goes on polling, and asks those that would begin new work to hold back: the subscription,
//! `split_each`, and the library's steps with slots. The user's combinators stand in between, so the request travels in
//! a thread-local, as a [request to flush](crate::util::flush) does. Behind a channel it does not arrive.
//!
//! **The shards that a step has stopped travel with it.** `split_each` cannot ask the shard for its backpressure, as
//! the subscription does: that of an earlier step would hold parts back from a later one that has room.

use std::{
    cell::{Cell, RefCell},
    collections::{HashMap, hash_map::Entry},
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Waker},
};

use foldhash::fast::RandomState;

use crate::{delivery::shard_handle::ShardHandle, util::mutex::lock};

/// How many items a step takes from the steps before it while it is full, at most. Then it stops polling them.
pub(crate) const MOST_WAITING: usize = 10_000;

thread_local! {
    static IS_ASKED: Cell<bool> = const { Cell::new(false) };
    /// The wakers of those who have held back during the current poll.
    static HELD: RefCell<Vec<Waker>> = const { RefCell::new(Vec::new()) };
    /// The lists of the steps that are polling, as far as they have stopped a shard.
    static STOPPED: RefCell<Vec<StoppedShards>> = const { RefCell::new(Vec::new()) };
    static SUBSCRIPTION_POLLS: Cell<usize> = const { Cell::new(0) };
}

/// Whether a step further down is full.
#[inline]
pub(crate) fn is_asked() -> bool {
    IS_ASKED.get()
}

/// Like [`is_asked`], and wakes the caller once that step has room again.
#[inline]
pub(crate) fn poll_is_asked(cx: &Context<'_>) -> bool {
    if is_asked() {
        register(cx.waker());
        return true;
    }
    false
}

/// Whether a step further down is full, or has stopped this shard.
#[inline]
pub(crate) fn is_asked_for(shard: &ShardHandle) -> bool {
    is_asked() || STOPPED.with_borrow(|steps| steps.iter().any(|stopped| stopped.contains(shard)))
}

/// Whether a step further down has stopped this shard. Wakes the caller once that step lets the shard go on.
/// Busy keys do not stop a caller that `has_other_keys`.
pub(crate) fn poll_is_stopped(shard: &ShardHandle, has_other_keys: bool, cx: &Context<'_>) -> bool {
    STOPPED.with_borrow(|steps| steps.iter().any(|stopped| stopped.register(shard, has_other_keys, cx.waker())))
}

#[cold]
fn register(waker: &Waker) {
    HELD.with_borrow_mut(|held| held.push(waker.clone()));
}

/// A subscription calls this at each poll.
#[inline]
pub(crate) fn count_subscription_poll() {
    SUBSCRIPTION_POLLS.set(SUBSCRIPTION_POLLS.get().wrapping_add(1));
}

/// Changes whenever this thread polls a subscription. A step whose polls change it can make its subscription hold back.
#[inline]
pub(crate) fn subscription_polls() -> usize {
    SUBSCRIPTION_POLLS.get()
}

/// Suspends the request until the result is dropped: the user's calls may read streams of their own.
pub(crate) fn exempt() -> Restores {
    Restores(IS_ASKED.replace(false))
}

/// Restores the earlier request when it is dropped.
pub(crate) struct Restores(bool);

impl Drop for Restores {
    #[inline]
    fn drop(&mut self) {
        IS_ASKED.set(self.0);
    }
}

/// The side of the step that can be full. Dropping it lets the others go on.
#[derive(Debug, Default)]
pub(crate) struct HoldBack {
    /// A combinator such as `select_all` polls a stream again only after the stream has woken it.
    held: Vec<Waker>,
    pub(crate) stopped: StoppedShards,
}

impl HoldBack {
    /// Polls the source, and asks it to hold back if the step `is_full`.
    #[inline]
    pub(crate) fn poll<R>(
        &mut self,
        is_full: bool,
        cx: &mut Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> R,
    ) -> R {
        let _request = if is_full {
            Some(Request::new(&mut self.held, cx.waker()))
        } else {
            if !self.held.is_empty() {
                wake_all(&mut self.held);
            }
            None
        };
        let _shown = (!self.stopped.is_empty()).then(|| ShownStops::new(&self.stopped));
        poll(cx)
    }
}

impl Drop for HoldBack {
    fn drop(&mut self) {
        wake_all(&mut self.held);
    }
}

fn wake_all(held: &mut Vec<Waker>) {
    held.drain(..).for_each(Waker::wake);
}

/// The shards that one step has [stopped](super::buffered::Hold::stop_shard). Clones share the list.
#[derive(Clone, Debug, Default)]
pub(crate) struct StoppedShards(Arc<Stops>);

#[derive(Debug, Default)]
struct Stops {
    /// The holds of all shards, which spares each poll the lock.
    holds: AtomicUsize,
    by_serial: Mutex<HashMap<usize, ShardStop, RandomState>>,
}

#[derive(Debug, Default)]
struct ShardStop {
    holds: usize,
    /// The items wait behind busy keys, so one with another key could start.
    is_for_keys: bool,
    wakers: Vec<Waker>,
}

impl StoppedShards {
    #[inline]
    fn is_empty(&self) -> bool {
        self.0.holds.load(Relaxed) == 0
    }

    pub(crate) fn contains(&self, shard: &ShardHandle) -> bool {
        !self.is_empty() && lock(&self.0.by_serial).contains_key(&shard.key().shard)
    }

    /// Notes that the shard was stopped because its items wait behind busy keys.
    pub(crate) fn note_busy_keys(&self, shard: &ShardHandle) {
        if !self.is_empty()
            && let Some(stop) = lock(&self.0.by_serial).get_mut(&shard.key().shard)
        {
            stop.is_for_keys = true;
        }
    }

    /// False if the shard is not stopped.
    fn register(&self, shard: &ShardHandle, has_other_keys: bool, waker: &Waker) -> bool {
        let mut stops = lock(&self.0.by_serial);
        let Some(stop) = stops.get_mut(&shard.key().shard) else { return false };
        if stop.is_for_keys && has_other_keys {
            return false;
        }
        if !stop.wakers.iter().any(|known| known.will_wake(waker)) {
            stop.wakers.push(waker.clone());
        }
        true
    }

    pub(super) fn add(&self, serial: usize) {
        self.0.holds.fetch_add(1, Relaxed);
        lock(&self.0.by_serial).entry(serial).or_default().holds += 1;
    }

    pub(super) fn remove(&self, serial: usize) {
        self.0.holds.fetch_sub(1, Relaxed);
        let mut wakers = Vec::new();
        if let Entry::Occupied(mut stop) = lock(&self.0.by_serial).entry(serial) {
            stop.get_mut().holds -= 1;
            if stop.get().holds == 0 {
                wakers = stop.remove().wakers;
            }
        }
        wake_all(&mut wakers);
    }
}

/// Shows the stopped shards of a step to the streams that are polled, until it is dropped.
struct ShownStops;

impl ShownStops {
    fn new(stopped: &StoppedShards) -> Self {
        STOPPED.with_borrow_mut(|steps| steps.push(stopped.clone()));
        Self
    }
}

impl Drop for ShownStops {
    fn drop(&mut self) {
        STOPPED.with_borrow_mut(Vec::pop);
    }
}

/// The request of one poll. Dropping it collects the wakers of those who have held back.
struct Request<'a> {
    held: &'a mut Vec<Waker>,
    /// A stream that has the step's own waker is polled whenever the step polls, and needs no wake.
    own: &'a Waker,
    /// How many wakers belong to the requests of steps further down.
    earlier: usize,
    _restores: Restores,
}

impl<'a> Request<'a> {
    fn new(held: &'a mut Vec<Waker>, own: &'a Waker) -> Self {
        Self { held, own, earlier: HELD.with_borrow(Vec::len), _restores: Restores(IS_ASKED.replace(true)) }
    }
}

impl Drop for Request<'_> {
    fn drop(&mut self) {
        // Dropping a waker may drop its task, and with it another step. So the list is not borrowed meanwhile.
        while let Some(waker) = HELD.with_borrow_mut(|all| if all.len() > self.earlier { all.pop() } else { None }) {
            if !waker.will_wake(self.own) && !self.held.iter().any(|known| known.will_wake(&waker)) {
                self.held.push(waker);
            }
        }
    }
}

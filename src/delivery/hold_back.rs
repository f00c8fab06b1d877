//! How a step that is full keeps the steps before it moving, and still gets no new records (B11).
//!
//! A future that is not polled keeps what it holds, such as a connection that the full step needs, while its timeout
//! runs. So the full step goes on polling, and asks those that would begin new work to hold back: the subscription, and
//! the library's steps with slots. The user's combinators stand in between, so the request travels in a thread-local,
//! as a [request to flush](crate::util::flush) does. Behind a channel it does not arrive.

use std::{
    cell::{Cell, RefCell},
    task::{Context, Waker},
};

/// How many items a step takes from the steps before it while it is full, at most. Then it stops polling them.
pub(crate) const MOST_WAITING: usize = 10_000;

thread_local! {
    static IS_ASKED: Cell<bool> = const { Cell::new(false) };
    /// The wakers of those who have held back during the current poll.
    static HELD: RefCell<Vec<Waker>> = const { RefCell::new(Vec::new()) };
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

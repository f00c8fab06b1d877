//! Cooperative yielding: decides when a subscription returns `Pending` although it has records, so that its task yields
//! to the runtime (B12).
//!
//! Time that the consumer spends awaiting between two items counts as busy time too, because a timeout around `next()`
//! is only polled when the stream is pending. An idle timeout is polled in the same way, so a forced `Pending` can also
//! trigger an idle timeout. This cannot be avoided.
//!
//! **A combinator such as `buffer_unordered` hides a single `Pending`,** because it has other results to yield. So if
//! the task is starving other tasks, the subscription stays pending until the combinator runs out of results and yields
//! too.

use std::task::{Context, Poll};

use tokio::time::Instant;

use crate::util::{
    starvation::StarvationWatch,
    yielding::{MAX_BUSY_TIME, wake_after_others},
};

/// The maximum number of consecutive polls that return a forced `Pending`. The limit is needed because a caller that
/// polls manually may never yield.
const MAX_PENDING_POLLS: u32 = 1_024;

/// Tracks how long a subscription has been continuously ready, and forces a `Pending` after `MAX_BUSY_TIME`.
#[derive(Debug, Default)]
pub(super) struct CoopYield {
    /// When the next `Pending` is due. `None` until the first item of a busy period.
    yield_at: Option<Instant>,
    starvation: StarvationWatch,
    /// The number of consecutive polls that returned `Pending` because the task is starving other tasks.
    pending_polls: u32,
}

impl CoopYield {
    /// Returns `Ready` if the subscription may yield another item, or wakes the task and returns `Pending` if the task
    /// should yield first. Call this before each item.
    #[inline]
    pub(super) fn poll_proceed(&mut self, now: Instant, cx: &mut Context<'_>) -> Poll<()> {
        if now <= *self.yield_at.get_or_insert_with(|| now + MAX_BUSY_TIME) {
            return Poll::Ready(());
        }
        self.poll_yield(now, cx)
    }

    /// Makes a subscription that has been continuously ready for `MAX_BUSY_TIME` yield to the runtime. This is the slow
    /// path of `poll_proceed`. Normally returns `Pending` once and restarts the busy period.
    ///
    /// While the task is starving other tasks, returns `Pending` for up to `MAX_PENDING_POLLS` polls in a row. The poll
    /// that ends such a run returns `Ready`. A single `Pending` is not enough, because a combinator such as
    /// `buffer_unordered` hides it.
    #[cold]
    fn poll_yield(&mut self, now: Instant, cx: &mut Context<'_>) -> Poll<()> {
        // A waker with null data wakes no task. A caller with such a waker, such as `now_or_never`, does not yield on
        // `Pending`, so its poll ends a run of `Pending`s. It may still start a run, because an `await` can follow it.
        let can_yield = self.pending_polls == 0 || !cx.waker().data().is_null();
        if self.pending_polls < MAX_PENDING_POLLS && can_yield && self.starvation.is_starving(now) {
            self.pending_polls += 1;
        } else if self.pending_polls > 0 {
            *self = Self::default();
            return Poll::Ready(());
        } else {
            self.yield_at = None;
        }
        wake_after_others(cx);
        Poll::Pending
    }
}

//! When a subscription that has records is pending all the same, so that its task yields (B12).
//!
//! The time that the consumer awaits between two items counts too, because a deadline around `next()` is only polled
//! while the stream is pending. An idle timeout cannot be spared: it is polled in the same way.
//!
//! **A combinator such as `buffer_unordered` hides one `Pending`,** because it has other results to yield. So in a
//! task that starves others, the subscription stays pending until the combinator has none left, and yields too.

use std::task::{Context, Poll};

use tokio::time::Instant;

use crate::util::{
    starvation::StarvationWatch,
    yielding::{MAX_BUSY_TIME, wake_after_others},
};

/// The most polls for which the subscription stays pending. A caller that polls by hand may never yield.
const MAX_PENDING_POLLS: u32 = 1_024;

/// The time since a subscription last had nothing to deliver.
#[derive(Debug, Default)]
pub(super) struct CoopYield {
    /// When to be pending next.
    yield_at: Option<Instant>,
    starvation: StarvationWatch,
    /// For how many polls the subscription has stayed pending.
    pending_polls: u32,
}

impl CoopYield {
    /// Call this before each item. If it is pending, it wakes the task.
    #[inline]
    pub(super) fn poll_proceed(&mut self, now: Instant, cx: &mut Context<'_>) -> Poll<()> {
        if now <= *self.yield_at.get_or_insert_with(|| now + MAX_BUSY_TIME) {
            return Poll::Ready(());
        }
        self.poll_yield(now, cx)
    }

    #[cold]
    fn poll_yield(&mut self, now: Instant, cx: &mut Context<'_>) -> Poll<()> {
        // A waker without data wakes no task. Its caller, such as `now_or_never`, does not yield at a `Pending`.
        // Such a poll may still begin the run, because an `await` can follow it.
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

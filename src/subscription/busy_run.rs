//! When a subscription that has records is pending all the same, so that its task yields (B12).
//!
//! The time that the consumer awaits between two items counts too, because a deadline around `next()` is only polled
//! while the stream is pending. An idle timeout cannot be spared: it is polled in the same way.
//!
//! **A combinator such as `buffer_unordered` hides one `Pending`,** because it has other results to yield. So now and
//! then the subscription stays pending until its task has yielded, which the combinator does once it has none left.

use std::task::{Context, Poll};

use tokio::time::{Duration, Instant};

use crate::{
    state::lifecycle::task_mark::TaskMark,
    util::yielding::{LONGEST_BUSY, wake_after_others},
};

/// How often the subscription stays pending.
const WAIT_INTERVAL: Duration = Duration::from_millis(100);

/// The most polls for which it does. A caller that polls by hand may never yield.
const MOST_POLLS: u32 = 1_024;

/// The time since a subscription last had nothing to deliver.
#[derive(Debug, Default)]
pub(super) struct BusyRun {
    /// When to be pending next. In the past during a `wait`.
    due_at: Option<Instant>,
    next_wait_at: Option<Instant>,
    wait: Option<YieldWait>,
}

/// The wait until the task has yielded.
#[derive(Debug)]
struct YieldWait {
    mark: TaskMark,
    polled_at: Instant,
    polls: u32,
}

impl BusyRun {
    /// Call this before each item. If it is pending, it wakes the task.
    #[inline]
    pub(super) fn poll_proceed(&mut self, now: Instant, cx: &mut Context<'_>) -> Poll<()> {
        if now <= *self.due_at.get_or_insert_with(|| now + LONGEST_BUSY) {
            return Poll::Ready(());
        }
        self.poll_due(now, cx)
    }

    #[cold]
    fn poll_due(&mut self, now: Instant, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(wait) = &mut self.wait {
            // Where no time passes between two polls, as on a paused clock, nobody is kept waiting.
            if now == wait.polled_at || wait.polls == MOST_POLLS || !wait.mark.is_current() {
                *self = Self { due_at: Some(now + LONGEST_BUSY), ..Self::default() };
                return Poll::Ready(());
            }
            wait.polled_at = now;
            wait.polls += 1;
        } else if now >= *self.next_wait_at.get_or_insert(now + WAIT_INTERVAL)
            && let Some(mark) = TaskMark::try_set()
        {
            self.wait = Some(YieldWait { mark, polled_at: now, polls: 0 });
        } else {
            self.due_at = None;
        }
        wake_after_others(cx);
        Poll::Pending
    }
}

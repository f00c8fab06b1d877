//! Tells a step whose items need not be deliveries that a close or a hand-over is waiting for them (B15).

use std::task::Context;

use futures::task::AtomicWaker;
use tokio_util::task::{TaskTracker, task_tracker::TaskTrackerToken};

/// The shards of one subscription that are draining.
#[derive(Debug, Default)]
pub(crate) struct Drains {
    shards: TaskTracker,
    /// The last step of the pipeline. A full combinator before it would not pass on a wake of the subscription.
    waker: AtomicWaker,
}

impl Drains {
    /// Counts a shard until the token is dropped. Call [`wake`](Self::wake) once the shard is unlocked.
    pub(crate) fn begin(&self) -> TaskTrackerToken {
        self.shards.token()
    }

    pub(crate) fn wake(&self) {
        self.waker.wake();
    }

    /// Whether a shard is draining. Wakes the caller when the next one begins to.
    pub(crate) fn poll_any(&self, cx: &Context<'_>) -> bool {
        self.waker.register(cx.waker());
        !self.shards.is_empty()
    }
}

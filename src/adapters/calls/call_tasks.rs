//! Runs a call either inline in its step's task or, with `parallel()`, in a spawned task (B14).
//!
//! **A spawned task runs the whole call, including its timeout.** So by the time the step sees a result, the call has
//! really stopped, and slots and keys need no special handling for parallel calls.

use std::{
    future::poll_fn,
    panic::resume_unwind,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll},
};

use futures::FutureExt;
use pin_project::pin_project;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument;

use super::{Called, call_timeout::QueueTime, poll_scheduler::PollScheduler};
use crate::delivery::step::ShardHandle;

/// The future that a step polls for one call, whether inline or spawned. Dropping it cancels the call.
#[pin_project(project = PinnedCall)]
pub(in crate::adapters) enum RunningCall<Fut> {
    Inline(#[pin] Fut),
    Spawned(Box<dyn CallTask<Fut>>),
}

impl<T, U, Fut: Future<Output = Called<T, U>>> Future for RunningCall<Fut> {
    type Output = Called<T, U>;

    #[inline]
    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match self.project() {
            PinnedCall::Inline(call) => call.poll(cx),
            PinnedCall::Spawned(task) => task.poll_join(cx).map(|called| called.unwrap_or_else(Called::cancelled)),
        }
    }
}

/// The join handle of a spawned call. The trait hides the task's output type, which the public step types cannot name.
pub(in crate::adapters) trait CallTask<Fut>: Send + Sync {
    /// Polls for the call's output. Returns `None` if the call was cancelled.
    fn poll_join(&mut self, cx: &mut Context<'_>) -> Poll<Option<Fut::Output>>
    where
        Fut: Future;
}

struct TaskHandle<Fut: Future>(AbortOnDropHandle<Option<Fut::Output>>);

impl<Fut: Future<Output: Send>> CallTask<Fut> for TaskHandle<Fut> {
    fn poll_join(&mut self, cx: &mut Context<'_>) -> Poll<Option<Fut::Output>> {
        self.0.poll_unpin(cx).map(|ended| match ended {
            Ok(called) => called,
            // The call catches panics that count as failed attempts, so this panic is fatal (A15).
            Err(failed) if failed.is_panic() => resume_unwind(failed.into_panic()),
            // The runtime is shutting down.
            Err(_) => None,
        })
    }
}

/// Spawns the calls of one step. The function pointer captures the `Send + 'static` bounds, which only `parallel()`
/// requires.
pub(super) struct CallSpawner<Fut> {
    spawn: fn(Fut, ShardHandle, Option<QueueTime>, Arc<PollScheduler>) -> RunningCall<Fut>,
    /// Created at the first call, because the step may be built outside of its runtime.
    scheduler: Option<Arc<PollScheduler>>,
}

impl<Fut> CallSpawner<Fut> {
    /// Creates the spawner that `parallel()` installs in a step, so that each call of the user's function runs in its
    /// own task.
    pub(super) fn new() -> Self
    where
        Fut: Future<Output: Send> + Send + 'static,
    {
        Self { spawn, scheduler: None }
    }

    /// Spawns `call` as a task. All calls of the step share one [`PollScheduler`], which the first call creates.
    pub(super) fn spawn(&mut self, call: Fut, shard: ShardHandle, queue_time: Option<QueueTime>) -> RunningCall<Fut> {
        let scheduler = self.scheduler.get_or_insert_with(PollScheduler::for_current_runtime);
        (self.spawn)(call, shard, queue_time, Arc::clone(scheduler))
    }
}

/// Spawns a task that runs `call` on the `scheduler`, in the current span. Once the drain of a close has expired, the
/// task's next poll cancels the call. Dropping the returned handle aborts the task.
fn spawn<Fut>(
    call: Fut,
    shard: ShardHandle,
    queue_time: Option<QueueTime>,
    scheduler: Arc<PollScheduler>,
) -> RunningCall<Fut>
where
    Fut: Future<Output: Send> + Send + 'static,
{
    // The future of an SDK call is many kilobytes large. Box it, or it would be copied into each future that wraps it.
    let counted = (Box::pin(call), shard.count_task());
    let task = async move {
        // The tuple is moved whole, so that the call is dropped before its guard.
        let mut counted = counted;
        let until_drained = pin!(poll_fn(|cx| {
            // Stop here instead of waiting for the step, which drops its calls only once the close is over. By then
            // another instance may own the shard (L9).
            if shard.is_drain_expired() {
                return Poll::Ready(None);
            }
            counted.0.poll_unpin(cx).map(Some)
        }));
        scheduler.run(until_drained, shard.parallel_polls(), queue_time.as_ref()).await
    };
    let handle = AbortOnDropHandle::new(tokio::spawn(task.in_current_span()));
    RunningCall::Spawned(Box::new(TaskHandle::<Fut>(handle)))
}

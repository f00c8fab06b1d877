//! The ending `handle`: calls a function for each delivery, settles the delivery according to the result, and
//! closes the subscriptions gracefully (B9).
//!
//! **An error of the source causes a normal close,** unless the library handles that error itself. The source then ends
//! once the upstream steps have passed on the items that they hold, and the future returns the first error. If the
//! source ends while a subscription is still running, as after `take_until`, the close starts once the remaining items
//! are finished.

use std::{
    any::Any,
    fmt,
    ops::DerefMut,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::Stream;
use pin_project::pin_project;

use super::{Called, RetryingCalls, call_tasks::CallSpawner};
use crate::{
    adapters::{
        concurrent::key_order::QueueBy,
        ending::{Calls, Ending},
    },
    delivery::{Delivery, step::StepInput},
    error::KinesisError,
};

/// The future returned by [`handle`](crate::DeliveryStreamExt::handle). It is `Send` if the source, the function and
/// the function's futures are.
#[must_use = "futures do nothing unless polled"]
#[pin_project]
pub struct Handle<S, T, E, F, Fut>(#[pin] Ending<HandleCalls<S, T, E, F, Fut>, E>);

#[pin_project]
struct HandleCalls<S, T, E, F, Fut> {
    // Declared first so that it is dropped first: the effect of a nack depends on whether the source is still alive.
    calls: RetryingCalls<T, F, Fut>,
    #[pin]
    source: S,
    /// The first error of the source that the library does not handle.
    error: Option<E>,
}

impl<S, T, E, F, Fut> Handle<S, T, E, F, Fut> {
    pub(in crate::adapters) fn new(source: S, calls: RetryingCalls<T, F, Fut>) -> Self {
        Self(Ending::new(HandleCalls { calls, source, error: None }))
    }

    /// Applies an option to the calls, unless they have already ended.
    fn configure(mut self, change: impl FnOnce(&mut RetryingCalls<T, F, Fut>)) -> Self {
        if let Some(pipeline) = &mut self.0.calls {
            change(&mut pipeline.calls);
        }
        self
    }

    /// Processes items with the same partition key one at a time, in order.
    ///
    /// A failing item blocks its key until it succeeds or is set aside, while other keys continue. So set
    /// [`max_attempts`](crate::KinesisStream::max_attempts). See
    /// [`buffer_by_key`](crate::DeliveryStreamExt::buffer_by_key) for details.
    ///
    /// After a lease is lost, a call that is still running can overwrite data that the new owner has written for the
    /// same key, even if the call takes only a few seconds. To prevent that, fence the call by its
    /// [`epoch`](crate::Delivery::epoch), as shown in `docs/cookbook.md#long-work-and-fencing`.
    ///
    /// ```
    /// use kinesis_stream::prelude::*;
    /// # async fn book(booking: &Delivery) -> std::io::Result<()> { Ok(()) }
    ///
    /// async fn book_all(bookings: Subscription) -> Result<(), KinesisError> {
    ///     bookings.handle(32, book).in_key_order().await
    /// }
    /// ```
    pub fn in_key_order(self) -> Self {
        self.configure(|calls| calls.executor.dispatcher.keys.queue_by = QueueBy::PartitionKey)
    }

    /// Sets how many items may wait for their key under [`in_key_order`](Self::in_key_order). The default is 1,000, and
    /// 0 is treated as 1.
    ///
    /// A longer burst of one key delays the other keys of its shard, so set the limit above your longest burst. See
    /// [`BufferBy::max_waiting`](crate::adapters::BufferBy::max_waiting) for details.
    ///
    /// ```
    /// use kinesis_stream::prelude::*;
    /// # async fn book(booking: &Delivery) -> std::io::Result<()> { Ok(()) }
    ///
    /// async fn book_all(bookings: Subscription) -> Result<(), KinesisError> {
    ///     bookings.handle(32, book).in_key_order().max_waiting(10_000).await
    /// }
    /// ```
    pub fn max_waiting(self, max: usize) -> Self {
        self.configure(|calls| calls.executor.dispatcher.keys.max_waiting = max.max(1))
    }

    /// Sets how long one call may take. There is no limit by default. A call that exceeds the timeout is cancelled, and
    /// counts as a failed attempt.
    ///
    /// The service may be hanging for all records, so a timeout uses no attempt while the
    /// [`sink_check`](crate::KinesisStream::sink_check) fails, like any other failure.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// use kinesis_stream::prelude::*;
    /// # async fn notify(quake: &Delivery) -> std::io::Result<()> { Ok(()) }
    ///
    /// async fn notify_all(quakes: Subscription) -> Result<(), KinesisError> {
    ///     quakes.handle(32, notify).timeout(Duration::from_secs(5)).await
    /// }
    /// ```
    pub fn timeout(self, timeout: Duration) -> Self {
        self.configure(|calls| calls.set_timeout(timeout))
    }

    /// Runs each call in its own task, so that the calls use all worker threads of the runtime. By default, the calls
    /// share the task that awaits this future, and therefore one core. A task costs a few microseconds.
    ///
    /// With this option, neither the function nor the upstream steps can borrow. Move the client and any state into the
    /// function, in an `Arc` unless they are cheap to clone:
    ///
    /// ```
    /// use std::sync::Arc;
    ///
    /// use kinesis_stream::prelude::*;
    /// # struct Index;
    /// # impl Index { async fn add(&self, text: &[u8]) -> std::io::Result<()> { Ok(()) } }
    ///
    /// async fn index_all(texts: Subscription, index: Arc<Index>) -> Result<(), KinesisError> {
    ///     texts.handle(32, async move |text| index.add(text.payload()).await).parallel().await
    /// }
    /// ```
    ///
    /// The limit of `n` calls, key order, timeouts, panics and the drain work the same as without this option. A call
    /// runs in the current span, but sees no task-local values. Leases are renewed even if all calls compute for
    /// seconds. On a single-threaded runtime, leases are renewed only between polls of the calls, and this method gains
    /// nothing.
    ///
    /// If many quick calls are followed by long-running calls on all workers at the same time, the first of the long
    /// calls can cause a lease to be lost. A call that blocks its thread, for example on a lock or a channel, can
    /// deadlock the step, so move such a wait to `spawn_blocking`.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future aborts the tasks. A call that is computing stops at its next `await` that is pending, and
    /// its item is nacked at that point. Closing the subscription, and therefore `shutdown`, waits at most 5 s for such
    /// calls.
    pub fn parallel(self) -> Self
    where
        Fut: Future<Output: Send> + Send + 'static,
    {
        self.configure(|calls| calls.starter.spawner = Some(CallSpawner::new()))
    }
}

impl<S, T, E, F, Fut> Calls<E> for HandleCalls<S, T, E, F, Fut>
where
    S: Stream<Item = Result<Delivery<T>, E>>,
    E: 'static,
    F: Clone,
    Fut: Future<Output = Called<T, ()>>,
{
    fn input(self: Pin<&mut Self>) -> impl DerefMut<Target = StepInput> {
        &mut self.project().calls.executor.input
    }

    fn poll_calls(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), E>> {
        let mut this = self.project();
        // Boxed, because an error is three times the size of a delivery, and each item is moved often.
        let mut poll_source = |cx: &mut Context<'_>| this.source.as_mut().poll_next(cx).map_err(Box::new);
        while let Poll::Ready(next) = this.calls.poll_next(&mut poll_source, |delivery, ()| delivery.ack(), cx) {
            let Some(result) = next else { return Poll::Ready(this.error.take().map_or(Ok(()), Err)) };
            if let Err(error) = result
                && !(&*error as &dyn Any).downcast_ref().is_some_and(KinesisError::is_handled)
            {
                this.error.get_or_insert(*error);
                // Yield, because the source may be some other stream that returns errors forever.
                cx.waker().wake_by_ref();
                break;
            }
        }
        // The calls that still run once all subscriptions have closed have outlasted the drain.
        ready!(this.calls.executor.input.poll_closed(this.error.is_some(), cx));
        Poll::Ready(this.error.take().map_or(Ok(()), Err))
    }
}

impl<S, T, E, F, Fut> Future for Handle<S, T, E, F, Fut>
where
    S: Stream<Item = Result<Delivery<T>, E>>,
    E: From<KinesisError> + 'static,
    F: Clone,
    Fut: Future<Output = Called<T, ()>>,
{
    type Output = Result<(), E>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.project().0.poll(cx)
    }
}

impl<S: fmt::Debug, T, E, F, Fut> fmt::Debug for Handle<S, T, E, F, Fut> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pipeline = self.0.calls.as_ref();
        f.debug_struct("Handle")
            .field("source", &pipeline.map(|pipeline| &pipeline.source))
            .field("running", &pipeline.map_or(0, |pipeline| pipeline.calls.executor.dispatcher.running_count()))
            .finish_non_exhaustive()
    }
}

//! The end of a pipeline that calls a function for each delivery, settles as it answers, and closes in order (B9).
//!
//! **An error of the source is a close like any other.** The source then ends by itself, after the steps have passed on
//! what they hold. The first error is kept for the result. A source that ends while a subscription runs, as after
//! `take_until`, is followed by a close once its items are finished.

use std::{
    fmt, mem,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::Stream;
use pin_project::pin_project;
use tokio::time::Instant;

use super::{Called, RetryingCalls, call_tasks::CallSpawner};
use crate::{
    adapters::concurrent::key_order::QueueBy,
    delivery::{
        Delivery,
        step::{PanicPayload, StepInput, StepRole},
    },
    error::KinesisError,
};

/// The future of [`handle`](crate::DeliveryStreamExt::handle). It is `Send` if the source, the function and its futures
/// are.
#[must_use = "futures do nothing unless polled"]
#[pin_project]
pub struct Handle<S, T, F, Fut> {
    /// The source and the running calls. None once the future only waits for the subscriptions to close.
    #[pin]
    pipeline: Option<HandlePipeline<S, T, F, Fut>>,
    /// The input of the pipeline, once that is dropped.
    input: StepInput,
    /// The first error of the source that the library does not handle.
    error: Option<KinesisError>,
    panic: Option<PanicPayload>,
}

#[pin_project]
struct HandlePipeline<S, T, F, Fut> {
    // The first field, so it is dropped first: what nacking a record means depends on whether its source lives.
    calls: RetryingCalls<T, F, Fut>,
    #[pin]
    source: S,
}

impl<S, T, F, Fut> Handle<S, T, F, Fut> {
    pub(in crate::adapters) fn new(source: S, calls: RetryingCalls<T, F, Fut>) -> Self {
        Self {
            pipeline: Some(HandlePipeline { calls, source }),
            input: StepInput::new(StepRole::Handle),
            error: None,
            panic: None,
        }
    }

    /// Calls the function for the items of one partition key one after another, in their order. An item that fails
    /// holds its key up until it is done or given up, and other keys continue. So set
    /// [`max_attempts`](crate::KinesisStream::max_attempts). [`buffer_by_key`](crate::DeliveryStreamExt::buffer_by_key)
    /// has the details.
    ///
    /// After a lost lease, a call that still runs can overwrite what the new owner has written for its key, even a call
    /// of a few seconds. To prevent that, fence it by its [`epoch`](crate::Delivery::epoch), as in
    /// `docs/cookbook.md#long-work-and-fencing`.
    ///
    /// ```
    /// use kinesis_stream::prelude::*;
    /// # async fn book(booking: &Delivery) -> std::io::Result<()> { Ok(()) }
    ///
    /// async fn book_all(bookings: Subscription) -> Result<(), KinesisError> {
    ///     bookings.handle(32, book).in_key_order().await
    /// }
    /// ```
    pub fn in_key_order(mut self) -> Self {
        if let Some(pipeline) = &mut self.pipeline {
            pipeline.calls.work.keys.queue_by = QueueBy::PartitionKey;
        }
        self
    }

    /// How many items may wait for their key under [`in_key_order`](Self::in_key_order): 1,000 by default; 0 counts as
    /// one. A longer burst of one key delays the other keys of its shard, so raise it above your longest burst.
    /// [`BufferBy::max_waiting`](crate::BufferBy::max_waiting) has the details.
    ///
    /// ```
    /// use kinesis_stream::prelude::*;
    /// # async fn book(booking: &Delivery) -> std::io::Result<()> { Ok(()) }
    ///
    /// async fn book_all(bookings: Subscription) -> Result<(), KinesisError> {
    ///     bookings.handle(32, book).in_key_order().max_waiting(10_000).await
    /// }
    /// ```
    pub fn max_waiting(mut self, max: usize) -> Self {
        if let Some(pipeline) = &mut self.pipeline {
            pipeline.calls.work.keys.max_waiting = max.max(1);
        }
        self
    }

    /// How long one call may take. There is no limit by default. A call that exceeds it is cancelled, and its attempt
    /// has failed. The service may hang for all records, so the last attempt counts only as under
    /// [`pause_on_outage`](crate::KinesisStream::pause_on_outage): once a later call has succeeded, or no new record
    /// has failed for twice the longest [`retry_backoff`](crate::KinesisStream::retry_backoff).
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
    pub fn timeout(mut self, timeout: Duration) -> Self {
        if let Some(pipeline) = &mut self.pipeline {
            pipeline.calls.work.set_timeout(timeout);
        }
        self
    }

    /// Runs each call in a task of its own, so that the calls use all worker threads of the runtime. By default they
    /// share the task that awaits this future, and so one core. A task costs a few microseconds.
    ///
    /// Neither the function nor the steps before it can borrow then. Move the client and the state into the function,
    /// in an `Arc` unless they are cheap to clone:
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
    /// The limit of `n` calls, the order of keys, timeouts, panics and the drain work as before. A call runs in the
    /// current span, but sees no task-local value. Leases are renewed even if all calls compute for seconds. On a
    /// runtime of one thread, that happens only between their polls, and this method gains nothing.
    ///
    /// If calls turn long on all workers at once after many quick ones, the first of them can lose a lease. A call that
    /// waits synchronously, as for a lock or a channel, can deadlock the step: move that wait to `spawn_blocking`.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future aborts the tasks. A call that is computing ends at its next `await` that is pending, and its
    /// item is nacked then. The close of the subscription, and so `shutdown`, waits for that for at most 5 s.
    pub fn parallel(mut self) -> Self
    where
        Fut: Future<Output: Send> + Send + 'static,
    {
        if let Some(pipeline) = &mut self.pipeline {
            pipeline.calls.starter.spawner = Some(CallSpawner::new());
        }
        self
    }
}

impl<S, T, E, F, Fut> HandlePipeline<S, T, F, Fut>
where
    S: Stream<Item = Result<Delivery<T>, E>>,
    E: Into<KinesisError>,
    F: Clone,
    Fut: Future<Output = Called<T, ()>>,
{
    /// Runs until the source has ended and all calls are done.
    fn poll_run(self: Pin<&mut Self>, first_error: &mut Option<KinesisError>, cx: &mut Context<'_>) -> Poll<()> {
        let mut this = self.project();
        loop {
            let poll_source = |cx: &mut Context<'_>| {
                Poll::Ready(match ready!(this.source.as_mut().poll_next(cx)) {
                    Some(Ok(delivery)) => Some(Ok(delivery)),
                    // Boxed, because an error is three times the size of a delivery, and each item is moved often.
                    Some(Err(error)) => Some(Err(Box::new(error.into()))),
                    None => None,
                })
            };
            match ready!(this.calls.poll_next(poll_source, |delivery, ()| delivery.ack(), cx)) {
                Some(Ok(())) => {}
                Some(Err(error)) => {
                    if !error.is_handled() {
                        first_error.get_or_insert(*error);
                        // The source may be another stream, which yields errors without an end.
                        cx.waker().wake_by_ref();
                        return Poll::Pending;
                    }
                }
                None => return Poll::Ready(()),
            }
        }
    }
}

impl<S, T, E, F, Fut> Future for Handle<S, T, F, Fut>
where
    S: Stream<Item = Result<Delivery<T>, E>>,
    E: Into<KinesisError>,
    F: Clone,
    Fut: Future<Output = Called<T, ()>>,
{
    type Output = Result<(), KinesisError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut this = self.project();
        if let Some(mut pipeline) = this.pipeline.as_mut().as_pin_mut() {
            let started_at = Instant::now();
            let polled = catch_unwind(AssertUnwindSafe(|| pipeline.as_mut().poll_run(this.error, cx)));
            let input = &mut pipeline.project().calls.work.input;
            input.record_busy_since(started_at);
            match polled {
                Ok(Poll::Ready(())) => {}
                // Once all subscriptions have closed, the calls that have outlasted their drains are cancelled.
                Ok(Poll::Pending) => ready!(input.poll_closed(this.error.is_some(), cx)),
                Err(panic) => *this.panic = Some(panic),
            }
            input.abandon();
            mem::swap(this.input, input);
            this.pipeline.set(None);
        }
        let outcome = ready!(this.input.poll_outcome(cx));
        if let Some(panic) = this.panic.take() {
            resume_unwind(panic);
        }
        Poll::Ready(this.error.take().map_or(outcome, Err))
    }
}

impl<S: fmt::Debug, T, F, Fut> fmt::Debug for Handle<S, T, F, Fut> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Handle")
            .field("source", &self.pipeline.as_ref().map(|pipeline| &pipeline.source))
            .field("running", &self.pipeline.as_ref().map_or(0, |pipeline| pipeline.calls.work.running_count()))
            .finish_non_exhaustive()
    }
}

//! A step that maps each delivery through a function that can fail, and retries in place (A14).

use std::{
    fmt,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use futures::Stream;
use pin_project::pin_project;

use super::{Called, RetryingCalls, call_tasks::CallSpawner};
use crate::delivery::Delivery;

/// While other calls succeed, five that hang then hold an exactly-once sink up for less than half a minute.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

/// The stream of [`map_retrying`](crate::DeliveryStreamExt::map_retrying). It is `Unpin` if the source is, and `Send`
/// if the source, the function and its futures are.
#[must_use = "streams do nothing unless polled"]
#[pin_project]
pub struct MapRetrying<S, T, F, Fut> {
    // The first field, so it is dropped first: what nacking a record means depends on whether its source lives.
    calls: RetryingCalls<T, F, Fut>,
    #[pin]
    pub(crate) source: S,
}

impl<S, T, F, Fut> MapRetrying<S, T, F, Fut> {
    pub(in crate::adapters) fn new(source: S, calls: RetryingCalls<T, F, Fut>) -> Self {
        Self { calls, source }.timeout(DEFAULT_TIMEOUT)
    }

    /// How long one call may take; 5 s by default. A call that exceeds it is cancelled, and its attempt has failed.
    /// The service may hang for all records, so the last attempt counts only as under
    /// [`pause_on_outage`](crate::KinesisStream::pause_on_outage): once a later call has succeeded, or no new record
    /// has failed for twice the longest [`retry_backoff`](crate::KinesisStream::retry_backoff).
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// use kinesis_stream::prelude::*;
    /// # async fn render(page: &Delivery) -> std::io::Result<Vec<u8>> { Ok(Vec::new()) }
    ///
    /// fn rendered(pages: Subscription) -> impl Stream<Item = Result<Delivery<Vec<u8>>, KinesisError>> {
    ///     pages.tolerant().map_retrying(4, render).timeout(Duration::from_secs(20))
    /// }
    /// ```
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.calls.work.set_timeout(timeout);
        self
    }

    /// Runs each call in a task of its own, so that the calls use all worker threads of the runtime. They also run on
    /// while the stream is not polled. [`Handle::parallel`](crate::Handle::parallel) has the details.
    ///
    /// At most `n` results are ready at a time, so collect them with `chunks_timeout`, and not with `ready_chunks`.
    ///
    /// ```
    /// use kinesis_stream::prelude::*;
    /// # async fn render(page: &Delivery) -> std::io::Result<Vec<u8>> { Ok(Vec::new()) }
    ///
    /// fn rendered(pages: Subscription) -> impl Stream<Item = Result<Delivery<Vec<u8>>, KinesisError>> {
    ///     pages.tolerant().map_retrying(32, render).parallel()
    /// }
    /// ```
    pub fn parallel(mut self) -> Self
    where
        Fut: Future<Output: Send> + Send + 'static,
    {
        self.calls.starter.spawner = Some(CallSpawner::new());
        self
    }
}

impl<S, T, E, U, F, Fut> Stream for MapRetrying<S, T, F, Fut>
where
    S: Stream<Item = Result<Delivery<T>, E>>,
    F: Clone,
    Fut: Future<Output = Called<T, U>>,
{
    type Item = Result<Delivery<U>, E>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut this = self.project();
        this.calls.poll_next(|cx| this.source.as_mut().poll_next(cx), |delivery, value| delivery.map(|_| value), cx)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (
            0,
            self.calls
                .work
                .max_remaining(&self.source)
                .and_then(|upper| upper.checked_add(self.calls.pending_retries())),
        )
    }
}

impl<S: fmt::Debug, T, F, Fut> fmt::Debug for MapRetrying<S, T, F, Fut> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MapRetrying")
            .field("source", &self.source)
            .field("running", &self.calls.work.running_count())
            .field("retries", &self.calls.retries.len())
            .finish_non_exhaustive()
    }
}

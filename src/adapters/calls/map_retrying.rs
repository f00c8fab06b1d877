//! The `map_retrying` step: maps each delivery through a fallible function, and retries failed calls in place (A14).

use std::{
    fmt,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use futures::Stream;
use pin_project::pin_project;

use super::{Called, RetryingCalls, call_tasks::CallSpawner};
use crate::delivery::{
    Delivery,
    step::{ShieldEnd, ShieldStart},
};

/// The default call timeout. It is meant only for calls that hang, because a timeout of a call that is merely slow
/// would give up a good record.
const DEFAULT_TIMEOUT: Duration = Duration::from_mins(5);

/// The stream returned by [`map_retrying`](crate::DeliveryStreamExt::map_retrying). It is `Unpin` if the source is, and
/// `Send` if the source, the function and the function's futures are.
#[must_use = "streams do nothing unless polled"]
#[pin_project]
pub struct MapRetrying<S, T, F, Fut> {
    _shield_start: ShieldStart,
    // Declared first so that it is dropped first: the effect of a nack depends on whether the source is still alive.
    calls: RetryingCalls<T, F, Fut>,
    #[pin]
    pub(crate) source: S,
    _shield_end: ShieldEnd,
}

impl<S, T, F, Fut> MapRetrying<S, T, F, Fut> {
    pub(in crate::adapters) fn new(source: S, mut calls: RetryingCalls<T, F, Fut>) -> Self {
        calls.starter.timeout = Some(DEFAULT_TIMEOUT);
        calls.executor.set_default_timeout();
        Self { calls, source, _shield_start: ShieldStart, _shield_end: ShieldEnd }
    }

    /// Sets how long one call may take. The default is five minutes. A call that exceeds the timeout is cancelled, and
    /// counts as a failed attempt.
    ///
    /// The service may be hanging for all records, so timeouts can indicate an
    /// [outage](crate::KinesisStream::max_attempts), like any other failures.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// use kinesis_stream::prelude::*;
    /// # async fn render(page: &Delivery) -> std::io::Result<Vec<u8>> { Ok(Vec::new()) }
    ///
    /// fn rendered(pages: Subscription) -> impl Stream<Item = Result<Delivery<Vec<u8>>, KinesisError>> {
    ///     pages.map_retrying(4, render).timeout(Duration::from_secs(20))
    /// }
    /// ```
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.calls.set_timeout(timeout);
        self
    }

    /// Runs each call in its own task, so that the calls use all worker threads of the runtime. The calls also keep
    /// running while the stream is not polled. See [`Handle::parallel`](crate::adapters::Handle::parallel) for details.
    ///
    /// At most `n` results are ready at a time, so collect them with `chunks_timeout` rather than `ready_chunks`.
    ///
    /// ```
    /// use kinesis_stream::prelude::*;
    /// # async fn render(page: &Delivery) -> std::io::Result<Vec<u8>> { Ok(Vec::new()) }
    ///
    /// fn rendered(pages: Subscription) -> impl Stream<Item = Result<Delivery<Vec<u8>>, KinesisError>> {
    ///     pages.map_retrying(32, render).parallel()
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
        this.calls.executor.follow_requested_order();
        this.calls.poll_next(|cx| this.source.as_mut().poll_next(cx), |delivery, value| delivery.map(|_| value), cx)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (
            0,
            self.calls
                .executor
                .max_remaining(&self.source)
                .and_then(|upper| upper.checked_add(self.calls.pending_retries())),
        )
    }
}

impl<S: fmt::Debug, T, F, Fut> fmt::Debug for MapRetrying<S, T, F, Fut> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MapRetrying")
            .field("source", &self.source)
            .field("running", &self.calls.executor.dispatcher.running_count())
            .field("retries", &self.calls.retries.len())
            .finish_non_exhaustive()
    }
}

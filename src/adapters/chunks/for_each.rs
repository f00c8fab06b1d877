//! Futures that call a function for one chunk at a time, and keep polling the upstream steps during each call (B15).

use std::{
    fmt,
    ops::DerefMut,
    pin::Pin,
    task::{Context, Poll, ready},
};

use futures::{FutureExt, Stream, StreamExt, TryFuture, future, stream};
use pin_project::pin_project;

use super::buffer::ChunkBuffer;
use crate::{
    adapters::ending::{Calls, Ending},
    delivery::step::{CallLimit, StepInput, poll_scope},
    error::KinesisError,
    util::yielding::YieldPoint,
};

/// The future returned by [`try_for_each_chunk`](crate::adapters::TryChunksTimeout::try_for_each_chunk).
#[must_use = "futures do nothing unless you `.await` or poll them"]
#[pin_project]
pub struct TryForEachChunk<S, T, E, Fut, F>(#[pin] Ending<ChunkCalls<S, T, E, Fut, F>, E>);

impl<S, T, E, Fut, F: FnMut(Vec<T>) -> Fut> TryForEachChunk<S, T, E, Fut, F> {
    pub(super) fn new(source: S, buffer: ChunkBuffer<T, E>, f: F) -> Self {
        Self(Ending::new(ChunkCalls { source, call: None, buffer, f, start: |f, chunk| f(chunk) }))
    }
}

impl<S, T, E, Fut, F> Future for TryForEachChunk<S, T, E, Fut, F>
where
    S: Stream<Item = Result<T, E>>,
    Fut: TryFuture<Ok = (), Error = E>,
    E: From<KinesisError>,
{
    type Output = Result<(), E>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.project().0.poll(cx)
    }
}

impl<S: fmt::Debug, T, E, Fut, F> fmt::Debug for TryForEachChunk<S, T, E, Fut, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let source = self.0.calls.as_ref().map(|calls| &calls.source);
        f.debug_struct("TryForEachChunk").field("source", &source).finish_non_exhaustive()
    }
}

/// The future returned by [`for_each_chunk`](crate::adapters::ChunksTimeout::for_each_chunk).
#[must_use = "futures do nothing unless you `.await` or poll them"]
#[pin_project]
pub struct ForEachChunk<S, T, Fut, F>(#[pin] Ending<InfallibleCalls<S, T, Fut, F>, Unreported>);

type InfallibleCalls<S, T, Fut, F> =
    ChunkCalls<stream::Map<S, WrapOk<T>>, T, Unreported, future::Map<Fut, WrapOk<()>>, F>;

type WrapOk<T> = fn(T) -> Result<T, Unreported>;

/// The outcome of a subscription, which `for_each_chunk` leaves to the items of its stream.
pub(super) struct Unreported;

impl From<KinesisError> for Unreported {
    fn from(_: KinesisError) -> Self {
        Self
    }
}

impl<S: Stream<Item = T>, T, Fut: Future<Output = ()>, F: FnMut(Vec<T>) -> Fut> ForEachChunk<S, T, Fut, F> {
    pub(super) fn new(source: S, buffer: ChunkBuffer<T, Unreported>, f: F) -> Self {
        let start = |f: &mut F, chunk| f(chunk).map(Ok as WrapOk<()>);
        Self(Ending::new(ChunkCalls { source: source.map(Ok as WrapOk<T>), call: None, buffer, f, start }))
    }
}

impl<S: Stream<Item = T>, T, Fut: Future<Output = ()>, F> Future for ForEachChunk<S, T, Fut, F> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.project().0.poll(cx).map(drop)
    }
}

impl<S: fmt::Debug, T, Fut, F> fmt::Debug for ForEachChunk<S, T, Fut, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let source = self.0.calls.as_ref().map(|calls| &calls.source);
        f.debug_struct("ForEachChunk").field("source", &source).finish_non_exhaustive()
    }
}

#[pin_project]
struct ChunkCalls<S, T, E, Fut, F> {
    // Declared first so that it is dropped first. Once the subscription is gone, a panic uses no attempt of the items.
    #[pin]
    source: S,
    #[pin]
    call: Option<Fut>,
    buffer: ChunkBuffer<T, E>,
    f: F,
    start: fn(&mut F, Vec<T>) -> Fut,
}

impl<S, T, E, Fut, F> Calls<E> for ChunkCalls<S, T, E, Fut, F>
where
    S: Stream<Item = Result<T, E>>,
    Fut: TryFuture<Ok = (), Error = E>,
{
    fn input(self: Pin<&mut Self>) -> impl DerefMut<Target = StepInput> {
        &mut self.project().buffer.input
    }

    fn poll_calls(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), E>> {
        let mut this = self.project();
        let buffer = this.buffer;
        let mut yield_point = YieldPoint::within_poll();
        loop {
            if let Some(call) = this.call.as_mut().as_pin_mut()
                && let Poll::Ready(result) = poll_scope::with_cleared_scope(|| call.try_poll(cx))
            {
                result?;
                this.call.set(None);
            }
            let is_calling = this.call.is_some();
            buffer.set_busy(is_calling);
            buffer.input.watch_chunk_call(is_calling.then_some(CallLimit::None));
            if buffer.poll_fill(this.source.as_mut(), |_, _| {}, &mut yield_point, cx).is_pending() || is_calling {
                break;
            }
            let Poll::Ready(next) = buffer.poll_chunk(cx) else { break };
            let Some(chunk) = next else { return Poll::Ready(buffer.take_failure()) };
            this.call.set(Some(poll_scope::with_cleared_scope(|| (this.start)(this.f, chunk))));
        }
        // Only a job cancels a call: at its deadline, or if it has failed beside a service (L9).
        let input = &mut buffer.input;
        if !input.is_ending() || !input.reads_only_ranges() && !input.poll_failed_job_beside_service(cx) {
            return Poll::Pending;
        }
        ready!(input.poll_drain_expired(this.call.is_some(), cx));
        Poll::Ready(buffer.take_failure())
    }
}

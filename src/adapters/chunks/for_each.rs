//! Futures that call a function for one chunk at a time, and keep polling the upstream steps during each call (B15).

use std::{
    convert::{Infallible, identity},
    fmt,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    pin::Pin,
    task::{Context, Poll, ready},
    thread,
};

use futures::{FutureExt, Stream, TryFuture, future::NeverError};
use pin_project::{pin_project, pinned_drop};

use super::buffer::ChunkBuffer;
use crate::{
    delivery::step::{CallLimit, poll_scope},
    error::KinesisError,
    util::yielding::YieldPoint,
};

/// The future returned by [`try_for_each_chunk`](crate::adapters::TryChunksTimeout::try_for_each_chunk).
#[must_use = "futures do nothing unless you `.await` or poll them"]
#[pin_project]
pub struct TryForEachChunk<S, T, E, Fut, F> {
    #[pin]
    pub(super) calls: ChunkCalls<S, T, E, Fut>,
    pub(super) f: F,
    pub(super) result: Option<thread::Result<Result<(), E>>>,
}

impl<S, T, E, Fut, F> Future for TryForEachChunk<S, T, E, Fut, F>
where
    S: Stream<Item = Result<T, E>>,
    F: FnMut(Vec<T>) -> Fut,
    Fut: TryFuture<Ok = (), Error = E>,
    E: From<KinesisError>,
{
    type Output = Result<(), E>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut this = self.project();
        if this.calls.source.is_some() {
            *this.result =
                Some(match catch_unwind(AssertUnwindSafe(|| this.calls.as_mut().poll_run(identity, this.f, cx))) {
                    Ok(Poll::Ready(result)) => Ok(result),
                    Ok(Poll::Pending) => Ok(ready!(this.calls.as_mut().poll_job_overdue(cx))),
                    Err(panic) => Err(panic),
                });
            this.calls.as_mut().project().buffer.input.abandon();
            this.calls.as_mut().cancel();
        }
        let input = &mut this.calls.project().buffer.input;
        let outcome = ready!(input.poll_outcome(cx));
        let result = this.result.take().unwrap_or(Ok(Ok(()))).unwrap_or_else(|panic| resume_unwind(panic));
        Poll::Ready(input.end_with(result).and(outcome.map_err(E::from)))
    }
}

impl<S: fmt::Debug, T, E, Fut, F> fmt::Debug for TryForEachChunk<S, T, E, Fut, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TryForEachChunk").field("source", &self.calls.source).finish_non_exhaustive()
    }
}

/// The future returned by [`for_each_chunk`](crate::adapters::ChunksTimeout::for_each_chunk).
#[must_use = "futures do nothing unless you `.await` or poll them"]
#[pin_project]
pub struct ForEachChunk<S, T, Fut, F> {
    #[pin]
    pub(super) calls: ChunkCalls<S, T, Infallible, NeverError<Fut>>,
    pub(super) f: F,
}

impl<S: Stream<Item = T>, T, Fut: Future<Output = ()>, F: FnMut(Vec<T>) -> Fut> Future for ForEachChunk<S, T, Fut, F> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let mut this = self.project();
        if this.calls.source.is_some() {
            let Ok(()) = ready!(this.calls.as_mut().poll_run(Ok, |chunk| (this.f)(chunk).never_error(), cx));
            this.calls.as_mut().project().buffer.input.abandon();
            this.calls.as_mut().cancel();
        }
        this.calls.project().buffer.input.poll_outcome(cx).map(drop)
    }
}

impl<S: fmt::Debug, T, Fut, F> fmt::Debug for ForEachChunk<S, T, Fut, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ForEachChunk").field("source", &self.calls.source).finish_non_exhaustive()
    }
}

#[pin_project(PinnedDrop)]
pub(super) struct ChunkCalls<S, T, E, Fut> {
    #[pin]
    source: Option<S>,
    #[pin]
    call: Option<Fut>,
    buffer: ChunkBuffer<T, E>,
}

impl<S, T, E, Fut> ChunkCalls<S, T, E, Fut> {
    pub(super) fn new(source: S, buffer: ChunkBuffer<T, E>) -> Self {
        Self { source: Some(source), call: None, buffer }
    }

    /// Returns `Ready` once a bounded read has outlasted the drain of its close, so that a call that hangs cannot keep
    /// the job from ending at its deadline, or once it has failed beside a service. The result is the source's error,
    /// if any.
    fn poll_job_overdue(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), E>> {
        let this = self.project();
        if !this.buffer.input.reads_only_ranges() && !this.buffer.input.poll_failed_job_beside_service(cx) {
            return Poll::Pending;
        }
        this.buffer.input.poll_drain_expired(this.call.is_some(), cx).map(|()| this.buffer.take_failure())
    }

    /// Drops the source, the running call and the waiting items, without acknowledging any record.
    fn cancel(self: Pin<&mut Self>) {
        let this = self.project();
        let mut call = this.call;
        this.buffer.cancel(this.source, || call.set(None));
    }
}

#[pinned_drop]
impl<S, T, E, Fut> PinnedDrop for ChunkCalls<S, T, E, Fut> {
    fn drop(self: Pin<&mut Self>) {
        self.cancel();
    }
}

impl<S: Stream, T, E, Fut: TryFuture<Ok = (), Error = E>> ChunkCalls<S, T, E, Fut> {
    /// Calls `f` for each chunk in turn, and fills the buffer from the source during each call. Completes when a call
    /// fails, or when the source has ended or failed and all earlier items have had their call.
    fn poll_run(
        self: Pin<&mut Self>,
        as_result: impl Fn(S::Item) -> Result<T, E>,
        mut f: impl FnMut(Vec<T>) -> Fut,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), E>> {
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
            ready!(buffer.poll_fill(this.source.as_mut(), |item, _| as_result(item), &mut yield_point, cx));
            if is_calling {
                return Poll::Pending;
            }
            let Some(chunk) = ready!(buffer.poll_chunk(cx)) else { return Poll::Ready(buffer.take_failure()) };
            this.call.set(Some(poll_scope::with_cleared_scope(|| f(chunk))));
        }
    }
}

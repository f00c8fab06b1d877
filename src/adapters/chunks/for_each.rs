//! Calls a function for one chunk at a time, while the steps before it run on (B15).
//!
//! The items can be of any type, so the step cannot nack them. It drops them under [`cancel_calls`] instead, where the
//! drop of a delivery is no ack.

use std::{
    collections::VecDeque,
    convert::{Infallible, identity},
    fmt,
    pin::Pin,
    task::{Context, Poll, ready},
};

use futures::{FutureExt, Stream, TryFuture, future::NeverError};
use pin_project::{pin_project, pinned_drop};
use tokio::time::Instant;

use super::open_chunk::OpenChunk;
use crate::{
    delivery::step::{FlushRequests, MOST_WAITING, StepInput, StepRole, cancel_calls, poll_scope},
    util::yielding::YieldPoint,
};

/// How often a drain flushes within `drain_timeout`, at most. One flush would miss the lookups that are still running,
/// and one for each of their results would flood the sink with tiny writes.
const FLUSHES_OF_A_DRAIN: u32 = 20;

/// The future of [`try_for_each_chunk`](crate::TryChunksTimeout::try_for_each_chunk).
#[must_use = "futures do nothing unless you `.await` or poll them"]
#[pin_project]
pub struct TryForEachChunk<S, T, E, Fut, F> {
    #[pin]
    pub(super) calls: ChunkCalls<S, T, E, Fut>,
    pub(super) f: F,
}

impl<S, T, E, Fut, F> Future for TryForEachChunk<S, T, E, Fut, F>
where
    S: Stream<Item = Result<T, E>>,
    F: FnMut(Vec<T>) -> Fut,
    Fut: TryFuture<Ok = (), Error = E>,
{
    type Output = Result<(), E>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut this = self.project();
        let result = ready!(this.calls.as_mut().poll_end(identity, this.f, cx));
        this.calls.cancel();
        Poll::Ready(result)
    }
}

impl<S: fmt::Debug, T, E, Fut, F> fmt::Debug for TryForEachChunk<S, T, E, Fut, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TryForEachChunk").field("source", &self.calls.source).finish_non_exhaustive()
    }
}

/// The future of [`for_each_chunk`](crate::ChunksTimeout::for_each_chunk).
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
        let Ok(()) = ready!(this.calls.as_mut().poll_end(Ok, |chunk| (this.f)(chunk).never_error(), cx));
        this.calls.cancel();
        Poll::Ready(())
    }
}

impl<S: fmt::Debug, T, Fut, F> fmt::Debug for ForEachChunk<S, T, Fut, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ForEachChunk").field("source", &self.calls.source).finish_non_exhaustive()
    }
}

/// The running call, and the chunks that wait for one.
#[pin_project(PinnedDrop, project = PinnedCalls)]
pub(super) struct ChunkCalls<S, T, E, Fut> {
    /// Kept after its end and after an error, because dropping a subscription releases its leases.
    #[pin]
    source: Option<S>,
    input: StepInput,
    #[pin]
    call: Option<Fut>,
    full: VecDeque<Vec<T>>,
    open: OpenChunk<T>,
    /// Set if the last call began during a drain.
    next_flush: Option<Instant>,
    /// The first error of the source, and what has come after it.
    failure: Option<(E, Vec<Result<T, E>>)>,
}

impl<S, T, E, Fut> ChunkCalls<S, T, E, Fut> {
    pub(super) fn new(source: S, open: OpenChunk<T>, error: Option<E>, has_ended: bool) -> Self {
        let mut input = StepInput::new(StepRole::WritesChunks);
        input.has_ended = has_ended;
        let failure = error.map(|error| (error, Vec::new()));
        Self { source: Some(source), input, call: None, full: VecDeque::new(), open, next_flush: None, failure }
    }

    /// Drops all that may hold a delivery, and acknowledges nothing.
    fn cancel(self: Pin<&mut Self>) {
        let mut this = self.project();
        cancel_calls(|| {
            // The subscription closes first, so that a panic uses no attempt of the waiting records.
            this.source.set(None);
            this.call.set(None);
            this.full.clear();
            this.open.take();
            *this.failure = None;
        });
        this.input.keep_reads_open(false);
    }
}

#[pinned_drop]
impl<S, T, E, Fut> PinnedDrop for ChunkCalls<S, T, E, Fut> {
    fn drop(self: Pin<&mut Self>) {
        self.cancel();
    }
}

impl<S: Stream, T, E, Fut: TryFuture<Ok = (), Error = E>> ChunkCalls<S, T, E, Fut> {
    fn poll_end(
        self: Pin<&mut Self>,
        as_result: impl Fn(S::Item) -> Result<T, E>,
        mut f: impl FnMut(Vec<T>) -> Fut,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), E>> {
        let mut this = self.project();
        let _lingering = poll_scope::linger(this.open.timeout);
        let mut yield_point = YieldPoint::within_poll();
        loop {
            if let Some(call) = this.call.as_mut().as_pin_mut()
                && let Poll::Ready(result) = poll_scope::cleared(|| call.try_poll(cx))
            {
                // An error of the source may be the only copy of a skipped record, which no restart brings back (A7).
                if result.is_err() && this.input.has_skipped_a_record() {
                    this.take_failure()?;
                }
                result?;
                this.call.set(None);
            }
            // A bounded read that is polled during a slow call would end before the call can nack (B6).
            this.input.keep_reads_open(this.call.is_some());
            let flush = FlushRequests::from_now();
            loop {
                ready!(yield_point.poll_proceed(cx));
                let Some(item) = this.ready_item(cx) else { break };
                this.accept(as_result(item));
            }
            // A request to flush may not be repeated after the running call, so the chunk remembers it.
            if flush.any() {
                this.open.limit_wait(Instant::now());
            }
            let drain = this.input.poll_drain(cx);
            if drain.is_some() {
                this.open.limit_wait(this.next_flush.unwrap_or_else(Instant::now));
            }
            if this.call.is_some() {
                return Poll::Pending;
            }
            let chunk = match this.full.pop_front() {
                Some(full) => Some(full),
                None if this.input.has_ended || this.failure.is_some() => this.open.take(),
                None => ready!(this.open.poll_due(cx, flush)),
            };
            let Some(chunk) = chunk else { return Poll::Ready(this.take_failure()) };
            *this.next_flush = drain.map(|drain| Instant::now() + drain / FLUSHES_OF_A_DRAIN);
            this.call.set(Some(poll_scope::cleared(|| f(chunk))));
        }
    }
}

impl<S: Stream, T, E, Fut> PinnedCalls<'_, S, T, E, Fut> {
    /// The next item of the source, if it has one ready and the step takes it.
    fn ready_item(&mut self, cx: &mut Context<'_>) -> Option<S::Item> {
        let holds_back = !self.full.is_empty() || self.failure.is_some();
        if self.input.has_ended || holds_back && !self.keeps_input_moving() {
            return None;
        }
        let source = self.source.as_mut().as_pin_mut()?;
        let mut poll = |source: Pin<&mut S>| self.input.poll(holds_back, cx, |cx| source.poll_next(cx));
        // Under `ack_on_drop()`, each further lookup that fails at a `?` would acknowledge its record.
        let polled = if self.failure.is_some() { cancel_calls(|| poll(source)) } else { poll(source) };
        let Poll::Ready(next) = polled else { return None };
        if next.is_none() {
            self.input.note_end();
        }
        next
    }

    /// Whether to poll the source although the step wants no new record: its calls may hold what a write needs (B11).
    fn keeps_input_moving(&self) -> bool {
        let after_error = self.failure.as_ref().map_or(0, |(_, later)| later.len());
        let after_next_chunk = (self.full.len() * self.open.n + self.open.len()).saturating_sub(self.open.n);
        let awaits_parts = self.failure.is_some() && self.input.has_overtaken_parts();
        (self.call.is_some() || awaits_parts) && after_next_chunk + after_error < MOST_WAITING
    }

    fn take_failure(&mut self) -> Result<(), E> {
        let Some((error, later)) = self.failure.take() else { return Ok(()) };
        cancel_calls(|| drop(later));
        Err(error)
    }

    fn accept(&mut self, item: Result<T, E>) {
        match (item, &mut *self.failure) {
            (Ok(item), None) => self.full.extend(self.open.add(item)),
            (Err(error), None) => *self.failure = Some((error, Vec::new())),
            // These parts precede the error in their shard. Without them, each start would end at that error (B11).
            (Ok(part), Some((_, later))) if later.is_empty() && self.input.has_overtaken_parts() => {
                self.full.extend(self.open.add(part));
            }
            (item, Some((_, later))) => {
                // Nothing holds back behind a channel, and each further error may have settled a record (A2, A7).
                if item.is_err() && self.input.may_be_channel {
                    cancel_calls(|| self.source.set(None));
                }
                later.push(item);
            }
        }
    }
}

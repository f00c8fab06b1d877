//! Fills one chunk at a time for the streams of chunks, whether their items can be errors or not.

use std::{
    fmt,
    ops::ControlFlow,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::Stream;
use pin_project::pin_project;

use super::{buffer::ChunkBuffer, open_chunk::OpenChunk};
use crate::{
    delivery::step::{FlushRequests, ShieldEnd, ShieldStart, StepInput, StepRole, poll_scope},
    util::yielding::YieldPoint,
};

#[pin_project(project = PinnedFiller)]
pub(super) struct ChunkFiller<S, T, E> {
    _shield_start: ShieldStart,
    // Declared first so that it is dropped first. Once the subscription is gone, dropping the items is no failure.
    #[pin]
    pub(super) source: S,
    input: StepInput,
    chunk: OpenChunk<T>,
    /// An error to yield at the next poll. The chunk that preceded it has already been yielded.
    error: Option<E>,
    has_ended: bool,
    _shield_end: ShieldEnd,
}

impl<S: Stream, T, E> ChunkFiller<S, T, E> {
    pub(super) fn new(source: S, n: usize, timeout: Duration) -> Self {
        let (input, chunk) = (StepInput::new(StepRole::Worker), OpenChunk::new(n, timeout));
        Self { source, input, chunk, error: None, has_ended: false, _shield_start: ShieldStart, _shield_end: ShieldEnd }
    }

    /// Passes the source and the items collected so far to a step that makes a call for each chunk, and has this
    /// `input`.
    pub(super) fn into_buffer<X>(self, input: StepInput, into_error: impl FnOnce(E) -> X) -> (S, ChunkBuffer<T, X>) {
        (self.source, ChunkBuffer::new(input, self.chunk, self.error.map(into_error), self.has_ended))
    }

    #[inline]
    pub(super) fn poll_next(
        self: Pin<&mut Self>,
        as_result: impl Fn(S::Item) -> Result<T, E>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Vec<T>, E>>> {
        let PinnedFiller { mut source, input, chunk, error: next_error, has_ended, .. } = self.project();
        if let Some(error) = next_error.take() {
            return Poll::Ready(Some(Err(error)));
        }
        let requests = FlushRequests::from_now();
        let _linger_guard = poll_scope::linger(chunk.timeout);
        let filled = input.poll(false, cx, |cx| {
            let mut yield_point = YieldPoint::within_poll();
            while !*has_ended {
                ready!(yield_point.poll_proceed(cx));
                let Poll::Ready(next) = source.as_mut().poll_next(cx) else {
                    return Poll::Ready(ControlFlow::Continue(()));
                };
                match next.map(&as_result) {
                    Some(Ok(item)) => {
                        if let Some(full) = chunk.add(item) {
                            return Poll::Ready(ControlFlow::Break(Some(Ok(full))));
                        }
                    }
                    Some(Err(error)) => {
                        *next_error = Some(error);
                        break;
                    }
                    None => *has_ended = true,
                }
            }
            Poll::Ready(ControlFlow::Break(chunk.take().map(Ok).or_else(|| next_error.take().map(Err))))
        });
        if *has_ended {
            input.release_sources();
        }
        if let ControlFlow::Break(next) = ready!(filled) {
            return Poll::Ready(next);
        }
        chunk.apply_flush_requests(requests);
        chunk.poll_due(input, cx).map(|due| due.map(Ok))
    }

    pub(super) fn size_hint(&self) -> (usize, Option<usize>) {
        let (lower, upper) = self.chunk.size_hint(if self.has_ended { (0, Some(0)) } else { self.source.size_hint() });
        let error = usize::from(self.error.is_some());
        (lower.saturating_add(error), upper.and_then(|upper| upper.checked_add(error)))
    }

    pub(super) fn is_terminated(&self) -> bool {
        self.has_ended && self.chunk.len() == 0 && self.error.is_none()
    }
}

impl<S: fmt::Debug, T, E> ChunkFiller<S, T, E> {
    /// Writes the `Debug` output of the public stream with this `name`.
    pub(super) fn fmt_as(&self, name: &str, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct(name)
            .field("source", &self.source)
            .field("n", &self.chunk.max_items)
            .field("timeout", &self.chunk.timeout)
            .field("held", &self.chunk.len())
            .finish_non_exhaustive()
    }
}

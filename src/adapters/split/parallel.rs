//! The variants of `decode_each` and `split_each` that run the user's function on other threads (B14). The records wait
//! in [`DecodeJobs`].

use std::{
    fmt,
    pin::Pin,
    task::{Context, Poll, ready},
};

use futures::Stream;
use pin_project::pin_project;

use super::{decode_jobs::DecodeJobs, splitter::Splitter};
use crate::delivery::{
    Delivery,
    step::{DrainWait, MAX_WAITING_ITEMS, ShieldEnd, ShieldStart, StepInput, StepRole},
};

/// The stream returned by [`DecodeEach::parallel`](crate::adapters::DecodeEach::parallel).
#[pin_project(project = PinnedDecoder)]
#[must_use = "streams do nothing unless polled"]
pub struct ParallelDecodeEach<S, T, U, E, F> {
    _shield_start: ShieldStart,
    // Declared first so that it is dropped first: the effect of a nack depends on whether the source is still alive.
    jobs: DecodeJobs<T, U, F>,
    #[pin]
    pub(in crate::adapters) source: S,
    /// An error of the source, to be yielded after the records in `jobs`. The source is not polled meanwhile, so that
    /// later records do not overtake the error.
    error: Option<E>,
    input: StepInput,
    _shield_end: ShieldEnd,
}

impl<S: Stream, T, U, E, F> ParallelDecodeEach<S, T, U, E, F> {
    pub(super) fn new(source: S, jobs: DecodeJobs<T, U, F>) -> Self {
        let input = StepInput::new(StepRole::Worker).with_length(source.size_hint().1);
        Self { jobs, source, error: None, input, _shield_start: ShieldStart, _shield_end: ShieldEnd }
    }

    /// Overrides the number of threads, so that a simulation does not depend on the machine.
    #[cfg(test)]
    pub(crate) fn threads(mut self, threads: usize) -> Self {
        self.jobs.threads = Some(threads);
        self
    }
}

impl<S: Stream<Item = Result<Delivery<T>, E>>, T, U, E, F> PinnedDecoder<'_, S, T, U, E, F> {
    /// Moves the deliveries that the source has ready into jobs, and starts the jobs that may run.
    ///
    /// If the step `is_waiting` for a job, it polls the source even while it is full, so that upstream calls keep
    /// running (B11). A channel is not polled then, because it needs no such poll and would lose its backpressure.
    fn take_input(&mut self, is_waiting: bool, cx: &mut Context<'_>) {
        while !self.input.has_ended && self.error.is_none() {
            let is_full = self.jobs.is_full();
            if is_full && (!is_waiting || self.input.may_be_channel || self.jobs.len() >= MAX_WAITING_ITEMS) {
                break;
            }
            match self.input.poll(is_full, cx, |cx| self.source.as_mut().poll_next(cx)) {
                Poll::Ready(Some(Ok(delivery))) => {
                    self.input.on_item(delivery.handle());
                    self.jobs.push(delivery);
                }
                Poll::Ready(Some(Err(error))) => *self.error = Some(error),
                Poll::Ready(None) => {
                    self.input.on_end();
                    self.input.announce_end(self.jobs.len());
                }
                Poll::Pending => break,
            }
        }
        self.jobs.start_waiting();
    }
}

impl<S: Stream<Item = Result<Delivery<T>, E>>, T, U, E, F> Stream for ParallelDecodeEach<S, T, U, E, F> {
    type Item = Result<Delivery<U>, E>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut this = self.project();
        let mut has_polled_source = false;
        loop {
            if let Some(delivery) = this.jobs.pop() {
                return Poll::Ready(Some(Ok(delivery)));
            }
            if this.jobs.poll_finished(cx).is_ready() {
                // Refill now, so that the next job runs while downstream steps consume the finished job's records.
                this.input.no_progress.reset();
                this.take_input(false, cx);
                has_polled_source = false;
            } else if !has_polled_source {
                this.take_input(true, cx);
                has_polled_source = true;
            } else if this.jobs.len() > 0 {
                let wait = DrainWait::CallsBeforeEnding { has_timed_out: false };
                ready!(this.input.poll_deadlines(Some(wait), true, Some(this.jobs.len()), cx));
                this.jobs.clear();
                this.input.on_end();
            } else if let Some(error) = this.error.take() {
                return Poll::Ready(Some(Err(error)));
            } else if this.input.has_ended {
                this.input.announce_end(0);
                return Poll::Ready(None);
            } else {
                return Poll::Pending;
            }
        }
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let buffered = self.jobs.len() + usize::from(self.error.is_some());
        let upstream = if self.input.has_ended { Some(0) } else { self.source.size_hint().1 };
        (0, upstream.and_then(|upstream| upstream.checked_add(buffered)))
    }
}

impl<S: fmt::Debug, T, U, E, F> fmt::Debug for ParallelDecodeEach<S, T, U, E, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ParallelDecodeEach")
            .field("source", &self.source)
            .field("held", &self.jobs.len())
            .finish_non_exhaustive()
    }
}

/// The stream returned by [`SplitEach::parallel`](crate::adapters::SplitEach::parallel).
#[pin_project]
#[must_use = "streams do nothing unless polled"]
pub struct ParallelSplitEach<S, T, U, E, F> {
    pub(super) splitter: Splitter<U>,
    #[pin]
    pub(in crate::adapters) decoder: ParallelDecodeEach<S, T, Vec<U>, E, F>,
}

#[cfg(test)]
impl<S: Stream, T, U, E, F> ParallelSplitEach<S, T, U, E, F> {
    pub(crate) fn threads(self, threads: usize) -> Self {
        Self { decoder: self.decoder.threads(threads), ..self }
    }
}

impl<S: Stream<Item = Result<Delivery<T>, E>>, T, U, E, F> Stream for ParallelSplitEach<S, T, U, E, F> {
    type Item = Result<Delivery<U>, E>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut this = self.project();
        this.splitter.poll_next(|cx| this.decoder.as_mut().poll_next(cx), Some, cx)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.splitter.size_hint(&self.decoder)
    }
}

impl<S: fmt::Debug, T, U, E, F> fmt::Debug for ParallelSplitEach<S, T, U, E, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ParallelSplitEach").field("source", &self.decoder.source).finish_non_exhaustive()
    }
}

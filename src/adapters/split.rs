//! Steps that turn one delivery into another delivery, into many, or into none (A9).
//!
//! The [`splitter`] yields parts, and keeps them in [`held_parts`] while downstream steps cannot accept them. The
//! [`parallel`] variants run the user's function in [`decode_jobs`]. [`job_size`] and [`decode_surplus`] limit how far
//! they decode ahead.

mod decode_jobs;
mod decode_surplus;
mod drain_filter;
mod held_parts;
mod job_size;
pub(crate) mod parallel;
mod splitter;

use std::{
    fmt,
    pin::Pin,
    task::{Context, Poll, ready},
};

use futures::Stream;
use pin_project::pin_project;

use self::{
    decode_jobs::{DecodeJobs, spawn_job},
    parallel::{ParallelDecodeEach, ParallelSplitEach},
    splitter::Splitter,
};
use crate::delivery::{
    Delivery,
    step::{ShieldEnd, ShieldStart, StepId, call_guarded},
};

/// Replaces the delivery's payload with the result of `decode`. If `decode` fails, rejects the delivery, and if it
/// panics, nacks the delivery. Returns `None` in both cases.
#[inline]
fn decode_or_fail<T, U, X: fmt::Display>(
    step: StepId,
    delivery: Delivery<T>,
    decode: impl FnOnce(&T) -> Result<U, X>,
) -> Option<Delivery<U>> {
    match call_guarded(step, &delivery, || decode(delivery.payload())) {
        Ok(Ok(payload)) => return Some(delivery.with_payload(payload)),
        Ok(Err(malformed)) => delivery.reject(malformed),
        Err(panicked) => panicked.nack(delivery),
    }
    None
}

/// The stream returned by [`split_each`](crate::DeliveryStreamExt::split_each).
#[pin_project]
#[must_use = "streams do nothing unless polled"]
pub struct SplitEach<S, F, U> {
    _shield_start: ShieldStart,
    splitter: Splitter<U>,
    #[pin]
    pub(super) source: S,
    split: F,
    id: StepId,
    _shield_end: ShieldEnd,
}

impl<S, F, U> SplitEach<S, F, U> {
    pub(super) fn new(source: S, split: F) -> Self {
        Self {
            splitter: Splitter::new(),
            source,
            split,
            id: StepId::unique(),
            _shield_start: ShieldStart,
            _shield_end: ShieldEnd,
        }
    }

    /// Runs the function, and the iterator that it returns, on all cores. The parts keep their order. See
    /// [`DecodeEach::parallel`] for details.
    ///
    /// ```
    /// use kinesis_stream::{payload, prelude::*};
    /// use serde_json::Value;
    ///
    /// fn events(arrays: Subscription) -> impl Stream<Item = Result<Delivery<Value>, KinesisError>> {
    ///     arrays.split_each(|array| payload::json::<Vec<Value>>(array)).parallel()
    /// }
    /// ```
    pub fn parallel<T, E, I, X>(self) -> ParallelSplitEach<S, T, U, E, F>
    where
        S: Stream<Item = Result<Delivery<T>, E>>,
        F: FnMut(&T) -> Result<I, X> + Clone + Send + 'static,
        I: IntoIterator<Item = U>,
        T: Send + 'static,
        U: Send + 'static,
        X: fmt::Display,
    {
        let spawn = |split: &F, payloads| {
            let mut split = split.clone();
            spawn_job(move |payload| split(payload).map(Vec::from_iter), payloads)
        };
        let decoder = ParallelDecodeEach::new(self.source, DecodeJobs::new(self.split, spawn, self.id));
        ParallelSplitEach { splitter: self.splitter.with_capped_prefetch(), decoder }
    }
}

impl<S, T, E, F, I, X, U> Stream for SplitEach<S, F, U>
where
    S: Stream<Item = Result<Delivery<T>, E>>,
    F: FnMut(&T) -> Result<I, X>,
    I: IntoIterator<Item = U>,
    X: fmt::Display,
{
    type Item = Result<Delivery<U>, E>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut this = self.project();
        // The iterator is user code too, so collect it inside the guarded call.
        let decode = |delivery| decode_or_fail(*this.id, delivery, |payload| (this.split)(payload).map(Vec::from_iter));
        this.splitter.poll_next(|cx| this.source.as_mut().poll_next(cx), decode, cx)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.splitter.size_hint(&self.source)
    }
}

impl<S: fmt::Debug, F, U> fmt::Debug for SplitEach<S, F, U> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SplitEach").field("source", &self.source).finish_non_exhaustive()
    }
}

/// The stream returned by [`decode_each`](crate::DeliveryStreamExt::decode_each).
#[pin_project]
#[must_use = "streams do nothing unless polled"]
pub struct DecodeEach<S, F> {
    #[pin]
    pub(super) source: S,
    pub(super) decode: F,
    pub(super) id: StepId,
}

impl<S, F> DecodeEach<S, F> {
    /// Runs the function on all cores, in tokio's blocking pool. Records, rejections and errors of the source keep
    /// their order. Use this if decoding saturates one core, as gzip and JSON can.
    ///
    /// ```
    /// use kinesis_stream::{payload, prelude::*};
    /// use serde_json::Value;
    ///
    /// fn decoded(quakes: Subscription) -> impl Stream<Item = Result<Delivery<Value>, KinesisError>> {
    ///     quakes.decode_each(payload::json).parallel()
    /// }
    /// ```
    ///
    /// The records that are ready are sent to a thread as one job, so a single record never waits for more to arrive.
    /// Each job calls its own clone of the function, so keep large or mutable state in an `Arc`.
    ///
    /// The step runs two jobs per worker thread of the runtime, or per core if the runtime has no workers. A job has at
    /// most 128 records, and takes no more records once it has reached 256 KiB, measured as stored in the stream. Jobs
    /// shrink to one record while the downstream steps are slow.
    ///
    /// # Cancel safety
    ///
    /// `next` is cancel safe. Dropping the stream nacks the records that it has not yielded. Each job then stops
    /// after its current record.
    ///
    /// # Panics
    ///
    /// A panic in the function either counts as a failed attempt or propagates, as in
    /// [`handle`](crate::DeliveryStreamExt::handle). Polling the stream panics outside of a tokio runtime.
    pub fn parallel<T, U, E, X>(self) -> ParallelDecodeEach<S, T, U, E, F>
    where
        S: Stream<Item = Result<Delivery<T>, E>>,
        F: FnMut(&T) -> Result<U, X> + Clone + Send + 'static,
        T: Send + 'static,
        U: Send + 'static,
        X: fmt::Display,
    {
        let spawn = |decode: &F, payloads| spawn_job(decode.clone(), payloads);
        ParallelDecodeEach::new(self.source, DecodeJobs::new(self.decode, spawn, self.id))
    }
}

impl<S, T, E, F, U, X> Stream for DecodeEach<S, F>
where
    S: Stream<Item = Result<Delivery<T>, E>>,
    F: FnMut(&T) -> Result<U, X>,
    X: fmt::Display,
{
    type Item = Result<Delivery<U>, E>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut this = self.project();
        loop {
            let Some(delivery) = ready!(this.source.as_mut().poll_next(cx)?) else { return Poll::Ready(None) };
            if let Some(decoded) = decode_or_fail(*this.id, delivery, &mut *this.decode) {
                return Poll::Ready(Some(Ok(decoded)));
            }
        }
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (0, self.source.size_hint().1)
    }
}

impl<S: fmt::Debug, F> fmt::Debug for DecodeEach<S, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DecodeEach").field("source", &self.source).finish_non_exhaustive()
    }
}

/// The stream returned by [`filter_acking`](crate::DeliveryStreamExt::filter_acking).
#[pin_project]
#[must_use = "streams do nothing unless polled"]
pub struct FilterAcking<S, F> {
    #[pin]
    pub(super) source: S,
    pub(super) predicate: F,
    pub(super) id: StepId,
}

impl<S, T, E, F> Stream for FilterAcking<S, F>
where
    S: Stream<Item = Result<Delivery<T>, E>>,
    F: FnMut(&Delivery<T>) -> bool,
{
    type Item = S::Item;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut this = self.project();
        loop {
            let Some(delivery) = ready!(this.source.as_mut().poll_next(cx)?) else { return Poll::Ready(None) };
            match call_guarded(*this.id, &delivery, || (this.predicate)(&delivery)) {
                Ok(true) => return Poll::Ready(Some(Ok(delivery))),
                Ok(false) => delivery.skip(),
                Err(panicked) => panicked.nack(delivery),
            }
        }
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (0, self.source.size_hint().1)
    }
}

impl<S: fmt::Debug, F> fmt::Debug for FilterAcking<S, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FilterAcking").field("source", &self.source).finish_non_exhaustive()
    }
}

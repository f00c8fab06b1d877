//! One delivery into another, into many, or into none (A9).

use std::{
    fmt,
    pin::Pin,
    task::{Context, Poll, ready},
    vec,
};

use futures::Stream;
use pin_project::pin_project;

use crate::delivery::{
    Delivery,
    holder::{Buffered, StepId, guarded},
};

/// The delivery with what `decode` makes of its payload. None if an error has rejected it, or a panic has nacked it.
#[inline]
fn decoded<T, U, X: fmt::Display>(
    step: StepId,
    delivery: Delivery<T>,
    decode: impl FnOnce(&T) -> Result<U, X>,
) -> Option<Delivery<U>> {
    match guarded(step, &delivery, || decode(delivery.payload())) {
        Ok(Ok(payload)) => return Some(delivery.with_payload(payload)),
        Ok(Err(malformed)) => delivery.reject(malformed),
        Err(panicked) => panicked.nack(delivery),
    }
    None
}

/// The stream of [`split_each`](crate::DeliveryStreamExt::split_each).
#[pin_project]
#[must_use = "streams do nothing unless polled"]
pub struct SplitEach<S, F, U> {
    parts: Buffered<vec::IntoIter<Delivery<U>>>,
    #[pin]
    pub(super) source: S,
    split: F,
    id: StepId,
}

impl<S, F, U> SplitEach<S, F, U> {
    pub(super) fn new(source: S, split: F) -> Self {
        Self { parts: Buffered::default(), source, split, id: StepId::unique() }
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
        loop {
            if let Some(part) = this.parts.records.next() {
                return Poll::Ready(Some(Ok(part)));
            }
            let Some(delivery) = ready!(this.source.as_mut().poll_next(cx)?) else { return Poll::Ready(None) };
            // The iterator is code of the user's, too.
            let split = |payload: &T| (this.split)(payload).map(Vec::from_iter);
            if let Some(items) = decoded(*this.id, delivery, split) {
                this.parts.records = items.split(|items| items).into_iter();
            }
        }
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.parts.records.len(), (self.source.size_hint().1 == Some(0)).then_some(self.parts.records.len()))
    }
}

impl<S: fmt::Debug, F, U> fmt::Debug for SplitEach<S, F, U> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SplitEach").field("source", &self.source).finish_non_exhaustive()
    }
}

/// The stream of [`decode_each`](crate::DeliveryStreamExt::decode_each).
#[pin_project]
#[must_use = "streams do nothing unless polled"]
pub struct DecodeEach<S, F> {
    #[pin]
    pub(super) source: S,
    pub(super) decode: F,
    pub(super) id: StepId,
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
            if let Some(decoded) = decoded(*this.id, delivery, &mut *this.decode) {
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

/// The stream of [`filter_acking`](crate::DeliveryStreamExt::filter_acking).
#[pin_project]
#[must_use = "streams do nothing unless polled"]
pub struct FilterAcking<S, F> {
    #[pin]
    pub(super) source: S,
    pub(super) keeps: F,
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
            match guarded(*this.id, &delivery, || (this.keeps)(&delivery)) {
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

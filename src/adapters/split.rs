//! One delivery into another, into many, or into none (A9). The parts that no later step wants wait in [`held_parts`].

mod held_parts;

use std::{
    fmt, mem,
    pin::Pin,
    task::{Context, Poll, ready},
    vec,
};

use futures::Stream;
use pin_project::pin_project;

use self::held_parts::HeldParts;
use crate::delivery::{
    Delivery,
    step::{Buffered, StepId, StepInput, StepRole, guarded, poll_scope},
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
    /// The rest of the record that is being yielded. Empty while any part is `held`.
    parts: Buffered<vec::IntoIter<Delivery<U>>>,
    held: HeldParts<U>,
    #[pin]
    pub(super) source: S,
    split: F,
    id: StepId,
    input: StepInput,
}

impl<S, F, U> SplitEach<S, F, U> {
    pub(super) fn new(source: S, split: F) -> Self {
        let input = StepInput::new(StepRole::Works);
        let held = HeldParts::new(input.stopped().clone());
        Self { parts: Buffered::default(), held, source, split, id: StepId::unique(), input }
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
        let mut is_source_pending = false;
        loop {
            if let Some(next) = this.parts.records.as_slice().first() {
                if !poll_scope::is_shard_held_back(next.handle()) {
                    this.held.note_yield();
                    return Poll::Ready(this.parts.records.next().map(Ok));
                }
                this.held.push(this.parts.take());
            }
            // The source is polled also while parts are held: its calls may have a lock that a later step needs (B11).
            let polls_source = !is_source_pending && !this.held.has_ended && !this.held.is_overfull();
            if this.held.has_ended {
                // A sink that hangs has to learn of the end. Unless `handle` hears of it, the end has to get there.
                let is_heard = this.input.is_heard();
                this.held.release(|shard| !is_heard || !shard.is_running() || shard.is_suspended());
                this.input.announce_end(this.held.len());
            }
            if this.held.len() > 0
                && !(polls_source && this.held.check_low_supply())
                && let Some(part) = this.held.pop(cx)
            {
                this.held.note_yield();
                return Poll::Ready(Some(Ok(part)));
            }
            if !polls_source {
                if this.held.len() == 0 {
                    return if mem::take(&mut this.held.has_ended) { Poll::Ready(None) } else { Poll::Pending };
                }
                ready!(this.held.poll_recheck(cx));
                continue;
            }
            match this.input.poll(false, cx, |cx| this.source.as_mut().poll_next(cx)) {
                Poll::Ready(Some(Ok(delivery))) => {
                    delivery.handle().note_split();
                    // The iterator is code of the user's, too.
                    let split = |payload: &T| (this.split)(payload).map(Vec::from_iter);
                    if let Some(items) = decoded(*this.id, delivery, split) {
                        this.parts.records = this.held.admit(items.split(|items| items));
                    }
                }
                // The type of this stream does not name that of the error, so the error cannot wait behind the parts.
                Poll::Ready(Some(Err(error))) => {
                    this.held.release_behind_error();
                    return Poll::Ready(Some(Err(error)));
                }
                Poll::Ready(None) if this.held.len() == 0 => return Poll::Ready(None),
                Poll::Ready(None) => {
                    this.held.has_ended = true;
                    this.held.release_leaving();
                }
                Poll::Pending => is_source_pending = true,
            }
        }
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let parts = self.parts.records.len() + self.held.len();
        (parts, (self.held.has_ended || self.source.size_hint().1 == Some(0)).then_some(parts))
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

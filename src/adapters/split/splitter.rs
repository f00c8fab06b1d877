//! Yields the parts of split records, and holds them back while downstream steps cannot accept them (A9, B11).

use std::{
    mem,
    task::{Context, Poll, ready},
    vec,
};

use futures::Stream;

use super::held_parts::HeldParts;
use crate::{
    delivery::{
        Delivery,
        step::{Buffered, DeliveryPoll, StepInput, StepRole, poll_scope},
    },
    util::yielding::YieldPoint,
};

/// The splitting state of one `split_each` step. Must be dropped before the step's source.
pub(super) struct Splitter<U> {
    /// The remaining parts of the record that is being yielded. Empty while any part is in `held`.
    parts: Buffered<vec::IntoIter<Delivery<U>>>,
    held: HeldParts<U>,
    input: StepInput,
    /// Only applies to `parts`. Parts are in `held` only because of a downstream step of this library, which has its
    /// own yield point.
    yield_point: YieldPoint,
}

impl<U> Splitter<U> {
    pub(super) fn new() -> Self {
        let input = StepInput::new(StepRole::Worker);
        let held = HeldParts::new(input.stopped_shards().clone());
        Self { parts: Buffered::default(), held, input, yield_point: YieldPoint::between_items() }
    }

    /// Caps the prefetch at 64 KiB, for use after a parallel decoder.
    ///
    /// Such a decoder yields many records late, so the prefetch would otherwise grow to everything that is decoded
    /// ahead, and it is kept for each shard that a downstream step stops.
    pub(super) fn with_capped_prefetch(mut self) -> Self {
        self.held.max_prefetch_bytes = Some(64 << 10);
        self
    }

    /// Polls for the next part, or the next error of the source. `decode` turns a record into the payloads of its
    /// parts, or returns `None` if it has rejected or nacked the record.
    #[inline]
    pub(super) fn poll_next<T, E>(
        &mut self,
        mut poll_source: impl FnMut(&mut Context<'_>) -> DeliveryPoll<T, E>,
        mut decode: impl FnMut(Delivery<T>) -> Option<Delivery<Vec<U>>>,
        cx: &mut Context<'_>,
    ) -> DeliveryPoll<U, E> {
        let mut is_source_pending = false;
        loop {
            if let Some(next) = self.parts.records.as_slice().first() {
                if !poll_scope::is_shard_held_back(next.handle()) {
                    ready!(self.yield_point.poll_proceed(cx));
                    self.held.record_yield();
                    return Poll::Ready(self.parts.records.next().map(Ok));
                }
                self.held.push(self.parts.take());
            }
            // Poll the source even while parts are held, because an upstream call may hold a lock that a downstream
            // step needs (B11).
            let wants_input = !is_source_pending && !self.held.has_ended && !self.held.is_overfull();
            if self.held.has_ended {
                // A hanging sink must see the end of the input to start its drain. `handle` is notified directly. For
                // any other sink, release the parts so that the end can follow them.
                let is_polled_by_closer = self.input.is_polled_by_closer();
                self.held.release(|shard| !is_polled_by_closer || !shard.is_running() || shard.is_suspended());
                self.input.announce_end(self.held.len());
            }
            if self.held.len() > 0
                && !(wants_input && self.held.needs_refill())
                && let Some(part) = self.held.pop(cx)
            {
                self.held.record_yield();
                return Poll::Ready(Some(Ok(part)));
            }
            if !wants_input {
                self.yield_point.reset();
                if self.held.len() == 0 {
                    return if mem::take(&mut self.held.has_ended) { Poll::Ready(None) } else { Poll::Pending };
                }
                ready!(self.held.poll_recheck(cx));
                continue;
            }
            match self.input.poll(false, cx, &mut poll_source) {
                Poll::Ready(Some(Ok(delivery))) => {
                    delivery.handle().mark_has_split_each();
                    if let Some(items) = decode(delivery) {
                        self.parts.records = self.held.admit(items.split(|items| items));
                    }
                }
                // The error cannot be stored until the parts are yielded, because this stream has no type parameter for
                // it.
                Poll::Ready(Some(Err(error))) => {
                    self.held.release_after_error();
                    return Poll::Ready(Some(Err(error)));
                }
                Poll::Ready(None) if self.held.len() == 0 => return Poll::Ready(None),
                Poll::Ready(None) => {
                    self.held.has_ended = true;
                    self.held.release_leaving();
                }
                Poll::Pending => is_source_pending = true,
            }
        }
    }

    pub(super) fn size_hint(&self, source: &impl Stream) -> (usize, Option<usize>) {
        let parts = self.parts.records.len() + self.held.len();
        (parts, (self.held.has_ended || source.size_hint().1 == Some(0)).then_some(parts))
    }
}

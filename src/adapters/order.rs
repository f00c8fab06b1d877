//! Restores and checks the record order of a shard.
//!
//! The [`resequencer`] restores the order, and holds each shard's early records in a [`lane`]. It is built into
//! `batches` and `buffer_by_shard`, and this module exposes it as a stream. The [`reorder_detector`] warns when the
//! order is lost.

mod lane;
pub(super) mod reorder_detector;
pub(super) mod resequencer;

use std::{
    fmt,
    pin::Pin,
    task::{Context, Poll},
};

use futures::{Stream, stream::FusedStream};
use pin_project::pin_project;

use self::resequencer::{ResequenceScope, Resequencer};
use crate::delivery::{
    Delivery,
    step::{ShieldEnd, ShieldStart},
};

/// The stream returned by [`resequence`](crate::DeliveryStreamExt::resequence). It is fused.
#[pin_project]
#[must_use = "streams do nothing unless polled"]
pub struct Resequence<S, T> {
    _shield_start: ShieldStart,
    // Declared first so that the held deliveries are nacked while the subscription is still alive.
    resequencer: Resequencer<T>,
    #[pin]
    source: S,
    _shield_end: ShieldEnd,
}

impl<S, T> Resequence<S, T> {
    /// Creates a stream that resequences all deliveries of `source`. Set `feeds_sink` if the next step is a fold that
    /// stores positions.
    pub(crate) fn new(source: S, feeds_sink: bool) -> Self {
        let mut resequencer = Resequencer::new(ResequenceScope::All);
        resequencer.feeds_sink = feeds_sink;
        Self { resequencer, source, _shield_start: ShieldStart, _shield_end: ShieldEnd }
    }
}

impl<S: Stream<Item = Result<Delivery<T>, E>>, T, E> Stream for Resequence<S, T> {
    type Item = S::Item;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.project();
        this.resequencer.poll_delivery(this.source, cx)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let upper = if self.resequencer.is_source_open() { self.source.size_hint().1 } else { Some(0) };
        (0, upper.and_then(|upper| upper.checked_add(self.resequencer.len())))
    }
}

impl<S: Stream<Item = Result<Delivery<T>, E>>, T, E> FusedStream for Resequence<S, T> {
    fn is_terminated(&self) -> bool {
        !self.resequencer.is_source_open() && self.resequencer.is_empty()
    }
}

impl<S: fmt::Debug, T> fmt::Debug for Resequence<S, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Resequence")
            .field("source", &self.source)
            .field("held", &self.resequencer.len())
            .finish_non_exhaustive()
    }
}

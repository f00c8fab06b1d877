//! The streams that still know their subscription, so that `close_on` works behind them.

use super::{
    calls::map_retrying::MapRetrying,
    split::{
        DecodeEach, FilterAcking, SplitEach,
        parallel::{ParallelDecodeEach, ParallelSplitEach},
    },
};
use crate::subscription::{Subscription, Tolerant};

/// A subscription, or one of the library's steps behind one.
#[diagnostic::on_unimplemented(
    message = "this stream no longer knows its subscription",
    label = "move this call up, to directly after `subscribe(..).await?`"
)]
pub trait Closable {
    /// The subscription at the head of this stream.
    fn subscription(&self) -> &Subscription;
}

impl Closable for Subscription {
    fn subscription(&self) -> &Self {
        self
    }
}

impl<F> Closable for Tolerant<F> {
    fn subscription(&self) -> &Subscription {
        self.get_ref()
    }
}

impl<S: Closable, F> Closable for DecodeEach<S, F> {
    fn subscription(&self) -> &Subscription {
        self.source.subscription()
    }
}

impl<S: Closable, F> Closable for FilterAcking<S, F> {
    fn subscription(&self) -> &Subscription {
        self.source.subscription()
    }
}

impl<S: Closable, F, U> Closable for SplitEach<S, F, U> {
    fn subscription(&self) -> &Subscription {
        self.source.subscription()
    }
}

impl<S: Closable, T, F, Fut> Closable for MapRetrying<S, T, F, Fut> {
    fn subscription(&self) -> &Subscription {
        self.source.subscription()
    }
}

impl<S: Closable, T, U, E, F> Closable for ParallelDecodeEach<S, T, U, E, F> {
    fn subscription(&self) -> &Subscription {
        self.source.subscription()
    }
}

impl<S: Closable, T, U, E, F> Closable for ParallelSplitEach<S, T, U, E, F> {
    fn subscription(&self) -> &Subscription {
        self.decoder.subscription()
    }
}

//! Gives access to the subscription through the library's own adapters, so that `close_on` can be called on them.

use super::{
    calls::map_retrying::MapRetrying,
    split::{
        DecodeEach, FilterAcking, SplitEach,
        parallel::{ParallelDecodeEach, ParallelSplitEach},
    },
};
use crate::subscription::{Subscription, Tolerant};

/// A subscription, or a chain of the library's adapters that starts with a subscription.
#[diagnostic::on_unimplemented(
    message = "this stream no longer knows its subscription",
    label = "move this call up, to directly after `subscribe(..).await?`"
)]
pub trait Closable {
    /// Returns the subscription at the start of this stream.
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

//! A subscription that passes the errors that the library handles to a function.

use std::{
    fmt,
    pin::Pin,
    sync::atomic::Ordering::Relaxed,
    task::{Context, Poll},
};

use futures::{Stream, stream::FusedStream};

use super::{close::Closer, pause::Pauser, seek::Seeker, stats_handle::StatsHandle, stream::Subscription};
use crate::{
    delivery::{Delivery, step::poll_scope},
    error::KinesisError,
    monitoring::status::stats::SubscriptionStats,
};

/// A subscription that passes the errors that the library handles to a function: see [`Subscription::tolerant_with`].
///
/// This stream yields the same deliveries as the [`Subscription`], and ends when the subscription ends. The remaining
/// errors have the classes [`Record`](crate::ErrorClass::Record), [`Lasting`](crate::ErrorClass::Lasting) and
/// [`Fatal`](crate::ErrorClass::Fatal).
#[must_use = "streams do nothing unless polled"]
pub struct Tolerant<F> {
    subscription: Subscription,
    on_hidden: F,
}

impl Subscription {
    /// Calls `hidden` with each error that the library handles ([`Transient`](crate::ErrorClass::Transient) and
    /// [`Loss`](crate::ErrorClass::Loss)), for example to count errors, raise an alert or record a loss.
    ///
    /// The stream yields none of these errors, even with
    /// [`yield_handled_errors`](crate::KinesisStream::yield_handled_errors). `hidden` is called while the stream is
    /// polled, so it must not block.
    ///
    /// **This accepts gaps:** a [bounded read](crate::KinesisStream::stop_at) succeeds although records have expired
    /// unread.
    ///
    /// ```
    /// use kinesis_stream::prelude::*;
    ///
    /// async fn consume(quakes: Subscription) -> Result<(), KinesisError> {
    ///     let note = |error: &KinesisError| {
    ///         if error.class() == ErrorClass::Loss {
    ///             eprintln!("read the records again from the archive: {error}");
    ///         }
    ///     };
    ///     quakes.tolerant_with(note).try_for_each_concurrent(64, async |quake| Ok(quake.ack())).await
    /// }
    /// ```
    pub fn tolerant_with<F: FnMut(&KinesisError)>(self, hidden: F) -> Tolerant<F> {
        self.context().job.accepts_gaps.store(true, Relaxed);
        Tolerant { subscription: self, on_hidden: hidden }
    }
}

impl<F> Tolerant<F> {
    /// Returns a reference to the underlying subscription.
    pub fn get_ref(&self) -> &Subscription {
        &self.subscription
    }

    /// Returns the underlying subscription.
    pub fn into_inner(self) -> Subscription {
        self.subscription.context().job.accepts_gaps.store(false, Relaxed);
        self.subscription
    }

    /// See [`Subscription::stats`].
    #[must_use]
    pub fn stats(&self) -> SubscriptionStats {
        self.subscription.stats()
    }

    /// See [`Subscription::stats_handle`].
    #[must_use]
    pub fn stats_handle(&self) -> StatsHandle {
        self.subscription.stats_handle()
    }

    /// See [`Subscription::seeker`].
    #[must_use]
    pub fn seeker(&self) -> Seeker {
        self.subscription.seeker()
    }

    /// See [`Subscription::pauser`].
    #[must_use]
    pub fn pauser(&self) -> Pauser {
        self.subscription.pauser()
    }

    /// See [`Subscription::closer`].
    #[must_use]
    pub fn closer(&self) -> Closer {
        self.subscription.closer()
    }
}

/// Nothing in a `Tolerant` is pinned.
impl<F> Unpin for Tolerant<F> {}

impl<F: FnMut(&KinesisError)> Stream for Tolerant<F> {
    type Item = Result<Delivery, KinesisError>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Self { subscription, on_hidden } = self.get_mut();
        subscription.poll_item(cx, |error| {
            let hides = error.is_handled();
            if hides {
                poll_scope::with_cleared_scope(|| on_hidden(error));
            }
            hides
        })
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.subscription.size_hint()
    }
}

impl<F: FnMut(&KinesisError)> FusedStream for Tolerant<F> {
    fn is_terminated(&self) -> bool {
        self.subscription.is_terminated()
    }
}

impl<F> fmt::Debug for Tolerant<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tolerant").field("subscription", &self.subscription).finish_non_exhaustive()
    }
}

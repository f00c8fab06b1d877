//! Closing a subscription when a future completes, or at a signal.

use std::sync::Arc;

use futures::{Stream, StreamExt};
use tokio::select;

use super::{stream::Subscription, tolerant::Tolerant};
use crate::{error::KinesisError, util::signals::requests_to_end};

impl Subscription {
    /// Closes the subscription when `signal` completes: a graceful shutdown. Reading stops and the stream ends, so the
    /// pipeline finishes its records in flight and then ends by itself. See [`Closer::close`](crate::Closer::close) for
    /// what closing does, and [`close_on_signals`](Self::close_on_signals) for Ctrl-C and SIGTERM.
    ///
    /// ```no_run
    /// use kinesis_stream::prelude::*;
    /// use tokio::sync::oneshot::Receiver;
    ///
    /// # async fn example(broker: ConnectedKinesisBroker, stop: Receiver<()>) -> Result<(), KinesisError> {
    /// let quakes = broker.subscribe("quakes").await?.close_on(stop.map(drop));
    /// let consumed = quakes.tolerant().try_for_each_concurrent(64, async |quake| Ok(quake.ack())).await;
    /// for report in broker.shutdown().await {
    ///     println!("{report}");
    /// }
    /// consumed
    /// # }
    /// ```
    ///
    /// The pipeline can end before the last checkpoint is stored and the leases are released. Wait for that with
    /// [`shutdown`](crate::ConnectedKinesisBroker::shutdown) or [`Closer::close`](crate::Closer::close); both return
    /// the report.
    ///
    /// A task waits for `signal`, whether or not you poll the stream, and drops it when the subscription ends in
    /// another way. You may call this several times: the first signal counts.
    ///
    /// # Panics
    ///
    /// Panics outside of a tokio runtime.
    pub fn close_on(self, signal: impl Future<Output = ()> + Send + 'static) -> Self {
        self.close_at(signal);
        self
    }

    /// Closes the subscription at Ctrl-C or SIGTERM, as [`close_on`](Self::close_on) does. On Windows these are Ctrl-C,
    /// Ctrl-Break, the closing of the console and the shutdown of the system.
    ///
    /// A second signal ends the [drain](crate::KinesisStream::drain_timeout) at once. Checkpoints are still stored and
    /// leases released, and the next start delivers the records that were in flight.
    /// [`handle`](crate::DeliveryStreamExt::handle) then cancels its calls; other pipelines end when theirs do.
    ///
    /// ```no_run
    /// use kinesis_stream::prelude::*;
    /// # async fn notify(quake: &Delivery) -> std::io::Result<()> { Ok(()) }
    ///
    /// async fn run(broker: &ConnectedKinesisBroker) -> Result<(), KinesisError> {
    ///     broker.subscribe("quakes").await?.close_on_signals()?.handle(32, notify).await
    /// }
    /// ```
    ///
    /// From this call on, these signals no longer end the process by themselves, even after the subscription has
    /// closed: tokio never removes a signal handler.
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`] if the operating system refuses a signal handler. The subscription is dropped then.
    ///
    /// # Panics
    ///
    /// Panics outside of a tokio runtime, and in one without its I/O driver.
    pub fn close_on_signals(self) -> Result<Self, KinesisError> {
        self.close_at_signals().map(|()| self)
    }

    pub(crate) fn close_at(&self, signal: impl Future<Output = ()> + Send + 'static) {
        let context = Arc::clone(self.context());
        tokio::spawn(async move {
            select! {
                biased;
                _ = context.lifecycle.closing() => {}
                () = signal => context.wind_down(context.settings.drain_timeout),
            }
        });
    }

    pub(crate) fn close_at_signals(&self) -> Result<(), KinesisError> {
        let refused =
            |error| KinesisError::invalid("close_on_signals", format!("no signal handler: {error}; use `close_on`"));
        self.close_at_each(requests_to_end().map_err(refused)?);
        Ok(())
    }

    /// The first of the signals closes the subscription, and the second ends its drain (L9).
    pub(crate) fn close_at_each(&self, mut signals: impl Stream<Item = ()> + Send + Unpin + 'static) {
        let context = Arc::clone(self.context());
        tokio::spawn(async move {
            let (stream, drain) = (&context.stream, context.settings.drain_timeout);
            let obey = async {
                signals.next().await?;
                tracing::info!(%stream, ?drain, "closing at a signal; a second one ends the drain at once");
                context.wind_down(drain);
                signals.next().await?;
                tracing::info!(%stream, "a second signal ends the drain: the next start delivers what is in flight");
                context.lifecycle.end_drain();
                Some(())
            };
            select! {
                biased;
                _ = context.lifecycle.over() => {}
                _ = obey => {}
            }
        });
    }
}

impl<F> Tolerant<F> {
    /// See [`Subscription::close_on`].
    ///
    /// # Panics
    ///
    /// Panics outside of a tokio runtime.
    pub fn close_on(self, signal: impl Future<Output = ()> + Send + 'static) -> Self {
        self.get_ref().close_at(signal);
        self
    }
}

//! Closes a subscription when a future completes, or on a shutdown signal.

use std::sync::Arc;

use tokio::select;

use super::{signals::ShutdownListener, stream::Subscription};
use crate::{engine::state::lifecycle::CloseCause, error::KinesisError};

impl Subscription {
    /// Closes the subscription gracefully when `signal` completes.
    ///
    /// Reading stops and the stream ends, so the pipeline finishes its records in flight and then ends. See
    /// [`Closer::close`](crate::Closer::close) for what closing does, and
    /// [`close_on_signals`](crate::KinesisBroker::close_on_signals) for Ctrl-C and SIGTERM.
    ///
    /// ```no_run
    /// use kinesis_stream::prelude::*;
    /// use tokio::sync::oneshot::Receiver;
    ///
    /// # async fn example(broker: ConnectedKinesisBroker, stop: Receiver<()>) -> Result<(), KinesisError> {
    /// let quakes = broker.subscribe("quakes").await?.close_on(stop.map(drop));
    /// let consumed = quakes.try_for_each_concurrent(64, async |quake| Ok(quake.ack())).await;
    /// for report in broker.shutdown().await? {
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
    /// A background task awaits `signal`, whether or not you poll the stream, and drops it if the subscription ends for
    /// another reason. You may call this several times: the first signal to complete closes the subscription.
    ///
    /// # Panics
    ///
    /// Panics outside of a tokio runtime.
    pub fn close_on(self, signal: impl Future<Output = ()> + Send + 'static) -> Self {
        self.spawn_close_on(signal);
        self
    }

    /// Closes this subscription on Ctrl-C or SIGTERM, as [`close_on`](Self::close_on) does.
    ///
    /// Prefer [`KinesisBroker::close_on_signals`](crate::KinesisBroker::close_on_signals), which also handles a signal
    /// while `connect` or `subscribe` is waiting. Its documentation has the details.
    ///
    /// The subscription closes immediately if the process has received a signal since any call of `close_on_signals`.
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
    /// After this call, these signals do not terminate the process, even once the subscription has closed, because
    /// tokio never removes a signal handler.
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`] if the operating system refuses to install a signal handler. The subscription is then
    /// dropped.
    pub fn close_on_signals(self) -> Result<Self, KinesisError> {
        ShutdownListener::global()?.register(self.context());
        Ok(self)
    }

    /// Spawns a task that closes the subscription when `signal` completes. The task exits if the subscription starts to
    /// close for another reason first.
    pub(crate) fn spawn_close_on(&self, signal: impl Future<Output = ()> + Send + 'static) {
        let context = Arc::clone(self.context());
        tokio::spawn(async move {
            select! {
                biased;
                _ = context.lifecycle.wait_closing() => {}
                () = signal => context.close_because(&CloseCause::Request),
            }
        });
    }
}

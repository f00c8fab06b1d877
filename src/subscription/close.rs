//! The handle that closes a subscription gracefully.

use std::{fmt, sync::Arc};

use crate::{engine::state::context::SubscriptionContext, types::close_report::CloseReport};

/// A handle that closes a subscription, from inside its pipeline or from anywhere else. Cheap to clone. To close on a
/// signal, use [`KinesisBroker::close_on_signals`](crate::KinesisBroker::close_on_signals).
///
/// ```no_run
/// # use kinesis_stream::prelude::*;
/// # async fn example(mut quakes: Subscription) -> Result<(), KinesisError> {
/// let closer = quakes.closer();
/// // Borrow the stream: dropping it would release its leases while the last handlers are still running.
/// (&mut quakes).take(1_000).try_for_each_concurrent(64, async |quake| Ok(quake.ack())).await?;
/// // Also returns the report if the subscription is already closed.
/// println!("{}", closer.close().await);
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Closer {
    context: Arc<SubscriptionContext>,
}

impl Closer {
    pub(crate) fn new(context: Arc<SubscriptionContext>) -> Self {
        Self { context }
    }

    /// Closes the subscription gracefully, and returns a report of anything left unfinished.
    ///
    /// Closing stops reading and ends the stream, waits at most [`drain_timeout`](crate::KinesisStream::drain_timeout)
    /// for deliveries in flight, writes the checkpoints, and releases the leases, in that order. It takes at most
    /// `drain_timeout` plus 5 s, even if the lease store does not respond. If you call this several times, the first
    /// call starts the close, and every call returns the report.
    ///
    /// The next subscription delivers the records that were read but not yet delivered, and the records that were
    /// waiting for a redelivery or for their dead letter. With [`resume_from`](crate::KinesisStream::resume_from) or
    /// [`handle`](crate::DeliveryStreamExt::handle), closing waits for dead letters as it does for deliveries in
    /// flight.
    ///
    /// Do not await this in a handler: it would wait `drain_timeout` for the handler's own record, and leave that
    /// record unsettled. Instead, let the handler cancel a token, and pass the token's future to `close_on`.
    ///
    /// # Cancel safety
    ///
    /// Once the future has been polled, closing continues even if the future is dropped. Call `close` again to get the
    /// report.
    pub async fn close(&self) -> CloseReport {
        self.context.close().await
    }
}

impl fmt::Debug for Closer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Closer").field("stream", &self.context.stream).finish_non_exhaustive()
    }
}

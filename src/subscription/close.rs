//! The handle that closes a subscription in order.

use std::{fmt, sync::Arc};

use crate::{state::context::SubscriptionContext, types::close_report::CloseReport};

/// Closes a subscription from inside its pipeline or from any other place. Cheap to clone. To close it on a signal, use
/// [`KinesisBroker::close_on_signals`](crate::KinesisBroker::close_on_signals).
///
/// ```no_run
/// # use kinesis_stream::prelude::*;
/// # async fn example(quakes: Subscription) -> Result<(), KinesisError> {
/// let (closer, mut quakes) = (quakes.closer(), quakes.tolerant());
/// // Borrowed: dropping the stream gives its leases up, while the last handlers still work.
/// (&mut quakes).take(1_000).try_for_each_concurrent(64, async |quake| Ok(quake.ack())).await?;
/// // Also returns the report if the subscription has closed already.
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

    /// Closes the subscription, in this order: it stops reading and ends the stream, waits at most
    /// [`drain_timeout`](crate::KinesisStream::drain_timeout) for deliveries in flight, writes the checkpoints and
    /// releases the leases. The report names what stayed open. The first of several calls starts this; all of them get
    /// the report. All this takes at most `drain_timeout` plus 5 s, also if the lease store does not answer.
    ///
    /// The next subscription delivers the records that were read but not handed out, and those that wait for a
    /// redelivery or for their dead letter. With [`resume_from`](crate::KinesisStream::resume_from) or
    /// [`handle`](crate::DeliveryStreamExt::handle), closing waits for dead letters as for deliveries in flight.
    ///
    /// Do not await this in a handler: it would wait `drain_timeout` for the handler's own record, and leave that
    /// unsettled. Let the handler cancel a token, and pass the token's future to `close_on`.
    ///
    /// # Cancel safety
    ///
    /// Once this was polled, closing continues without it. A dropped future loses the report; another call gets it.
    pub async fn close(&self) -> CloseReport {
        self.context.close().await
    }
}

impl fmt::Debug for Closer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Closer").field("stream", &self.context.stream).finish_non_exhaustive()
    }
}

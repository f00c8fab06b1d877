//! The handle that moves a running subscription to another position.

use std::{fmt, sync::Arc};

use tokio::sync::{mpsc, oneshot};

use crate::{
    coordination::coordinator::SeekRequest, error::KinesisError, position::KinesisPosition,
    state::context::SubscriptionContext,
};

/// Repositions a subscription while it runs: back to read records again, or forward to skip some. Cheap to clone; made
/// by [`Subscription::seeker`](crate::Subscription::seeker).
///
/// ```
/// use std::time::Duration;
///
/// use kinesis_stream::{KinesisError, KinesisPosition, Seeker};
///
/// /// Reads the last hour again, because a sink lost it.
/// async fn replay_an_hour(seeker: &Seeker) -> Result<(), KinesisError> {
///     seeker.seek(KinesisPosition::ago(Duration::from_secs(3_600))).await
/// }
/// ```
#[derive(Clone)]
pub struct Seeker {
    context: Arc<SubscriptionContext>,
    seeks: mpsc::UnboundedSender<SeekRequest>,
}

impl Seeker {
    pub(crate) fn new(context: Arc<SubscriptionContext>, seeks: mpsc::UnboundedSender<SeekRequest>) -> Self {
        Self { context, seeks }
    }

    /// Continues reading at this position. When this returns, the lease rows hold it, so it survives a restart, a crash
    /// and a hand-over. The stream no longer yields records that were read before.
    ///
    /// - [`horizon`](KinesisPosition::horizon), [`latest`](KinesisPosition::latest) and times reposition every listed
    ///   shard.
    /// - `horizon` and times also reopen shards that were read to their end, parents before children: a child that is
    ///   being read stops, and begins at the position once its parents were read, on whichever instance.
    /// - [`sequence`](KinesisPosition::sequence) and [`after`](KinesisPosition::after) reposition the shard that they
    ///   name.
    /// - The shards of other live instances stay where they are, and so do the unread shards that descend from them.
    ///   The seek waits for an owner that this instance has never seen write, until that one renews or its lease
    ///   expires.
    ///
    /// Deliveries from before the seek no longer count: their [`commit`](crate::Delivery::commit) returns
    /// [`Superseded`](crate::Commit::Superseded), and they are not redelivered. Each checkpoint that is overwritten is
    /// logged at INFO.
    ///
    /// You may call this from the task that consumes the stream: a seek does not need the stream to be polled.
    ///
    /// # Errors
    ///
    /// - [`KinesisError::Invalid`]: the time is ahead of the service's clock by a minute or more, or before Kinesis
    ///   existed. No shard was repositioned.
    /// - [`KinesisError::NotConnected`]: the subscription is closed, or the broker was shut down.
    /// - [`KinesisError::NotHeld`]: this instance does not read the shard that the position names.
    /// - [`KinesisError::Store`]: the leases could not be read. No shard was repositioned.
    /// - [`KinesisError::Seek`]: the named shards could not be repositioned and continue where they were. All others
    ///   were repositioned.
    /// - [`KinesisError::Reset`]: the rows of the named shards were not written within 30 s. Repeat the seek.
    /// - [`KinesisError::StreamRecreated`]: the stream turned out to be another one meanwhile.
    ///
    /// # Cancel safety
    ///
    /// Once the future was polled, the seek continues even if the future is dropped. If the process ends first, the new
    /// position may be in only some of the lease rows.
    pub async fn seek(&self, position: KinesisPosition) -> Result<(), KinesisError> {
        if !self.context.lifecycle.is_running() {
            return Err(KinesisError::NotConnected);
        }
        position.check("position")?;
        let (done, outcome) = oneshot::channel();
        let seek = SeekRequest { position, done };
        self.seeks.send(seek).map_err(|_| KinesisError::NotConnected)?;
        outcome.await.unwrap_or(Err(KinesisError::NotConnected))
    }
}

impl fmt::Debug for Seeker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Seeker").field("stream", &self.context.stream).finish_non_exhaustive()
    }
}

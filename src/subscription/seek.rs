//! The handle that moves a running subscription to another position.

use std::{fmt, sync::Arc};

use tokio::sync::{mpsc, oneshot};

use crate::{
    engine::{coordination::coordinator::SeekRequest, state::context::SubscriptionContext},
    error::KinesisError,
    position::KinesisPosition,
};

/// A handle that repositions a running subscription: backward to read records again, or forward to skip records. Cheap
/// to clone. Created by [`Subscription::seeker`](crate::Subscription::seeker).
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

    /// Continues reading at `position`.
    ///
    /// When this returns, the position is stored in the lease rows, so it survives a restart, a crash and a hand-over.
    /// The stream no longer yields records that were read before the seek.
    ///
    /// - [`horizon`](KinesisPosition::horizon), [`latest`](KinesisPosition::latest) and times reposition every listed
    ///   shard.
    /// - `horizon` and times also reopen shards that were read to their end, parents before children. A child that is
    ///   being read stops, and restarts at the position once its parents have been read by any instance.
    /// - [`sequence`](KinesisPosition::sequence) and [`after`](KinesisPosition::after) reposition the shard that they
    ///   name.
    /// - Shards held by other live instances are not repositioned, nor are their unread descendants. If this instance
    ///   has never seen a write by a shard's owner, the seek waits until that owner renews its lease or the lease
    ///   expires.
    ///
    /// Deliveries from before the seek are superseded: their [`commit`](crate::Delivery::commit) returns
    /// [`Superseded`](crate::Commit::Superseded), and they are not redelivered. Each overwritten checkpoint is logged
    /// at INFO.
    ///
    /// You may call this from the task that consumes the stream: a seek does not need the stream to be polled.
    ///
    /// # Errors
    ///
    /// - [`KinesisError::Invalid`]: the time is a minute or more ahead of the service's clock, or before Kinesis
    ///   existed. No shard was repositioned.
    /// - [`KinesisError::NotConnected`]: the subscription is closed, or the broker was shut down.
    /// - [`KinesisError::NotHeld`]: this instance does not read the shard that the position names.
    /// - [`KinesisError::Store`]: the leases could not be read. No shard was repositioned.
    /// - [`KinesisError::Seek`]: the shards named in the error could not be repositioned, and continue where they were.
    ///   All other shards were repositioned.
    /// - [`KinesisError::Reset`]: the lease rows of the shards named in the error were not written within 30 s. Retry
    ///   the seek.
    /// - [`KinesisError::StreamRecreated`]: the seek found that the stream had been recreated in the meantime.
    ///
    /// # Cancel safety
    ///
    /// Once the future has been polled, the seek continues even if the future is dropped. If the process exits before
    /// the seek completes, only some of the lease rows may hold the new position.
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

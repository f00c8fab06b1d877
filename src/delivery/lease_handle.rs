//! `LeaseToken` lets a long-running handler observe the lease under which its record was delivered.

use std::fmt;

use tokio::{
    select,
    time::{Instant, sleep_until},
};

use crate::{delivery::shard_handle::ShardHandle, engine::state::progress::assignment::Assignment, types::id::ShardId};

/// The lease under which a record was delivered. Use it to check whether this instance still holds the shard.
///
/// Returned by [`Delivery::lease`](crate::Delivery::lease). A token is cheap to clone, and may outlive its delivery and
/// the subscription.
///
/// A handler that runs for longer than the lease's time to live can use the token to stop when the shard has moved to
/// another instance, which redelivers the record. Writes to other systems can carry [`epoch`](Self::epoch) as a fencing
/// token.
///
/// ```
/// use kinesis_stream::Delivery;
///
/// # async fn transcode(_: &[u8]) {}
/// async fn work(delivery: Delivery) {
///     let lease = delivery.lease();
///     tokio::select! {
///         () = transcode(delivery.payload()) => delivery.ack(),
///         () = lease.lost() => eprintln!("{} has moved, epoch {} is over", lease.shard(), lease.epoch()),
///     }
/// }
/// ```
#[derive(Clone)]
pub struct LeaseToken {
    pub(super) handle: ShardHandle,
}

impl LeaseToken {
    /// Returns the ID of the leased shard.
    #[must_use]
    pub fn shard(&self) -> &ShardId {
        self.handle.id()
    }

    /// Returns the epoch of the lease.
    ///
    /// The epoch increases each time any instance takes the lease, so a later owner of a shard has a higher epoch than
    /// an earlier owner. It restarts at 1 if the lease row is lost: see [`Delivery::epoch`](crate::Delivery::epoch).
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.handle.epoch
    }

    /// Returns `true` if this instance currently holds the lease.
    ///
    /// This means that the instance has not released the lease, no other instance has taken it, and the last renewal
    /// was sent less than the [time to live](crate::KinesisStream::lease_ttl) ago. The lease counts as held during a
    /// hand-over, while deliveries may still be settled.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.held_until().is_some()
    }

    /// Waits until this instance no longer holds the lease. Returns immediately if the lease is not held.
    ///
    /// A lease that was not renewed within its time to live counts as lost, because another instance may hold the shard
    /// from then on.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe, because it changes no state.
    ///
    /// # Panics
    ///
    /// Panics if polled outside a tokio runtime with timers enabled.
    pub async fn lost(&self) {
        loop {
            let changed = self.handle.state.wait_for_change();
            tokio::pin!(changed);
            changed.as_mut().enable();
            let Some(until) = self.held_until() else { return };
            select! {
                biased;
                () = changed => {}
                () = sleep_until(until) => {}
            }
        }
    }

    /// Returns `true` if it is time to flush your work for this shard. See [`leaving`](Self::leaving).
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        self.handle.assignment() != Assignment::Active
    }

    /// Waits until it is time to flush and settle the records that you hold from this shard, because no new records
    /// will follow.
    ///
    /// This happens when the shard is handed over, when the subscription closes, or when the shard's last record has
    /// been delivered. During a hand-over or a close, you have [`drain_timeout`](crate::KinesisStream::drain_timeout)
    /// to settle the records. The end of a shard is detected within
    /// [`renew_interval`](crate::KinesisStream::renew_interval). The method also returns after a seek or a lost lease,
    /// when settling no longer has any effect.
    ///
    /// ```
    /// # async fn flush() {}
    /// async fn roll(lease: kinesis_stream::LeaseToken) {
    ///     let _ = tokio::time::timeout(std::time::Duration::from_secs(60), lease.leaving()).await;
    ///     flush().await;
    /// }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe, because it changes no state.
    pub async fn leaving(&self) {
        loop {
            let changed = self.handle.state.wait_for_change();
            if self.is_leaving() {
                return;
            }
            changed.await;
        }
    }

    /// Returns the time at which the lease expires unless it is renewed, or `None` if the lease is not held.
    fn held_until(&self) -> Option<Instant> {
        self.handle.state.view().held_until(self.handle.epoch).filter(|until| Instant::now() < *until)
    }
}

impl fmt::Debug for LeaseToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaseToken")
            .field("stream", &self.handle.state.context.stream)
            .field("shard", self.handle.id())
            .field("epoch", &self.handle.epoch)
            .finish_non_exhaustive()
    }
}

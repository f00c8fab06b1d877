//! The handle that pauses and resumes delivery (B4).

use std::{fmt, sync::Arc};

use crate::{
    engine::state::{context::SubscriptionContext, shard::Shards},
    types::id::ShardId,
};

/// A handle that pauses and resumes a subscription's shards, for example during maintenance of the sink. Created by
/// [`Subscription::pauser`](crate::Subscription::pauser). Its methods do not need a runtime.
///
/// A paused shard delivers no records, new or redelivered, and [`process`](crate::Batches::process) and
/// [`buffer_by_key`](crate::DeliveryStreamExt::buffer_by_key) start no call for it. You can still settle the deliveries
/// that you hold. Leases, checkpoints, hand-overs, seeks and closing work as usual, and records still expire at the end
/// of the stream's retention period.
///
/// A pause applies only to this instance: if another instance takes over the shard, it reads the shard. Dropping the
/// handle does not resume delivery.
///
/// ```
/// # async fn migrate() {}
/// async fn maintain(pauser: &kinesis_stream::Pauser) {
///     pauser.pause();
///     migrate().await;
///     pauser.resume();
/// }
/// ```
#[derive(Clone)]
pub struct Pauser {
    context: Arc<SubscriptionContext>,
    shards: Arc<Shards>,
}

impl Pauser {
    pub(super) fn new(context: Arc<SubscriptionContext>, shards: Arc<Shards>) -> Self {
        Self { context, shards }
    }

    /// Pauses all shards, including shards that this instance takes later. Does not wait for running handlers.
    pub fn pause(&self) {
        self.set_paused(None, true);
    }

    /// Resumes all shards, including shards that were paused individually.
    pub fn resume(&self) {
        self.set_paused(None, false);
    }

    /// Pauses one shard. If this instance does not hold the shard, the pause applies once it does.
    pub fn pause_shard(&self, shard: impl Into<ShardId>) {
        self.set_paused(Some(shard.into()), true);
    }

    /// Resumes one shard, even while all other shards are paused.
    pub fn resume_shard(&self, shard: impl Into<ShardId>) {
        self.set_paused(Some(shard.into()), false);
    }

    /// Pauses or resumes `shard`, or all shards if it is `None`. Then wakes all shards so that the change takes effect.
    fn set_paused(&self, shard: Option<ShardId>, is_paused: bool) {
        let message = if is_paused { "delivery is paused" } else { "delivery is resumed" };
        tracing::info!(stream = %self.context.stream, shard = shard.as_ref().map(ShardId::as_str), "{message}");
        self.context.pauses.set(shard, is_paused);
        self.shards.all().iter().for_each(|shard| shard.wake());
    }
}

impl fmt::Debug for Pauser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pauser").field("stream", &self.context.stream).finish_non_exhaustive()
    }
}

//! The handle that takes snapshots of a subscription's statistics.

use std::{fmt, sync::Arc};

use crate::{
    engine::state::{context::SubscriptionContext, shard::Shards, snapshot::snapshot},
    monitoring::status::stats::SubscriptionStats,
};

/// A handle that takes snapshots of a subscription's statistics from anywhere. It is cheap to clone, and can outlive
/// the subscription.
#[derive(Clone)]
pub struct StatsHandle {
    context: Arc<SubscriptionContext>,
    shards: Arc<Shards>,
}

impl StatsHandle {
    pub(crate) fn new(context: Arc<SubscriptionContext>, shards: Arc<Shards>) -> Self {
        Self { context, shards }
    }

    /// Returns a snapshot of the statistics of every shard. Briefly locks each shard.
    #[must_use]
    pub fn snapshot(&self) -> SubscriptionStats {
        snapshot(&self.context, &self.shards)
    }
}

impl fmt::Debug for StatsHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StatsHandle").field("stream", &self.context.stream).finish_non_exhaustive()
    }
}

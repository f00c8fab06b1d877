//! How a step tells the watchdog of calls that have no timeout (L10).

use std::sync::Arc;

use crate::{
    delivery::shard_handle::ShardHandle,
    state::{context::SubscriptionContext, shard::Shard},
};

/// A step runs calls without a timeout for a shard, until it drops this.
#[derive(Debug)]
pub(crate) struct WatchedCalls(Arc<Shard>);

impl WatchedCalls {
    pub(crate) fn of(shard: &ShardHandle) -> Self {
        shard.state.calls.step_begins();
        Self(Arc::clone(&shard.state))
    }

    #[inline]
    pub(crate) fn one_has_ended(&self) {
        self.0.calls.call_ends();
    }
}

impl Drop for WatchedCalls {
    fn drop(&mut self) {
        self.0.calls.step_ends();
    }
}

/// A step runs a call without a timeout for a chunk of this subscription, until it drops this.
#[derive(Debug)]
pub(super) struct WatchedChunkCall(Arc<SubscriptionContext>);

impl WatchedChunkCall {
    pub(super) fn begin(context: &Arc<SubscriptionContext>) -> Self {
        context.pipeline.chunk_calls.step_begins();
        Self(Arc::clone(context))
    }
}

impl Drop for WatchedChunkCall {
    fn drop(&mut self) {
        self.0.pipeline.chunk_calls.step_ends();
    }
}

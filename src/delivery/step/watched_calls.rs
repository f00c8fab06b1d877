//! Guards with which a step reports calls that may hang to the watchdog (L10).

use std::sync::Arc;

use crate::{
    delivery::shard_handle::ShardHandle,
    engine::state::{context::SubscriptionContext, shard::Shard, watchdog::chunk_calls::CallLimit},
};

/// A guard that exists while a step runs calls for a shard, for which the user has set no timeout.
#[derive(Debug)]
pub(crate) struct WatchedCalls {
    shard: Arc<Shard>,
    has_default_timeout: bool,
}

impl WatchedCalls {
    pub(crate) fn new(shard: &ShardHandle, has_default_timeout: bool) -> Self {
        shard.state.calls.on_step_started(has_default_timeout);
        Self { shard: Arc::clone(&shard.state), has_default_timeout }
    }

    /// Records that a call has ended, which shows the watchdog that the shard's calls are making progress.
    #[inline]
    pub(crate) fn on_call_end(&self) {
        self.shard.calls.on_call_ended();
    }
}

impl Drop for WatchedCalls {
    fn drop(&mut self) {
        self.shard.calls.on_step_ended(self.has_default_timeout);
    }
}

/// A guard that exists while a step runs a call for a chunk from this subscription.
#[derive(Debug)]
pub(super) struct WatchedChunkCall {
    context: Arc<SubscriptionContext>,
    call_id: usize,
}

impl WatchedChunkCall {
    pub(super) fn start(context: &Arc<SubscriptionContext>, limit: CallLimit) -> Self {
        Self { context: Arc::clone(context), call_id: context.watchdog.chunk_calls.start(limit) }
    }
}

impl Drop for WatchedChunkCall {
    fn drop(&mut self) {
        self.context.watchdog.chunk_calls.end(self.call_id);
    }
}

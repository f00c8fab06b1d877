//! Keeps a bounded read open while one of its records may still be nacked (B6).

use std::sync::{Arc, atomic::Ordering};

use crate::{delivery::shard_handle::ShardHandle, engine::state::context::SubscriptionContext};

#[derive(Debug)]
pub(crate) struct OpenReadGuard(Arc<SubscriptionContext>);

impl OpenReadGuard {
    /// Keeps the shard's subscription open until the guard is dropped. Returns `None` unless the subscription is a
    /// bounded read.
    #[inline]
    pub(crate) fn for_shard(shard: &ShardHandle) -> Option<Self> {
        Self::for_subscription(&shard.state.context)
    }

    /// Keeps the subscription open until the guard is dropped, so that a nacked record can still be redelivered.
    /// Returns `None` unless the subscription is a bounded read.
    #[inline]
    pub(super) fn for_subscription(context: &Arc<SubscriptionContext>) -> Option<Self> {
        context.settings.stop_at.as_ref()?;
        context.pipeline.pending_work.fetch_add(1, Ordering::Relaxed);
        Some(Self(Arc::clone(context)))
    }

    pub(super) fn has_yielded_all(&self) -> bool {
        self.0.has_yielded_all()
    }
}

impl Drop for OpenReadGuard {
    fn drop(&mut self) {
        if self.0.pipeline.pending_work.fetch_sub(1, Ordering::Release) == 1 {
            self.0.events.wake();
        }
    }
}

//! The batch size as the read limit: how `batches` tells the readers of its subscription what to ask for (R7).

use std::sync::{Arc, atomic::Ordering};

use crate::state::context::SubscriptionContext;

/// See the module.
#[derive(Debug)]
pub(crate) struct ReadControl(pub(super) Arc<SubscriptionContext>);

impl ReadControl {
    pub(crate) fn max_in_flight(&self) -> usize {
        self.0.settings.max_in_flight
    }

    /// From its next read on, each shard asks for at most this many records.
    pub(crate) fn set_limit(&self, records: u32) {
        self.0.set_read_limit(Some(records));
    }

    /// Restores the `read_limit` of the descriptor.
    pub(crate) fn reset_limit(&self) {
        self.0.set_read_limit(self.0.settings.read_limit);
    }

    /// Says whether the next poll follows the last one at once, so that the subscription need not read the clock.
    #[inline]
    pub(crate) fn set_filling_batch(&self, is_filling: bool) {
        self.0.pipeline.is_filling_batch.store(is_filling, Ordering::Relaxed);
    }
}

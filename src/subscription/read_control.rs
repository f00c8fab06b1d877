//! Lets `batches` use its batch size as the read limit of its subscription (R7).

use std::sync::{Arc, atomic::Ordering};

use crate::engine::state::context::SubscriptionContext;

/// The handle through which `batches` adjusts how its subscription reads.
#[derive(Debug)]
pub(crate) struct ReadControl(pub(super) Arc<SubscriptionContext>);

impl ReadControl {
    pub(crate) fn max_in_flight(&self) -> usize {
        self.0.settings.max_in_flight
    }

    /// Limits each shard's reads to `records` records, starting with its next read.
    pub(crate) fn set_limit(&self, records: u32) {
        self.0.set_read_limit(Some(records));
    }

    /// Restores the `read_limit` that was configured on the `KinesisStream`.
    pub(crate) fn reset_limit(&self) {
        self.0.set_read_limit(self.0.settings.read_limit);
    }

    /// Sets whether a batch is being filled. If so, the next poll immediately follows the last poll, and the
    /// subscription can reuse its clock reading.
    #[inline]
    pub(crate) fn set_filling_batch(&self, is_filling: bool) {
        self.0.pipeline.is_filling_batch.store(is_filling, Ordering::Relaxed);
    }
}

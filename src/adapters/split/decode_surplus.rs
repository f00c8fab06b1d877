//! Tracks the *surplus* of a parallel decoder: the records that it has yielded for shards that a downstream step had
//! already stopped (B14).
//!
//! Backpressure stops a shard at its subscription, so records that were decoded ahead are still yielded, and then wait
//! downstream at their decoded size. With a slow sink, this happens to one shard after another, and the memory would
//! add up.

use foldhash::HashMap;

use crate::delivery::{Delivery, step::ShardHandle};

/// The size of the surplus records as stored in the stream, by shard serial number.
#[derive(Debug, Default)]
pub(super) struct DecodeSurplus {
    shards: HashMap<usize, (ShardHandle, usize)>,
    total: usize,
}

impl DecodeSurplus {
    /// Adds a record that a parallel decoder yields to the surplus, if its shard is under backpressure. Such records
    /// pile up downstream, so the decoder stops decoding ahead while the surplus is large.
    #[inline]
    pub(super) fn record_yield<T>(&mut self, delivery: &Delivery<T>) {
        let shard = delivery.handle();
        if shard.has_backpressure() {
            let (_, bytes) = self.shards.entry(shard.key().shard).or_insert_with(|| (shard.clone(), 0));
            *bytes += delivery.bytes();
            self.total += delivery.bytes();
        }
    }

    /// Stops counting the decoded records that were piling up downstream for shards whose backpressure has been lifted,
    /// because these records have been consumed. This lets the parallel decoder decode ahead again.
    pub(super) fn prune_resumed(&mut self) {
        for (_, (_, bytes)) in self.shards.extract_if(|_, (shard, _)| !shard.has_backpressure()) {
            self.total -= bytes;
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.total
    }
}

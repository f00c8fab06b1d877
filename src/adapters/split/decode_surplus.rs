//! What a parallel decoder has yielded of shards that a later step had stopped by then (B14).
//!
//! Backpressure stops a shard in its subscription, so what was decoded ahead still comes, and waits in its decoded
//! size. With a slow sink that happens to one shard after another, and would add up.

use foldhash::HashMap;

use crate::delivery::{Delivery, step::ShardHandle};

/// The stored bytes of those records, by the serial number of their shard.
#[derive(Debug, Default)]
pub(super) struct DecodeSurplus {
    shards: HashMap<usize, (ShardHandle, usize)>,
    total: usize,
}

impl DecodeSurplus {
    /// Notes a record that the step yields.
    #[inline]
    pub(super) fn record_yield<T>(&mut self, delivery: &Delivery<T>) {
        let shard = delivery.handle();
        if shard.has_backpressure() {
            let (_, bytes) = self.shards.entry(shard.key().shard).or_insert_with(|| (shard.clone(), 0));
            *bytes += delivery.bytes();
            self.total += delivery.bytes();
        }
    }

    /// Forgets the shards that may deliver again, since their records have been taken.
    pub(super) fn prune_resumed(&mut self) {
        for (_, (_, bytes)) in self.shards.extract_if(|_, (shard, _)| !shard.has_backpressure()) {
            self.total -= bytes;
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.total
    }
}

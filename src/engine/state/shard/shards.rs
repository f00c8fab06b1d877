//! The collection of a subscription's shards.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use crate::{
    engine::state::{context::SubscriptionContext, shard::inner::Shard},
    types::id::ShardId,
    util::mutex::lock,
};

#[derive(Debug, Default)]
pub(crate) struct Shards {
    known: Mutex<BTreeMap<ShardId, Arc<Shard>>>,
    /// The totals of the shards that were removed.
    removed: Mutex<RecordTotals>,
}

/// The numbers of settled records, by outcome.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RecordTotals {
    /// Includes the skipped records.
    pub(crate) acknowledged: u64,
    pub(crate) set_aside: u64,
    /// Whether the sink has accepted a record.
    pub(crate) has_success: bool,
}

impl RecordTotals {
    fn add(&mut self, shard: &Shard) {
        shard.with_lock(|inner| {
            self.acknowledged += inner.counts.acked;
            self.has_success |= inner.counts.successes > 0;
            self.set_aside += inner.counts.dead_letters;
        });
    }
}

impl Shards {
    pub(crate) fn get(&self, shard: &ShardId) -> Option<Arc<Shard>> {
        lock(&self.known).get(shard).map(Arc::clone)
    }

    pub(crate) fn get_or_insert(&self, context: &Arc<SubscriptionContext>, shard: &ShardId) -> Arc<Shard> {
        let mut shards = lock(&self.known);
        let new = || Arc::new(Shard::new(Arc::clone(context), shard.clone()));
        Arc::clone(shards.entry(shard.clone()).or_insert_with(new))
    }

    /// Removes a shard that the stream no longer has. Tasks that still hold its `Arc` can continue to use it.
    pub(crate) fn remove(&self, shard: &ShardId) {
        let Some(shard) = lock(&self.known).remove(shard) else { return };
        lock(&self.removed).add(&shard);
    }

    pub(crate) fn totals(&self) -> RecordTotals {
        let mut totals = *lock(&self.removed);
        self.all().iter().for_each(|shard| totals.add(shard));
        totals
    }

    /// Returns the number of deliveries without an outcome, including those that wait for the sink's check.
    pub(crate) fn held_count(&self) -> usize {
        self.all().iter().map(|shard| shard.with_lock(|inner| inner.tracker.held_count())).sum()
    }

    pub(crate) fn all(&self) -> Vec<Arc<Shard>> {
        lock(&self.known).values().map(Arc::clone).collect()
    }
}

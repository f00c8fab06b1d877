//! Finds out whether another reader has taken the leases of a subscription that has ended.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    delivery::relayed::{SourceId, SourceLease},
    state::context::SubscriptionContext,
    types::id::ShardId,
};

/// The sources in question, by subscription.
#[derive(Debug, Default)]
pub(in crate::publishing) struct SuccessorSearch(Vec<(Arc<SubscriptionContext>, ReleasedLeases)>);

/// Sources, each with its shard and its epoch.
type ReleasedLeases = Vec<(SourceId, ShardId, u64)>;

impl SuccessorSearch {
    pub(super) fn add(&mut self, id: SourceId, lease: &SourceLease) {
        let Some(subscription) = lease.subscription() else { return };
        let released = (id, lease.shard.clone(), lease.epoch);
        match self.0.iter_mut().find(|(known, _)| Arc::ptr_eq(known, &subscription)) {
            Some((_, leases)) => leases.push(released),
            None => self.0.push((subscription, vec![released])),
        }
    }

    /// Reads the lease rows, and returns the sources whose lease was taken. A failed read finds none.
    pub(in crate::publishing) async fn run(self) -> Vec<SourceId> {
        let mut taken = Vec::new();
        for (subscription, released) in self.0 {
            let Ok(leases) = subscription.leases_of(&subscription.stream).await else { continue };
            let epochs: BTreeMap<_, _> = leases.rows.iter().map(|row| (&row.key.shard, row.epoch)).collect();
            for (id, shard, epoch) in released {
                if epochs.get(&shard).is_some_and(|latest| *latest > epoch) {
                    taken.push(id);
                }
            }
        }
        taken
    }
}

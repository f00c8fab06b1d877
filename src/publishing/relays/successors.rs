//! Detects whether another reader has taken over the leases of a subscription that has ended.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    delivery::relayed::{SourceId, SourceLease},
    engine::state::context::SubscriptionContext,
};

/// The sources to check for a new owner, grouped by subscription so that each subscription's lease rows are read once.
#[derive(Debug, Default)]
pub(in crate::publishing) struct SuccessorSearch(Vec<(Arc<SubscriptionContext>, ReleasedLeases)>);

type ReleasedLeases = Vec<(SourceId, SourceLease)>;

impl SuccessorSearch {
    /// Adds a source to the search, unless its subscription no longer exists.
    pub(super) fn add(&mut self, id: SourceId, lease: &SourceLease) {
        let Some(subscription) = lease.subscription() else { return };
        let released = (id, lease.clone());
        match self.0.iter_mut().find(|(known, _)| Arc::ptr_eq(known, &subscription)) {
            Some((_, leases)) => leases.push(released),
            None => self.0.push((subscription, vec![released])),
        }
    }

    /// Reads the lease rows, and returns the sources whose records another reader will relay. If a read fails, the
    /// sources of that subscription are omitted.
    pub(in crate::publishing) async fn run(self) -> Vec<SourceId> {
        let mut taken = Vec::new();
        for (subscription, released) in self.0 {
            let Ok(leases) = subscription.read_leases_for_stream(&subscription.stream).await else { continue };
            let rows: BTreeMap<_, _> = leases.rows.iter().map(|row| (&row.key.shard, row)).collect();
            for (id, lease) in released {
                if rows.get(&lease.shard).is_some_and(|row| lease.has_successor_in(row)) {
                    taken.push(id);
                }
            }
        }
        taken
    }
}

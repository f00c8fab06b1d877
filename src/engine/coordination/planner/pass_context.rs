//! The read-only state on which the decisions of a pass are based.

use std::sync::Arc;

use super::{
    io::LocalState,
    stream::{ReadinessMap, StreamState},
    table::LeaseTable,
};
use crate::{
    client::kinesis::ListedShard,
    config::settings::{NewSinkStart, Settings},
    engine::{coordination::lineage::ShardReadiness, state::context::SubscriptionIdentity},
    lease::{Lease, LeaseKey, Take, marks},
    position::{
        Checkpoint,
        sink::lineage_snapshot::{LineageSnapshot, ShardSnapshot},
    },
    types::id::ShardId,
};

#[derive(Debug)]
pub(super) struct PlannerState {
    pub(super) identity: SubscriptionIdentity,
    pub(super) settings: Settings,
    pub(super) stream: StreamState,
    pub(super) table: LeaseTable,
}

impl PlannerState {
    pub(super) fn context<'a>(&'a self, local: &'a LocalState) -> PassContext<'a> {
        let Self { identity, settings, stream, table } = self;
        PassContext { identity, settings, stream, table, local }
    }
}

/// A read-only view of the planner's state, combined with the instance's local state for the current input.
#[derive(Clone, Copy)]
pub(super) struct PassContext<'a> {
    pub(super) identity: &'a SubscriptionIdentity,
    pub(super) settings: &'a Settings,
    pub(super) stream: &'a StreamState,
    pub(super) table: &'a LeaseTable,
    pub(super) local: &'a LocalState,
}

impl PassContext<'_> {
    /// Returns whether another instance has held `shard` since this subscription started, so that it was never opened.
    pub(super) fn is_awaited(&self, shard: &ShardId) -> bool {
        let is_held = self.table.row(shard).is_some_and(|row| row.owner.is_some());
        is_held && self.stream.held_by_others.contains(shard) && !self.local.view(shard).was_opened
    }

    /// Builds the conditional write that takes the lease of `shard`, provided that its row is still as last seen. If
    /// `checkpoint` is a timestamp, the same write stores it.
    pub(super) fn build_take(&self, shard: &ListedShard, checkpoint: Option<&Checkpoint>) -> Take {
        let SubscriptionIdentity { consumer, stream, owner } = self.identity;
        let row = self.table.row(&shard.id);
        let since = if let Some(Checkpoint::Since(millis)) = checkpoint { Some(*millis) } else { None };
        // A row in which the KCL has made no progress can hold the checkpoint LATEST. Clear it, because the KCL would
        // miss records if it resumed from there after this library.
        let forgets_checkpoint = since.is_some() || self.stream.checkpoint(self.table, &shard.id).is_none();
        Take::new(LeaseKey::new(Arc::clone(consumer), Arc::clone(stream), shard.id.clone()), Arc::clone(owner))
            .with_ttl(Some(self.settings.lease_ttl))
            .with_seen(row.map(Lease::seen))
            .with_parents(shard.parents.clone())
            .with_stream_created(self.stream.created)
            .with_forget_checkpoint(row.is_some() && forgets_checkpoint)
            .with_since(since)
            .with_weight(self.settings.balance_by_throughput.then(|| row.and_then(|row| row.weight).unwrap_or(0)))
            .with_epoch_above(self.local.view(&shard.id).sink_epoch)
    }

    /// Builds a snapshot of all shards and their rows. Readers compare it with the sink's positions to decide where to
    /// resume (Z1).
    pub(super) fn lineage_snapshot(&self) -> LineageSnapshot {
        let Self { stream, table, local, settings, .. } = *self;
        let member = |shard: &ShardId| {
            let (lease, row) = (table.row(shard), stream.checkpoint(table, shard));
            let mut marks = row.and(lease).map(marks).unwrap_or_default();
            marks.settled_stamp =
                marks.settled_stamp.or(local.view(shard).end_stamp.filter(|_| row.is_some_and(Checkpoint::is_end)));
            ShardSnapshot {
                is_listed: stream.shards.is_takeable(shard),
                parents: stream.shards.get(shard).map(|listed| listed.parents.clone()).unwrap_or_default(),
                checkpoint: row.filter(|_| !marks.is_tentative).cloned(),
                tentative_checkpoint: row.filter(|_| marks.is_tentative).cloned(),
                epoch: lease.map_or(0, |lease| lease.epoch),
                marks,
            }
        };
        let shards = stream.shards.takeable().map(|shard| &shard.id).chain(table.rows().map(|row| &row.key.shard));
        LineageSnapshot {
            shards: shards.map(|shard| (shard.clone(), member(shard))).collect(),
            start: stream.start.clone(),
            stream_created: stream.created,
            adopts_checkpoints: settings.new_sink == NewSinkStart::AdoptCheckpoints,
            is_built_in_sink: settings.sink_takes_position_updates(),
        }
    }

    /// Returns whether a bounded read has read everything that this instance is responsible for. A shard that has
    /// reached its stop position counts as being at its tip. The subscription ends only once this holds, and
    /// the other instances have [finished theirs](super::peer_wait).
    ///
    /// The stream then ends once it has delivered all records. It also waits for dead letters, including any in flight:
    /// if such a write failed during the drain, its record would start over at the next start.
    pub(super) fn is_all_read(&self, readiness: &ReadinessMap) -> bool {
        let Self { table, local, .. } = self;
        let is_incoming = |row: &Lease| {
            let shard = &row.key.shard;
            row.wanted_by.as_ref() == Some(&table.me)
                && table.is_held_by_live_peer(shard)
                && !table.is_hand_over_overdue(shard)
        };
        let is_read = |(shard, shard_readiness): (_, &ShardReadiness)| match shard_readiness {
            ShardReadiness::Skipped => true,
            // The rows can show a shard's end before the write returns, and the search for its children starts only
            // after that.
            ShardReadiness::Done => !local.view(shard).is_held(),
            // An ancestor is ready or unreadable, and determines the result: if that ancestor has stopped, its
            // descendants are not read. But this shard may already be being read, if another instance has reopened its
            // parent.
            ShardReadiness::WaitsForParents(_) => !local.view(shard).counts_toward_max_leases(),
            ShardReadiness::Ready(_) => local.view(shard).is_at_tip() || table.is_held_by_live_peer(shard),
            // The shard's progress is unknown.
            ShardReadiness::Unreadable => false,
        };
        !table.rows().any(is_incoming) && readiness.iter().all(is_read)
    }
}

//! All that a decision of one pass may look at.

use std::sync::Arc;

use super::{
    io::LocalState,
    stream::{ReadinessMap, StreamState},
    table::LeaseTable,
};
use crate::{
    config::settings::{NewSinkStart, Settings},
    coordination::lineage::ShardReadiness,
    kinesis::ListedShard,
    lease::{Lease, LeaseKey, Take, marks},
    position::{
        Checkpoint,
        sink::lineage_snapshot::{LineageSnapshot, ShardSnapshot},
    },
    state::context::SubscriptionIdentity,
    types::id::ShardId,
};

/// What the planner knows between two inputs.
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

/// See the module.
#[derive(Clone, Copy)]
pub(super) struct PassContext<'a> {
    pub(super) identity: &'a SubscriptionIdentity,
    pub(super) settings: &'a Settings,
    pub(super) stream: &'a StreamState,
    pub(super) table: &'a LeaseTable,
    pub(super) local: &'a LocalState,
}

impl PassContext<'_> {
    /// The take of a row as it was seen. It stores `place` in the same step, if that is a time.
    pub(super) fn build_take(&self, shard: &ListedShard, checkpoint: Option<&Checkpoint>) -> Take {
        let SubscriptionIdentity { consumer, stream, owner } = self.identity;
        let row = self.table.row(&shard.id);
        let since = if let Some(Checkpoint::Since(millis)) = checkpoint { Some(*millis) } else { None };
        // A row that the KCL has no progress in can say LATEST. If the KCL continued there after this library, it would
        // miss records.
        let forgets_checkpoint = since.is_some() || self.stream.checkpoint(self.table, &shard.id).is_none();
        Take::new(LeaseKey::new(Arc::clone(consumer), Arc::clone(stream), shard.id.clone()), Arc::clone(owner))
            .with_ttl(Some(self.settings.lease_ttl))
            .with_seen(row.map(Lease::seen))
            .with_parents(shard.parents.clone())
            .with_stream_created(self.stream.created)
            .with_forget_checkpoint(row.is_some() && forgets_checkpoint)
            .with_since(since)
            .with_weight(self.settings.balance_by_throughput.then(|| row.and_then(|row| row.weight).unwrap_or(0)))
            .with_epoch_above(self.local.view(&shard.id).sink_epoch())
    }

    /// What the readers weigh against the answers of a sink.
    pub(super) fn family(&self) -> LineageSnapshot {
        let Self { stream, table, local, settings, .. } = *self;
        let member = |shard: &ShardId| {
            let (lease, row) = (table.row(shard), stream.checkpoint(table, shard));
            let mut marks = row.and(lease).map(marks).unwrap_or_default();
            marks.settled_stamp =
                marks.settled_stamp.or(local.view(shard).end_stamp().filter(|_| row.is_some_and(Checkpoint::is_end)));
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

    /// Whether a bounded read has read all that this instance should read. A shard at its stop counts as at its tip.
    ///
    /// The stream then ends once it has delivered everything. It waits for dead letters, also for one under way: if
    /// that failed during the drain, its record would start over at the next start.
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
            // The rows can show an end before its write returns, and only then are the children looked for.
            ShardReadiness::Done => !local.view(shard).is_held(),
            // Above it is a shard that is ready or unreadable, and that one decides. If that one stopped, nothing below
            // it is read. But another instance may have reopened the parent of a shard that is being read.
            ShardReadiness::WaitsForParents(_) => !local.view(shard).counts_toward_max_leases(),
            ShardReadiness::Ready(_) => local.view(shard).is_at_tip() || table.is_held_by_live_peer(shard),
            // Nobody can tell how far it was read.
            ShardReadiness::Unreadable => false,
        };
        !table.rows().any(is_incoming) && readiness.iter().all(is_read)
    }
}

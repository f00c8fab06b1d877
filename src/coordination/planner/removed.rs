//! Shards and rows that no longer belong to the stream (H6, H7).
//!
//! **When a row is deleted.** The row of an ended shard is deleted only once the shard is gone (two complete listings
//! at least 10 s apart lack it, or the service says so) and each of its children has a checkpoint.
//!
//! **When Kinesis is asked.** A listing lacks both a shard that has expired and a shard that it has merely missed. If
//! the consumer may still need records of such a shard, a lookup tells the two apart before any shard is opened.

use std::{collections::BTreeSet, sync::Arc};

use super::{io::PlannerAction, pass_context::PassContext, resets::PendingResets};
use crate::{
    coordination::{lineage::ShardReadiness, shard_list::RemovedShard},
    error::{KinesisError, chain::ErrorChain},
    lease::Lease,
    types::id::ShardId,
};

/// The shards that the last listing lacks, and of which the consumer may still need records.
pub(super) fn shards_to_look_up(ctx: PassContext<'_>, resets: &PendingResets) -> Vec<ShardId> {
    let PassContext { stream, table, local, settings, .. } = ctx;
    if stream.shards.missing().next().is_none() {
        return Vec::new();
    }
    let readiness = stream.readiness(table, local, resets.progress_overrides(ctx)).unwrap_or_default();
    let is_needed = |shard: &&ShardId| match readiness.get(*shard) {
        Some(ShardReadiness::Ready(_) | ShardReadiness::WaitsForParents(_)) => true,
        // A sink may lack the end of a shard without a row (Z1), and a reset reads finished shards again.
        Some(ShardReadiness::Skipped) => settings.resumes_from_sink() || resets.has_unplanned(),
        Some(ShardReadiness::Done) => resets.has_unplanned(),
        Some(ShardReadiness::Unreadable) | None => false,
    };
    stream.shards.missing().filter(is_needed).cloned().collect()
}

/// Whether the subscription yields the losses that a lookup has found only later (H6).
///
/// A loss normally precedes the records of the lost shard's children. But a job that exits at the error must first get
/// the records of the other shards, or they expire too. A bounded read has its own rule for that (H7).
pub(super) fn defers_losses(ctx: PassContext<'_>, resets: &PendingResets) -> bool {
    let PassContext { stream, table, local, settings, .. } = ctx;
    if stream.removed.is_empty() || settings.stop_at.is_some() {
        return false;
    }
    let removed = stream.removed.iter().map(|removed| &removed.shard);
    let lost: BTreeSet<&ShardId> =
        removed.filter(|shard| table.row(shard).is_some_and(|row| !row.is_ended())).collect();
    let readiness = stream.readiness(table, local, resets.progress_overrides(ctx)).unwrap_or_default();
    let mut ready =
        stream.shards.takeable().filter(|shard| matches!(readiness.get(&shard.id), Some(ShardReadiness::Ready(_))));
    ready.any(|shard| !shard.parents.iter().any(|parent| lost.contains(parent)))
}

/// What to do about a shard that was removed from the stream. None until a later pass shows whether its owner lives.
pub(super) fn removal_actions(
    ctx: PassContext<'_>,
    removed: &RemovedShard,
    defers_loss: bool,
) -> Option<Vec<PlannerAction>> {
    let (PassContext { stream, table, .. }, shard) = (ctx, &removed.shard);
    let (row, view) = (table.row(shard), ctx.local.view(shard));
    let has_other_owner = row.is_some_and(|row| table.has_other_owner(row));
    if has_other_owner && !table.is_expired(shard) && !table.is_held_by_live_peer(shard) {
        return None;
    }
    if view.is_at_end() {
        return Some(Vec::new());
    }
    let was_opened = removed.was_inferred || has_other_owner || view.was_opened();
    let is_unread = row.is_some_and(|row| row.is_of_stream(stream.created) && !row.is_ended());
    // An owner that lives reports the loss itself.
    let loss = (was_opened && is_unread && !table.is_held_by_live_peer(shard)).then(|| {
        let error = KinesisError::ShardGone { stream: Arc::clone(&ctx.identity.stream), shard: shard.clone() };
        tracing::error!(error = %ErrorChain(&error), "a shard is gone");
        match removed.report_at {
            Some(at) if defers_loss => PlannerAction::ReportDeferred(at, error),
            _ => PlannerAction::Report(Some(shard.clone()), error),
        }
    });
    Some(loss.into_iter().chain([PlannerAction::Leave(shard.clone())]).collect())
}

/// Ends the unread rows of the shards that were gone before this instance began, so that no later start reports them.
/// This goes before their errors, at which the program may exit.
pub(super) fn store_ends_action(PassContext { stream, table, .. }: PassContext<'_>) -> PlannerAction {
    let rows = stream.removed.iter().filter(|gone| gone.was_inferred).filter_map(|gone| table.row(&gone.shard));
    let free = rows.filter(|row| !table.has_other_owner(row) || table.is_expired(&row.key.shard));
    let unread = free.filter(|row| row.is_of_stream(stream.created) && !row.is_ended());
    // A row without a creation time may be of an older stream. If this stream has yet to reach its id, an end in that
    // row would skip a future shard.
    let is_past =
        |row: &&Lease| row.stream_created.is_some() || stream.shards.takeable().any(|listed| listed.id > row.key.shard);
    PlannerAction::StoreShardEnds(unread.filter(is_past).cloned().collect())
}

/// The rows of ended shards that were removed from the stream, once every child has a checkpoint, and the rows of an
/// older stream whose shards this stream does not have. Its other rows follow once all root shards have begun: a child
/// may wait long for its take, and each start until then would report the recreation.
///
/// While a row is unreadable there are none: its shard may be the child that still depends on another row.
pub(super) fn stale_rows(PassContext { stream, table, .. }: PassContext<'_>) -> Vec<Lease> {
    if !table.unreadable.is_empty() {
        return Vec::new();
    }
    let listed = stream.shards.shards().map(|shard| (&shard.id, &shard.parents));
    let known = table.rows().map(|row| (&row.key.shard, &row.parents));
    let unread = listed.chain(known).filter(|(child, _)| table.row(child).is_none_or(|row| row.checkpoint.is_none()));
    let needed: BTreeSet<&ShardId> = unread.flat_map(|(_, parents)| parents).collect();
    // A parent that nobody knows may descend from any row. Without that row, its children would open at `latest`.
    let is_lineage_known = needed.iter().all(|parent| stream.shards.contains(parent) || table.row(parent).is_some());
    let mut roots =
        stream.shards.shards().filter(|root| !root.parents.iter().any(|parent| stream.shards.contains(parent)));
    let all_roots_started = roots.all(|root| stream.checkpoint(table, &root.id).is_some());
    let is_stale = |row: &&Lease| {
        let shard = &row.key.shard;
        if row.is_of_stream(stream.created) {
            row.is_ended() && stream.shards.is_removed(shard) && !needed.contains(shard) && is_lineage_known
        } else {
            stream.is_initialized()
                && (all_roots_started || !stream.shards.contains(shard))
                && table.holder(shard).is_takeable()
        }
    };
    table.rows().filter(is_stale).cloned().collect()
}

/// The shards that left the stream and have no row any more. Every round walks all known shards, and a stream that is
/// often resharded would leave ever more of them.
pub(super) fn shards_to_forget(PassContext { stream, table, local, .. }: PassContext<'_>) -> Vec<ShardId> {
    let has_row = |shard| table.row(shard).is_some() || table.unreadable_row(shard).is_some();
    let gone = local.shards.iter().filter(|(shard, view)| stream.shards.is_removed(shard) && !view.is_held());
    gone.filter(|(shard, _)| !has_row(shard)).map(|(shard, _)| shard.clone()).collect()
}

//! Handles shards and rows that no longer belong to the stream (H6, H7).
//!
//! **Deleting rows.** The row of an ended shard is deleted only once the shard is gone and each of its children has a
//! checkpoint. A shard is gone if it is missing from two complete listings at least 10 s apart, or if Kinesis reports
//! it as not found.
//!
//! **Looking up shards.** A shard can be missing from a listing because it has expired, or because the listing is
//! incomplete. If the consumer may still need the shard's records, a lookup distinguishes the two cases before any
//! shard is opened.

use std::{collections::BTreeSet, sync::Arc};

use super::{io::PlannerAction, pass_context::PassContext, resets::PendingResets};
use crate::{
    engine::coordination::{lineage::ShardReadiness, shard_list::RemovedShard},
    error::{KinesisError, chain::ErrorChain},
    lease::Lease,
    types::id::ShardId,
};

/// Returns the shards that are missing from the last listing and whose records the consumer may still need. The planner
/// looks them up in Kinesis before it opens any shard, to tell an expired shard from an incomplete listing.
pub(super) fn shards_to_look_up(ctx: PassContext<'_>, resets: &PendingResets) -> Vec<ShardId> {
    let PassContext { stream, table, local, settings, .. } = ctx;
    if stream.shards.missing().next().is_none() {
        return Vec::new();
    }
    let readiness = stream.readiness(table, local, resets.progress_overrides(ctx)).unwrap_or_default();
    let is_needed = |shard: &&ShardId| match readiness.get(*shard) {
        Some(ShardReadiness::Ready(_) | ShardReadiness::WaitsForParents(_)) => true,
        // A sink may be missing the end of a shard that has no row (Z1), and a reset reads finished shards again.
        Some(ShardReadiness::Skipped) => settings.resumes_from_sink() || resets.has_unplanned(),
        Some(ShardReadiness::Done) => resets.has_unplanned(),
        Some(ShardReadiness::Unreadable) | None => false,
    };
    stream.shards.missing().filter(is_needed).cloned().collect()
}

/// Returns the actions for a shard that was removed from the stream: stop reading it, and report `ShardGone` if its row
/// is unfinished.
///
/// The loss is reported only if this instance opened the shard, never saw it listed, or finds another owner's expired
/// lease in its row.
///
/// Returns `None` if another instance holds the lease and it is not yet known whether that instance is alive. A later
/// pass then decides.
pub(super) fn removal_actions(ctx: PassContext<'_>, removed: &RemovedShard) -> Option<Vec<PlannerAction>> {
    let (PassContext { stream, table, .. }, shard) = (ctx, &removed.shard);
    let (row, view) = (table.row(shard), ctx.local.view(shard));
    let has_other_owner = row.is_some_and(|row| table.has_other_owner(row));
    if has_other_owner && !table.is_expired(shard) && !table.is_held_by_live_peer(shard) {
        return None;
    }
    if view.is_at_end() {
        return Some(Vec::new());
    }
    let was_opened = removed.was_inferred || has_other_owner || view.was_opened;
    let is_unread = row.is_some_and(|row| row.is_of_stream(stream.created) && !row.is_ended());
    // A live owner reports the loss itself.
    let loss = (was_opened && is_unread && !table.is_held_by_live_peer(shard)).then(|| {
        let error = KinesisError::ShardGone { stream: Arc::clone(&ctx.identity.stream), shard: shard.clone() };
        tracing::error!(error = %ErrorChain(&error), "a shard is gone");
        PlannerAction::Report(Some(shard.clone()), error)
    });
    Some(loss.into_iter().chain([PlannerAction::Leave(shard.clone())]).collect())
}

/// Returns the action that stores `SHARD_END` for unfinished shards that were gone before this instance started, so
/// that later starts do not report them again.
///
/// The action must precede the shards' `ShardGone` errors, on which the program may exit.
pub(super) fn store_ends_action(PassContext { stream, table, .. }: PassContext<'_>) -> PlannerAction {
    let rows = stream.removed.iter().filter(|gone| gone.was_inferred).filter_map(|gone| table.row(&gone.shard));
    let free = rows.filter(|row| !table.has_other_owner(row) || table.is_expired(&row.key.shard));
    let unread = free.filter(|row| row.is_of_stream(stream.created) && !row.is_ended());
    // A row without a creation time may belong to an older stream. If this stream has not reached the row's shard id
    // yet, storing `SHARD_END` there would skip a future shard.
    let cannot_be_future_shard =
        |row: &&Lease| row.stream_created.is_some() || stream.shards.takeable().any(|listed| listed.id > row.key.shard);
    PlannerAction::StoreShardEnds(unread.filter(cannot_be_future_shard).cloned().collect())
}

/// Returns the lease rows that can be deleted:
///
/// - The row of an ended shard that was removed from the stream, once every child has a checkpoint.
/// - A row of an older stream, if its lease can be taken and this stream has no shard with its id.
/// - Any other row of an older stream whose lease can be taken, once all root shards have a checkpoint. A child may not
///   be taken for a long time, and until then every start would report that the stream was recreated.
///
/// Returns no rows while any row is unreadable, because its shard may be a child that still depends on another row.
pub(super) fn stale_rows(PassContext { stream, table, .. }: PassContext<'_>) -> Vec<Lease> {
    if !table.unreadable.is_empty() {
        return Vec::new();
    }
    let listed = stream.shards.shards().map(|shard| (&shard.id, &shard.parents));
    let row_parents = table.rows().map(|row| (&row.key.shard, &row.parents));
    let unread =
        listed.chain(row_parents).filter(|(child, _)| table.row(child).is_none_or(|row| row.checkpoint.is_none()));
    let needed: BTreeSet<&ShardId> = unread.flat_map(|(_, parents)| parents).collect();
    // An unknown parent may descend from the shard of any row. If that row were deleted, the parent's children would
    // open at `latest`.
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

/// Returns the shards whose local state can be dropped: they were removed from the stream, are not held, and have no
/// row.
///
/// Every round of the renewer visits all known shards, and their number would grow without bound on a stream that is
/// often resharded.
pub(super) fn shards_to_forget(PassContext { stream, table, local, .. }: PassContext<'_>) -> Vec<ShardId> {
    let has_row = |shard| table.row(shard).is_some() || table.unreadable_row(shard).is_some();
    let gone = local.shards.iter().filter(|(shard, view)| stream.shards.is_removed(shard) && !view.is_held());
    gone.filter(|(shard, _)| !has_row(shard)).map(|(shard, _)| shard.clone()).collect()
}

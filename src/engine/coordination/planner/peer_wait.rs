//! Decides how long a bounded read waits for the shards of other instances (B6).
//!
//! **An owner shows that it has finished a shard by the stop time in the lease row,** which it stores once the
//! checkpoint covers every record before that time. A read up to the tip accepts only a time from its own start on, so
//! the stop of an earlier run does not count. Instances cannot wait for each other forever: the stop times of all
//! others satisfy the instance that started first, and the others take its shards once it has released them.
//!
//! **Progress in any shard counts,** because an idle owner may itself be waiting for another instance.

use std::{collections::BTreeMap, sync::Arc};

use tokio::time::Instant;

use super::{io::PlannerAction, pass_context::PassContext, stream::ReadinessMap};
use crate::{
    engine::{coordination::lineage::ShardReadiness, state::job::RangeProgress},
    lease::{Lease, marks},
    position::{Checkpoint, stop::StopPoint},
    types::{close_report::PeerShard, id::ShardId},
    util::truncate::truncate,
};

/// The checkpoint and the epoch of each row.
type RowStates = BTreeMap<ShardId, (Option<Checkpoint>, u64)>;

/// Watches the lease rows of a bounded read.
#[derive(Debug)]
pub(super) struct PeerWait {
    stop: StopPoint,
    /// The time before which an owner must have read all records of its shard, in Unix milliseconds.
    required_time: i64,
    /// The last state of the rows, and the time since which it has not changed.
    last_change: Option<(RowStates, Instant)>,
    /// When the rows last showed the end of a shard that is listed as open. Cleared by a later listing.
    unlisted_end_at: Option<Instant>,
}

impl PeerWait {
    /// Creates the watch for a read that started at `started_at` on the service's clock, in Unix milliseconds.
    pub(super) fn new(stop: StopPoint, started_at: i64) -> Self {
        let required_time = if let StopPoint::Time(end) = stop { end } else { started_at };
        Self { stop, required_time, last_change: None, unlisted_end_at: None }
    }

    pub(super) fn on_listing(&mut self, started_at: Instant) {
        self.unlisted_end_at.take_if(|at| *at <= started_at);
    }

    /// Returns whether another instance has ended a shard whose children may be missing from the last listing.
    fn needs_listing(&self) -> bool {
        self.unlisted_end_at.is_some()
    }

    /// Returns the actions that report the progress, and whether this instance has read everything. They are ordered so
    /// that the stream never combines an outdated `true` with new progress.
    pub(super) fn report(
        &mut self,
        ctx: PassContext<'_>,
        readiness: &ReadinessMap,
        is_waiting: bool,
    ) -> [PlannerAction; 2] {
        let progress = PlannerAction::SetRangeProgress(self.update(ctx, readiness));
        if !is_waiting && !self.needs_listing() && ctx.is_all_read(readiness) {
            [progress, PlannerAction::SetAllRead(true)]
        } else {
            [PlannerAction::SetAllRead(false), progress]
        }
    }

    /// Compares the rows of a pass with those of the previous pass, and returns how far the shards have come.
    fn update(&mut self, ctx: PassContext<'_>, readiness: &ReadinessMap) -> RangeProgress {
        let PassContext { stream, table, local, settings, .. } = ctx;
        let now = table.read_at;
        let rows = table.rows().map(|row| (row.key.shard.clone(), (row.checkpoint.clone(), row.epoch))).collect();
        let is_due = local.service_time.is_none_or(|time| time >= self.required_time);
        let since = match &self.last_change {
            Some((before, since)) if *before == rows && is_due => table.unobserved.adjust_start(*since, now),
            Some((before, _)) => {
                let is_unlisted_end = |row: &Lease| {
                    let shard = &row.key.shard;
                    row.is_ended()
                        && before.get(shard).is_none_or(|(checkpoint, _)| *checkpoint != row.checkpoint)
                        && !local.view(shard).ended_here
                        && stream.shards.get(shard).is_some_and(|listed| !listed.closed)
                };
                if table.rows().any(is_unlisted_end) {
                    self.unlisted_end_at = Some(now);
                }
                now
            }
            None => now,
        };
        self.last_change = Some((rows, since));
        let held_by_other = |shard: &ShardId| {
            // Holding the lease is not enough: the rows can show its loss before a renewal does.
            let row = table.row(shard).filter(|row| table.has_other_owner(row) && !local.view(shard).is_at_tip())?;
            let owner = row.owner.as_deref().filter(|_| !self.has_reached_stop(row))?;
            Some(PeerShard { shard: shard.clone(), owner: Arc::from(truncate(owner)) })
        };
        let ready = readiness.iter().filter(|(_, readiness)| matches!(readiness, ShardReadiness::Ready(_)));
        RangeProgress {
            at_stop: local.shards.iter().filter(|(_, view)| view.is_at_tip()).map(|(shard, _)| shard.clone()).collect(),
            held_by_others: ready.filter_map(|(shard, _)| held_by_other(shard)).collect(),
            is_stuck: now >= since + settings.patience,
        }
    }

    fn has_reached_stop(&self, row: &Lease) -> bool {
        let (marks, shard) = (marks(row), &row.key.shard);
        match (&self.stop, &row.checkpoint) {
            // The mark shows that the checkpoint covers the whole record, which may be an aggregate.
            (StopPoint::After(named, last), Some(Checkpoint::After(read))) if named == shard => {
                read.sequence_number() == last && marks.stopped_at.is_some()
            }
            // A row cannot show that the named record is the next one, so this instance reads the shard itself later.
            (StopPoint::After(named, _) | StopPoint::Before(named, _), _) if named == shard => false,
            _ => marks.stopped_at.max(marks.quiet_until).is_some_and(|time| time >= self.required_time),
        }
    }
}

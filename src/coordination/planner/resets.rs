//! The rows that a seek or a forced start has still to write (R6, A6).
//!
//! **Parents first.** A row is written once those of its parents are. So a child that any instance finds moved is below
//! a parent that is open again, and waits for it.
//!
//! **A row that a live peer holds is not written,** nor are the unread rows below it: these are the peer's backlog. A
//! forced start waits for two times to live whether an owner turns out to be dead (E5), and a seek until it has seen
//! the owner write.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
};

use tokio::time::{Duration, Instant};

use super::{
    io::OpenOutcome,
    pass_context::PassContext,
    table::{LeaseHolder, LeaseTable},
};
use crate::{
    coordination::lineage::{LeaseProgress, ShardReadiness},
    error::{
        KinesisError,
        service::{ServiceFailure, StoreError},
    },
    kinesis::ListedShard,
    lease::Lease,
    position::{
        Checkpoint,
        start::{Ancestry, OpeningPosition, ResolvedStart},
        stream_shard::{StreamShard, parents_first},
    },
    types::id::ShardId,
};

/// How long a seek waits for the first listing, and how long for its iterators and writes. `subscribe` waits as long
/// for the rows of a forced start.
pub(super) const RESET_TIMEOUT: Duration = Duration::from_secs(30);

/// Who asks for a reset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ResetCause {
    /// `start_at`. It waits for owners until this time, and repeats failed writes without a limit.
    ForcedStart(Instant),
    /// A seek, which fails at this time.
    Seek(Instant),
}

/// One row to write.
#[derive(Debug)]
struct RowReset {
    cause: ResetCause,
    position: OpeningPosition,
    /// The row when the reset was planned.
    original_row: Option<Lease>,
    has_peer_held_ancestor: bool,
    /// The change waits for another instance or a person, or is below a row that does.
    is_blocked: bool,
    /// Why the last write of the row failed.
    error: Option<StoreError>,
}

/// What becomes of a change whose parents are done.
enum RowResetStep {
    Write,
    Wait,
    /// The shard belongs to another instance.
    Skip,
    Fail(StoreError),
}

/// The seek under way.
#[derive(Debug)]
struct SeekProgress {
    target_shard: Option<ShardId>,
    failed: BTreeSet<ShardId>,
    iterator_failures: BTreeMap<ShardId, ServiceFailure>,
    store_error: Option<StoreError>,
    /// An error about the seek as a whole.
    error: Option<KinesisError>,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct PendingResets {
    /// Resets that wait until shards and rows are known.
    unplanned: Vec<(ResolvedStart, ResetCause)>,
    rows: BTreeMap<ShardId, RowReset>,
    /// The changes that were sent since the rows were read, and the progress of those that are done.
    sent: BTreeMap<ShardId, Option<LeaseProgress>>,
    seek: Option<SeekProgress>,
}

impl PendingResets {
    /// With the position of `start_at`, which waits for the owners of its shards until this time.
    pub(super) fn new(forced: Option<ResolvedStart>, until: Instant) -> Self {
        Self {
            unplanned: forced.map(|target| (target, ResetCause::ForcedStart(until))).into_iter().collect(),
            ..Self::default()
        }
    }

    /// Begins a seek. None may be under way.
    pub(super) fn start_seek(&mut self, target: ResolvedStart, now: Instant) {
        let (target_shard, failed, iterator_failures) =
            (target.named_shard().cloned(), BTreeSet::new(), BTreeMap::new());
        self.seek = Some(SeekProgress { target_shard, failed, iterator_failures, store_error: None, error: None });
        self.unplanned.push((target, ResetCause::Seek(now + RESET_TIMEOUT)));
    }

    /// Whether nothing is left of any seek or forced start.
    pub(super) fn is_idle(&self) -> bool {
        self.unplanned.is_empty() && self.rows.is_empty() && self.sent.is_empty() && self.seek.is_none()
    }

    /// Whether a seek or a forced start has yet to choose its shards.
    pub(super) fn has_unplanned(&self) -> bool {
        !self.unplanned.is_empty()
    }

    pub(super) fn is_seeking(&self) -> bool {
        self.seek.is_some()
    }

    /// Whether the seek under way has rows left to write.
    pub(super) fn is_writing_seek(&self) -> bool {
        let planned = self.rows.values().map(|reset| &reset.cause);
        self.unplanned.iter().map(|(_, cause)| cause).chain(planned).any(|cause| matches!(cause, ResetCause::Seek(_)))
    }

    /// Whether rows are left to write that wait for nobody else.
    pub(super) fn is_writing(&self) -> bool {
        !self.unplanned.is_empty() || self.rows.values().any(|reset| !reset.is_blocked)
    }

    /// `subscribe` returns. A forced start that is not planned yet will see a later listing.
    pub(super) fn mark_listed_late(&mut self) {
        self.unplanned.iter_mut().for_each(|(target, _)| *target = target.clone().for_late_listing());
    }

    /// The stream was recreated: a forced start does not apply to the new one, and a seek fails.
    pub(super) fn on_stream_recreated(&mut self, stream: &Arc<str>) {
        let error = Some(KinesisError::StreamRecreated { stream: Arc::clone(stream) });
        *self = Self { seek: self.seek.take().map(|seek| SeekProgress { error, ..seek }), ..Self::default() };
    }

    /// The rows could not be read. A seek that has moved nothing yet fails with this error.
    pub(super) fn on_table_read_failure(&mut self, error: KinesisError) {
        let unplanned = self.unplanned.pop_if(|(_, cause)| matches!(cause, ResetCause::Seek(_)));
        if let Some(seek) = self.seek.as_mut().filter(|_| unplanned.is_some()) {
            seek.error = Some(error);
        }
    }

    /// Enters the rows of a new pass.
    pub(super) fn start_pass(&mut self, ctx: PassContext<'_>) {
        self.sent.clear();
        self.rows.retain(|shard, _| ctx.stream.shards.contains(shard));
        for (target, cause) in mem::take(&mut self.unplanned) {
            self.plan(&target, cause, ctx);
        }
        // A silent owner writes or expires within its time to live, which may be longer than a seek has.
        let is_silent = |shard| ctx.table.holder(shard) == LeaseHolder::Peer && !ctx.table.is_held_by_live_peer(shard);
        if self.rows.keys().any(is_silent) {
            for reset in self.rows.values_mut() {
                if let ResetCause::Seek(until) = &mut reset.cause {
                    *until = ctx.table.read_at + RESET_TIMEOUT;
                }
            }
        }
    }

    fn plan(&mut self, target: &ResolvedStart, cause: ResetCause, ctx: PassContext<'_>) {
        let PassContext { stream, table, .. } = ctx;
        let cause =
            if let ResetCause::Seek(_) = cause { ResetCause::Seek(table.read_at + RESET_TIMEOUT) } else { cause };
        let is_ended = |shard| stream.checkpoint(table, shard).is_some_and(Checkpoint::is_end);
        // The listing may have missed a shard that its row shows. At a start, an ended one has most likely expired.
        let missed =
            stream.shards.inferred().filter(|shard| matches!(cause, ResetCause::Seek(_)) || !is_ended(&shard.id));
        let missed = missed.map(|shard| StreamShard::new(&shard.id, &shard.parents, is_ended(&shard.id)));
        let shards: Vec<_> = stream.shards.takeable().map(ListedShard::as_stream_shard).chain(missed).collect();
        let moved: Vec<_> =
            target.reset_positions(&shards).into_iter().map(|(shard, position)| (shard.id.clone(), position)).collect();
        let initial = self.initial_positions(moved.iter().map(|(shard, _)| shard.clone()).collect(), ctx);
        for (shard, position) in initial.into_iter().chain(moved).collect::<BTreeMap<_, _>>() {
            if position.checkpoint.is_end() && stream.checkpoint(table, &shard).is_some_and(Checkpoint::is_end) {
                self.rows.remove(&shard);
            } else {
                let original_row = table.row(&shard).cloned();
                self.rows.insert(
                    shard,
                    RowReset {
                        cause,
                        position,
                        original_row,
                        has_peer_held_ancestor: false,
                        is_blocked: false,
                        error: None,
                    },
                );
            }
        }
    }

    /// The first places of these shards and of the ancestors that they wait for, where there is no checkpoint. Once a
    /// shard has one, its ancestors without a row would count as read (H6).
    fn initial_positions(
        &self,
        mut to_visit: Vec<ShardId>,
        ctx: PassContext<'_>,
    ) -> BTreeMap<ShardId, OpeningPosition> {
        let PassContext { stream, table, local, .. } = ctx;
        let mut readiness = stream.readiness(table, local, self.progress_overrides(ctx)).unwrap_or_default();
        let mut positions = BTreeMap::new();
        while let Some(shard) = to_visit.pop() {
            let ancestry = match readiness.remove(&shard) {
                Some(ShardReadiness::Ready(ancestry)) => ancestry,
                Some(ShardReadiness::WaitsForParents(parents)) => {
                    to_visit.extend(parents);
                    Ancestry::KnownLineage
                }
                _ => continue,
            };
            if stream.checkpoint(table, &shard).is_none() && !self.contains(&shard) {
                positions.insert(shard.clone(), stream.start.first_position(&shard, ancestry));
            }
        }
        positions
    }

    /// Whether a reset has a claim on the row, or has written it in this pass.
    pub(super) fn contains(&self, shard: &ShardId) -> bool {
        self.rows.contains_key(shard) || self.sent.contains_key(shard)
    }

    /// What is newer than the rows. Children wait for a shard whose row is still to be written, and a place that is not
    /// written yet says nothing about the ancestors (H6).
    pub(super) fn progress_overrides<'a>(
        &'a self,
        ctx: PassContext<'a>,
    ) -> impl Iterator<Item = (&'a ShardId, LeaseProgress)> {
        let written = self.sent.iter().filter_map(|(shard, progress)| Some((shard, (*progress)?)));
        let unended = move |shard| match LeaseProgress::from(ctx.stream.checkpoint(ctx.table, shard)) {
            LeaseProgress::Ended => (shard, LeaseProgress::Started),
            progress => (shard, progress),
        };
        written.chain(self.rows.keys().map(unended))
    }

    /// The rows to write now, each with its place and the time at which the write has failed.
    pub(super) fn due_writes(
        &mut self,
        ctx: PassContext<'_>,
        now: Instant,
    ) -> Vec<(ShardId, OpeningPosition, Instant)> {
        let parents = |shard: &ShardId| ctx.stream.shards.get(shard).map_or(&[][..], |shard| &shard.parents);
        let mut due = Vec::new();
        let pending: Vec<_> = self.rows.keys().cloned().collect();
        let shards: Vec<_> = pending.iter().map(|shard| StreamShard::new(shard, parents(shard), false)).collect();
        let [mut writing, mut blocked, mut skipped] = [const { BTreeSet::new() }; 3];
        for StreamShard { id, parents, .. } in parents_first(&shards) {
            let has_failed = |parent| self.seek.as_ref().is_some_and(|seek| seek.failed.contains(parent));
            let has_failed_parent = parents.iter().any(has_failed);
            let Some(reset) = self.rows.get_mut(id) else { continue };
            reset.has_peer_held_ancestor |= parents.iter().any(|parent| skipped.contains(parent));
            let step = match reset.cause {
                ResetCause::Seek(_) if has_failed_parent => {
                    self.mark_failed(id);
                    continue;
                }
                _ if parents.iter().any(|parent| blocked.contains(parent)) => RowResetStep::Wait,
                _ if self.sent.contains_key(id) || parents.iter().any(|parent| writing.contains(parent)) => {
                    writing.insert(id);
                    continue;
                }
                _ => reset.next_step(id, ctx),
            };
            reset.is_blocked = matches!(step, RowResetStep::Wait);
            match step {
                RowResetStep::Write => {
                    due.push((id.clone(), reset.position.clone(), reset.write_deadline(ctx, now)));
                    writing.insert(id);
                }
                RowResetStep::Wait => drop(blocked.insert(id)),
                RowResetStep::Skip => {
                    skipped.insert(id);
                    self.skip_peer_shard(id, ctx);
                }
                RowResetStep::Fail(error) => self.on_store_failure(id, error),
            }
        }
        due
    }

    fn skip_peer_shard(&mut self, shard: &ShardId, ctx: PassContext<'_>) {
        self.rows.remove(shard);
        if let Some(seek) = self.seek.as_mut().filter(|seek| seek.target_shard.as_ref() == Some(shard)) {
            let stream = Arc::clone(&ctx.identity.stream);
            seek.error = Some(KinesisError::NotHeld { stream, shard: shard.clone() });
        }
    }

    fn mark_failed(&mut self, shard: &ShardId) -> Option<&mut SeekProgress> {
        self.rows.remove(shard);
        let seek = self.seek.as_mut()?;
        seek.failed.insert(shard.clone());
        Some(seek)
    }

    fn on_store_failure(&mut self, shard: &ShardId, error: StoreError) {
        if let Some(seek) = self.mark_failed(shard) {
            seek.store_error.get_or_insert(error);
        }
    }

    /// Enters what became of a step, also of one that was no part of a reset.
    pub(super) fn on_open_outcome(&mut self, shard: &ShardId, outcome: OpenOutcome) {
        let Some(reset) = self.rows.get_mut(shard) else { return };
        let done = matches!(outcome, OpenOutcome::Done).then(|| LeaseProgress::from(Some(&reset.position.checkpoint)));
        self.sent.insert(shard.clone(), done);
        match outcome {
            OpenOutcome::Done => drop(self.rows.remove(shard)),
            OpenOutcome::Unconfirmed(error) | OpenOutcome::CheckpointNotStored(error) => reset.error = Some(error),
            OpenOutcome::IteratorFailed(failure) if matches!(reset.cause, ResetCause::Seek(_)) => {
                self.mark_failed(shard).map(|seek| seek.iterator_failures.insert(shard.clone(), failure));
            }
            OpenOutcome::IteratorFailed(_) | OpenOutcome::Refused { .. } | OpenOutcome::Interrupted => {}
        }
    }

    /// The result of the seek, once all its rows are written or its time is over.
    pub(super) fn take_seek_result(&mut self, stream: &Arc<str>, now: Instant) -> Option<Result<(), KinesisError>> {
        let is_overdue = |cause: &ResetCause| matches!(cause, ResetCause::Seek(until) if now >= *until);
        let timeout_error = || StoreError::new(format!("the rows were not written within {RESET_TIMEOUT:?}"));
        if self.unplanned.pop_if(|(_, cause)| is_overdue(cause)).is_some() {
            self.seek.as_mut()?.store_error = Some(StoreError::new("the shards could not be listed"));
        }
        let overdue = self.rows.iter_mut().filter(|(_, reset)| is_overdue(&reset.cause));
        let mut overdue: Vec<_> = overdue.map(|(shard, reset)| (shard.clone(), reset.error.take())).collect();
        overdue.sort_by_key(|(_, error)| error.is_none());
        for (shard, error) in overdue {
            self.on_store_failure(&shard, error.unwrap_or_else(timeout_error));
        }
        let is_done = !self.is_writing_seek();
        Some(self.seek.take_if(|_| is_done)?.into_result(stream))
    }
}

impl RowReset {
    fn next_step(&self, shard: &ShardId, PassContext { stream, table, local, .. }: PassContext<'_>) -> RowResetStep {
        let (ResetCause::ForcedStart(deadline) | ResetCause::Seek(deadline)) = self.cause;
        let is_start = matches!(self.cause, ResetCause::ForcedStart(_));
        let wait = if table.read_at < deadline || !is_start { RowResetStep::Wait } else { RowResetStep::Skip };
        let (row, checkpoint) = (table.row(shard), stream.checkpoint(table, shard));
        let is_unread = matches!(checkpoint, None | Some(Checkpoint::Since(_)));
        let had_other_owner =
            self.original_row.as_ref().is_some_and(|row| table.has_other_owner(row) && !row.is_ended());
        let is_same_term = row.map(|row| row.epoch) == self.original_row.as_ref().map(|row| row.epoch);
        let may_be_dead = had_other_owner && is_same_term && (is_start || !table.is_held_by_live_peer(shard));
        match (table.holder(shard), table.unreadable_row(shard)) {
            (_, Some(_)) if is_start => wait,
            (_, Some(row)) => RowResetStep::Fail(row.error.clone()),
            // An owner that has stored the end is about to release the lease.
            (LeaseHolder::Peer, _) if may_be_dead || checkpoint.is_some_and(Checkpoint::is_end) => wait,
            (LeaseHolder::Peer | LeaseHolder::Reserved, _) => RowResetStep::Skip,
            _ if local.view(shard).is_held() => RowResetStep::Write,
            _ if self.has_peer_held_ancestor && is_unread => RowResetStep::Skip,
            // A live instance has released it or read it since.
            _ if row.is_some_and(|row| had_other_owner && row.owner.is_none() || self.was_read_since(row, table)) => {
                RowResetStep::Skip
            }
            _ if stream.shards.is_takeable(shard) => RowResetStep::Write,
            _ => RowResetStep::Wait,
        }
    }

    /// Whether another instance has settled records of the shard since the reset was planned, or has replayed it.
    fn was_read_since(&self, row: &Lease, table: &LeaseTable) -> bool {
        let (epoch, checkpoint) =
            self.original_row.as_ref().map_or((0, None), |row| (row.epoch, row.checkpoint.as_ref()));
        let is_settled = matches!(row.checkpoint, Some(Checkpoint::After(_) | Checkpoint::ShardEnd));
        let is_replayed = row.is_ended() && !table.ownership.owns(row);
        row.epoch > epoch && (is_settled && row.checkpoint.as_ref() != checkpoint || is_replayed)
    }

    /// When a write that begins now has failed.
    fn write_deadline(&self, ctx: PassContext<'_>, now: Instant) -> Instant {
        match self.cause {
            ResetCause::ForcedStart(_) => now + ctx.settings.renew_interval,
            ResetCause::Seek(until) => until,
        }
    }
}

impl SeekProgress {
    fn into_result(self, stream: &Arc<str>) -> Result<(), KinesisError> {
        let (stream, shards) = (Arc::clone(stream), self.failed.into_iter().collect());
        match (self.error, self.store_error, self.iterator_failures.into_values().next()) {
            (Some(error), ..) => Err(error),
            (None, Some(source), _) => Err(KinesisError::Reset { stream, shards, source }),
            (None, None, Some(source)) => Err(KinesisError::Seek { stream, shards, source }),
            (None, None, None) => Ok(()),
        }
    }
}

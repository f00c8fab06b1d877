//! Tracks the lease rows that a *reset*, which is a seek or a forced start, still has to write (R6, A6).
//!
//! **Parents are written first.** A row is written only after its parents' rows. So any instance that sees a
//! repositioned child also sees that its parent is open again, and makes the child wait for the parent.
//!
//! **A row that a live peer holds is not written,** nor are the rows of its unread descendants, which are the peer's
//! backlog. A forced start waits up to two TTLs in case an owner turns out to be dead (E5). A seek waits until it has
//! observed a write by the owner.
//!
//! **A job fails instead of leaving such a row.** Its checkpoint may lie anywhere in the job's range, or past it (B6).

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
    client::kinesis::ListedShard,
    engine::coordination::lineage::{LeaseProgress, ShardReadiness},
    error::{
        KinesisError,
        service::{ServiceFailure, StoreError},
    },
    lease::Lease,
    position::{
        Checkpoint,
        start::{Ancestry, OpeningPosition, ResolvedStart},
        stream_shard::{StreamShard, parents_first},
    },
    types::id::ShardId,
};

/// How long a seek waits for the first listing, and then again for its iterators and writes. `subscribe` waits equally
/// long for the rows of a forced start.
pub(super) const RESET_TIMEOUT: Duration = Duration::from_secs(30);

/// The operation that requested a reset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ResetCause {
    /// `start_at`. The reset waits until this time for other owners' leases to expire, and retries failed writes
    /// without limit.
    ForcedStart(Instant),
    /// A seek, which fails at this deadline.
    Seek(Instant),
}

/// The pending write of a new position into one lease row.
#[derive(Debug)]
struct RowReset {
    cause: ResetCause,
    position: OpeningPosition,
    /// The row as it was when the reset was planned.
    original_row: Option<Lease>,
    has_peer_held_ancestor: bool,
    /// Whether this write, or an ancestor's write, is waiting for another instance or for an operator.
    is_blocked: bool,
    /// The error from the last failed write to the row.
    error: Option<StoreError>,
}

/// The next step for a row whose parents' rows have been written.
enum RowResetStep {
    Write,
    /// Decide again in a later pass, for example because the owner may be dead.
    Wait,
    /// Leave the row unchanged, because the shard belongs to another instance.
    Skip,
    Fail(StoreError),
}

/// The state of the seek in progress.
#[derive(Debug, Default)]
struct SeekProgress {
    target_shard: Option<ShardId>,
    failed: BTreeSet<ShardId>,
    iterator_failures: BTreeMap<ShardId, ServiceFailure>,
    store_error: Option<StoreError>,
    /// An error that applies to the whole seek instead of to individual shards.
    error: Option<KinesisError>,
}

/// The seek and the forced start that are in progress, with the lease rows that they still have to write.
#[derive(Debug, Default)]
pub(super) struct PendingResets {
    /// Resets that cannot be planned until the shards and rows are known.
    unplanned: Vec<(ResolvedStart, ResetCause)>,
    rows: BTreeMap<ShardId, RowReset>,
    /// The writes sent since the rows were last read. The value is the shard's new progress if the write succeeded.
    sent: BTreeMap<ShardId, Option<LeaseProgress>>,
    seek: Option<SeekProgress>,
    /// A shard that a job's forced start cannot reposition, because another instance reads it.
    contested: Option<ShardId>,
}

impl PendingResets {
    /// Creates the tracker of pending resets (seeks and forced starts), with a pending forced start if `forced` holds
    /// the position of `start_at`. The forced start waits until `until` for other owners' leases to expire.
    pub(super) fn new(forced: Option<ResolvedStart>, until: Instant) -> Self {
        Self {
            unplanned: forced.map(|target| (target, ResetCause::ForcedStart(until))).into_iter().collect(),
            ..Self::default()
        }
    }

    /// Registers a seek to `target`, whose row writes the next planner pass plans. No other seek may be in progress.
    pub(super) fn start_seek(&mut self, target: ResolvedStart, now: Instant) {
        self.seek = Some(SeekProgress { target_shard: target.named_shard().cloned(), ..SeekProgress::default() });
        self.unplanned.push((target, ResetCause::Seek(now + RESET_TIMEOUT)));
    }

    /// Returns whether no seek or forced start is in progress.
    pub(super) fn is_idle(&self) -> bool {
        !self.has_unwritten() && self.sent.is_empty() && self.seek.is_none()
    }

    /// Returns whether a seek or a forced start has not selected its shards yet.
    pub(super) fn has_unplanned(&self) -> bool {
        !self.unplanned.is_empty()
    }

    pub(super) fn is_seeking(&self) -> bool {
        self.seek.is_some()
    }

    pub(super) fn has_unwritten(&self) -> bool {
        !self.unplanned.is_empty() || !self.rows.is_empty()
    }

    /// Returns the error that ends a job whose forced start has met another run.
    pub(super) fn take_conflict(&mut self) -> Option<KinesisError> {
        let problem = format!(
            "another instance of this consumer was reading shard {} when this job began; run the job again once that \
             instance has ended, or under another consumer name. To share a job, use initial_position instead",
            self.contested.take()?
        );
        Some(KinesisError::invalid("start_at", problem))
    }

    /// Returns whether the seek in progress still has rows to write.
    fn is_writing_seek(&self) -> bool {
        let planned = self.rows.values().map(|reset| &reset.cause);
        self.unplanned.iter().map(|(_, cause)| cause).chain(planned).any(|cause| matches!(cause, ResetCause::Seek(_)))
    }

    /// Returns whether a reset is still unplanned, or has rows to write that are not blocked on another instance or an
    /// operator.
    pub(super) fn is_writing(&self) -> bool {
        !self.unplanned.is_empty() || self.rows.values().any(|reset| !reset.is_blocked)
    }

    /// Adapts an unplanned forced start to a listing that arrives after `subscribe` has returned. A shard that is
    /// closed in that listing may contain records from after the start.
    pub(super) fn mark_listed_late(&mut self) {
        self.unplanned.iter_mut().for_each(|(target, _)| *target = target.clone().for_late_listing());
    }

    /// Discards all resets because the stream was recreated. A forced start does not apply to the new stream, and a
    /// seek fails with `StreamRecreated`.
    pub(super) fn on_stream_recreated(&mut self, stream: &Arc<str>) {
        let error = Some(KinesisError::StreamRecreated { stream: Arc::clone(stream) });
        *self = Self { seek: self.seek.take().map(|seek| SeekProgress { error, ..seek }), ..Self::default() };
    }

    /// Handles a failed read of the lease table. A seek that has not been planned yet, and so has repositioned nothing,
    /// fails with `error`.
    pub(super) fn on_table_read_failure(&mut self, error: KinesisError) {
        let unplanned = self.unplanned.pop_if(|(_, cause)| matches!(cause, ResetCause::Seek(_)));
        if let Some(seek) = self.seek.as_mut().filter(|_| unplanned.is_some()) {
            seek.error = Some(error);
        }
    }

    /// Updates the resets (seeks and forced starts) for the freshly read rows of a new planner pass: selects the shards
    /// and positions of the resets that have none yet, and drops the writes for removed shards.
    pub(super) fn start_pass(&mut self, ctx: PassContext<'_>) {
        self.sent.clear();
        self.rows.retain(|shard, _| ctx.stream.shards.contains(shard));
        for (target, cause) in mem::take(&mut self.unplanned) {
            self.plan(&target, cause, ctx);
        }
        // Extend a seek's deadline while an owner has not been seen to write. That owner renews or expires within its
        // TTL, which may be longer than the seek's timeout.
        let is_silent = |shard| ctx.table.holder(shard) == LeaseHolder::Peer && !ctx.table.is_held_by_live_peer(shard);
        if self.rows.keys().any(is_silent) {
            for reset in self.rows.values_mut() {
                if let ResetCause::Seek(until) = &mut reset.cause {
                    *until = ctx.table.read_at + RESET_TIMEOUT;
                }
            }
        }
    }

    /// Computes the new position of every shard that a reset (a seek or a forced start) to `target` affects, and adds a
    /// pending write for each row. A row that already holds `SHARD_END` is not written again with `SHARD_END`. A seek's
    /// timeout restarts here.
    fn plan(&mut self, target: &ResolvedStart, cause: ResetCause, ctx: PassContext<'_>) {
        let PassContext { stream, table, .. } = ctx;
        let cause =
            if let ResetCause::Seek(_) = cause { ResetCause::Seek(table.read_at + RESET_TIMEOUT) } else { cause };
        let is_ended = |shard: &ShardId| stream.checkpoint(table, shard).is_some_and(Checkpoint::is_end);
        // Include shards that are known only from their rows, because the listing may have missed them. A forced start
        // excludes ended shards, which have most likely expired.
        let missed =
            stream.shards.inferred().filter(|shard| matches!(cause, ResetCause::Seek(_)) || !is_ended(&shard.id));
        let missed = missed.map(|shard| StreamShard::new(&shard.id, &shard.parents, is_ended(&shard.id)));
        let shards: Vec<_> = stream.shards.takeable().map(ListedShard::as_stream_shard).chain(missed).collect();
        let moved: Vec<_> =
            target.reset_positions(&shards).into_iter().map(|(shard, position)| (shard.id.clone(), position)).collect();
        let initial = self.initial_positions(moved.iter().map(|(shard, _)| shard.clone()).collect(), ctx);
        for (shard, position) in initial.into_iter().chain(moved).collect::<BTreeMap<_, _>>() {
            if position.checkpoint.is_end() && is_ended(&shard) {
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

    /// Returns the initial positions of the shards in `to_visit`, and of the ancestors that they wait for, if they have
    /// no checkpoint and no pending reset.
    ///
    /// A seek or a forced start must write these rows too: once a shard has a checkpoint, its ancestors without a row
    /// would count as read (H6).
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
                    Ancestry::ContinuesEarlierReading
                }
                _ => continue,
            };
            if stream.checkpoint(table, &shard).is_none() && !self.contains(&shard) {
                positions.insert(shard.clone(), stream.start.first_position(&shard, ancestry));
            }
        }
        positions
    }

    /// Returns whether a reset still has to write the shard's row, or has sent a write for it in this pass.
    pub(super) fn contains(&self, shard: &ShardId) -> bool {
        self.rows.contains_key(shard) || self.sent.contains_key(shard)
    }

    /// Returns the progress of the shards that a seek or a forced start is repositioning. It overrides the last rows
    /// read when the planner computes which shards are ready.
    ///
    /// A row written in this pass has its new progress. A row that is still to be written never counts as ended, so its
    /// children wait. Its new position is not used yet, because an unwritten position implies nothing about the shard's
    /// ancestors (H6).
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

    /// Returns the lease rows that a seek or a forced start can write now, each with its new position and the deadline
    /// for the write.
    ///
    /// Visits the pending rows parents first, and holds back a row until its parents are written. Also drops the rows
    /// that belong to other instances, and fails the rows that a seek cannot write.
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
                _ => match (reset.next_step(id, ctx), reset.cause) {
                    (RowResetStep::Skip, ResetCause::ForcedStart(_)) if ctx.settings.must_reach_stop => {
                        // A malformed row keeps a job from succeeding anyway, and gets the start once it is repaired.
                        if ctx.table.unreadable_row(id).is_none() {
                            self.contested = Some(id.clone());
                        }
                        RowResetStep::Wait
                    }
                    (step, _) => step,
                },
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

    /// Drops the pending write of a seek or a forced start for a shard that belongs to another instance. If the seek in
    /// progress names that shard, the seek fails with `NotHeld`.
    fn skip_peer_shard(&mut self, shard: &ShardId, ctx: PassContext<'_>) {
        self.rows.remove(shard);
        if let Some(seek) = self.seek.as_mut().filter(|seek| seek.target_shard.as_ref() == Some(shard)) {
            let stream = Arc::clone(&ctx.identity.stream);
            seek.error = Some(KinesisError::NotHeld { stream, shard: shard.clone() });
        }
    }

    /// Drops the pending write for `shard`, and records the shard as failed in the seek in progress. Returns that seek,
    /// if there is one, so that the caller can add the error.
    fn mark_failed(&mut self, shard: &ShardId) -> Option<&mut SeekProgress> {
        self.rows.remove(shard);
        let seek = self.seek.as_mut()?;
        seek.failed.insert(shard.clone());
        Some(seek)
    }

    /// Gives up repositioning `shard` because its lease row could not be written. The seek in progress, if any, later
    /// fails with its first such `error`.
    fn on_store_failure(&mut self, shard: &ShardId, error: StoreError) {
        if let Some(seek) = self.mark_failed(shard) {
            seek.store_error.get_or_insert(error);
        }
    }

    /// Records the outcome of a step that opened a shard at a new position. Ignores a step whose shard is not part of a
    /// reset (a seek or a forced start).
    ///
    /// A failed write stays pending and is retried, except that a seek gives up on a shard whose iterator could not be
    /// fetched.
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

    /// Ends the seek and returns its result, once all its rows are written or its deadline has passed. Returns `None`
    /// if the seek is still in progress, or if there is no seek.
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
    /// Decides whether a reset (a seek or a forced start) writes its position into this row now, waits, leaves the row
    /// to another instance (`RowResetStep::Skip`) or fails. The decision depends on who holds the lease, and on what
    /// has happened to the row since the reset was planned.
    ///
    /// A forced start waits for a live peer or a malformed row only until its deadline, and then skips the row. It
    /// waits without limit for an inferred shard, which no listing has shown, to be confirmed or removed. A seek keeps
    /// waiting in any case, and `take_seek_result` enforces its deadline.
    fn next_step(&self, shard: &ShardId, PassContext { stream, table, local, .. }: PassContext<'_>) -> RowResetStep {
        let (ResetCause::ForcedStart(deadline) | ResetCause::Seek(deadline)) = self.cause;
        let is_forced_start = matches!(self.cause, ResetCause::ForcedStart(_));
        let wait = if table.read_at < deadline || !is_forced_start { RowResetStep::Wait } else { RowResetStep::Skip };
        let (row, checkpoint) = (table.row(shard), stream.checkpoint(table, shard));
        let is_unread = matches!(checkpoint, None | Some(Checkpoint::Since(_)));
        let had_other_owner =
            self.original_row.as_ref().is_some_and(|row| table.has_other_owner(row) && !row.is_ended());
        let is_same_term = row.map(|row| row.epoch) == self.original_row.as_ref().map(|row| row.epoch);
        let may_be_dead = had_other_owner && is_same_term && (is_forced_start || !table.is_held_by_live_peer(shard));
        match (table.holder(shard), table.unreadable_row(shard)) {
            (_, Some(_)) if is_forced_start => wait,
            (_, Some(row)) => RowResetStep::Fail(row.error.clone()),
            // While the table cannot be read, no lease expires, so the deadline alone does not show that the owner
            // lives.
            (LeaseHolder::Peer, _) if may_be_dead && !table.is_held_by_live_peer(shard) => RowResetStep::Wait,
            // Wait if the owner may be dead. Also wait if it has stored the shard's end, because it is about to release
            // the lease.
            (LeaseHolder::Peer, _) if may_be_dead || checkpoint.is_some_and(Checkpoint::is_end) => wait,
            // The requester may be dead, in which case its reservation lapses before the deadline.
            (LeaseHolder::ReservedForPeer, _) if is_forced_start => wait,
            (LeaseHolder::Peer | LeaseHolder::ReservedForPeer, _) => RowResetStep::Skip,
            _ if local.view(shard).is_held() => RowResetStep::Write,
            _ if self.has_peer_held_ancestor && is_unread => RowResetStep::Skip,
            // A live instance has released or read the shard since the reset was planned.
            _ if row.is_some_and(|row| had_other_owner && row.owner.is_none() || self.was_read_since(row, table)) => {
                RowResetStep::Skip
            }
            _ if stream.shards.is_takeable(shard) => RowResetStep::Write,
            _ => RowResetStep::Wait,
        }
    }

    /// Returns whether another instance has settled records of the shard, or replayed the shard to its end, since the
    /// seek or forced start was planned. If so, the row is left unchanged, so that this progress is not overwritten.
    fn was_read_since(&self, row: &Lease, table: &LeaseTable) -> bool {
        let (epoch, checkpoint) =
            self.original_row.as_ref().map_or((0, None), |row| (row.epoch, row.checkpoint.as_ref()));
        let is_settled = matches!(row.checkpoint, Some(Checkpoint::After(_) | Checkpoint::ShardEnd));
        let is_replayed = row.is_ended() && !table.ownership.owns(row);
        row.epoch > epoch && (is_settled && row.checkpoint.as_ref() != checkpoint || is_replayed)
    }

    /// Returns the deadline for storing a new position in the row, for a write that starts at `now`. A forced start
    /// (`start_at`) allows one renewal interval per attempt, and a seek uses its overall deadline.
    fn write_deadline(&self, ctx: PassContext<'_>, now: Instant) -> Instant {
        match self.cause {
            ResetCause::ForcedStart(_) => now + ctx.settings.renew_interval,
            ResetCause::Seek(until) => until,
        }
    }
}

impl SeekProgress {
    /// Converts a finished seek into its result. An error for the whole seek takes precedence over a store error, and a
    /// store error over a failure to fetch an iterator.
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

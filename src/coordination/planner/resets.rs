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
    io::StepOutcome,
    scene::Scene,
    table::{Holder, LeaseTable},
};
use crate::{
    coordination::lineage::{Progress, ShardVerdict},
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
pub(super) const RESET_LIMIT: Duration = Duration::from_secs(30);

/// Who asks for a reset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ResetCause {
    /// `start_at`. It waits for owners until this time, and repeats failed writes without a limit.
    Start(Instant),
    /// A seek, which fails at this time.
    Seek(Instant),
}

/// One row to write.
#[derive(Debug)]
struct Change {
    cause: ResetCause,
    place: OpeningPosition,
    /// The row when the reset was planned.
    before: Option<Lease>,
    is_below_peer: bool,
    /// The change waits for another instance or a person, or is below a row that does.
    is_awaited: bool,
    /// Why the last write of the row failed.
    error: Option<StoreError>,
}

/// What becomes of a change whose parents are done.
enum ChangeStep {
    Write,
    Wait,
    /// The shard belongs to another instance.
    Leave,
    Fail(StoreError),
}

/// The seek under way.
#[derive(Debug)]
struct SeekProgress {
    named: Option<ShardId>,
    failed: BTreeSet<ShardId>,
    unplaced: BTreeMap<ShardId, ServiceFailure>,
    unstored: Option<StoreError>,
    /// An error about the seek as a whole.
    refused: Option<KinesisError>,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Resets {
    /// Resets that wait until shards and rows are known.
    unplanned: Vec<(ResolvedStart, ResetCause)>,
    changes: BTreeMap<ShardId, Change>,
    /// The changes that were sent since the rows were read, and the progress of those that are done.
    sent: BTreeMap<ShardId, Option<Progress>>,
    seek: Option<SeekProgress>,
}

impl Resets {
    /// With the position of `start_at`, which waits for the owners of its shards until this time.
    pub(super) fn new(forced: Option<ResolvedStart>, until: Instant) -> Self {
        Self { unplanned: forced.map(|to| (to, ResetCause::Start(until))).into_iter().collect(), ..Self::default() }
    }

    /// Begins a seek. None may be under way.
    pub(super) fn seek(&mut self, to: ResolvedStart, now: Instant) {
        let (named, failed, unplaced) = (to.named_shard().cloned(), BTreeSet::new(), BTreeMap::new());
        self.seek = Some(SeekProgress { named, failed, unplaced, unstored: None, refused: None });
        self.unplanned.push((to, ResetCause::Seek(now + RESET_LIMIT)));
    }

    /// Whether nothing is left of any seek or forced start.
    pub(super) fn is_idle(&self) -> bool {
        self.unplanned.is_empty() && self.changes.is_empty() && self.sent.is_empty() && self.seek.is_none()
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
        let planned = self.changes.values().map(|change| &change.cause);
        self.unplanned.iter().map(|(_, cause)| cause).chain(planned).any(|cause| matches!(cause, ResetCause::Seek(_)))
    }

    /// Whether rows are left to write that wait for nobody else.
    pub(super) fn is_writing(&self) -> bool {
        !self.unplanned.is_empty() || self.changes.values().any(|change| !change.is_awaited)
    }

    /// `subscribe` returns. A forced start that is not planned yet will see a later listing.
    pub(super) fn listed_late(&mut self) {
        self.unplanned.iter_mut().for_each(|(to, _)| *to = to.clone().for_late_listing());
    }

    /// The stream was recreated: a forced start does not apply to the new one, and a seek fails.
    pub(super) fn start_over(&mut self, stream: &Arc<str>) {
        let refused = Some(KinesisError::StreamRecreated { stream: Arc::clone(stream) });
        *self = Self { seek: self.seek.take().map(|seek| SeekProgress { refused, ..seek }), ..Self::default() };
    }

    /// The rows could not be read. A seek that has moved nothing yet fails with this error.
    pub(super) fn rows_failed(&mut self, error: KinesisError) {
        let unplanned = self.unplanned.pop_if(|(_, cause)| matches!(cause, ResetCause::Seek(_)));
        if let Some(seek) = self.seek.as_mut().filter(|_| unplanned.is_some()) {
            seek.refused = Some(error);
        }
    }

    /// Enters the rows of a new pass.
    pub(super) fn begin_pass(&mut self, scene: Scene<'_>) {
        self.sent.clear();
        self.changes.retain(|shard, _| scene.stream.shards.has(shard));
        for (to, cause) in mem::take(&mut self.unplanned) {
            self.plan(&to, cause, scene);
        }
        // A silent owner writes or expires within its time to live, which may be longer than a seek has.
        let is_silent = |shard| scene.table.holder(shard) == Holder::Peer && !scene.table.is_elsewhere(shard);
        if self.changes.keys().any(is_silent) {
            for change in self.changes.values_mut() {
                if let ResetCause::Seek(until) = &mut change.cause {
                    *until = scene.table.read_at + RESET_LIMIT;
                }
            }
        }
    }

    fn plan(&mut self, to: &ResolvedStart, cause: ResetCause, scene: Scene<'_>) {
        let Scene { stream, table, .. } = scene;
        let cause = if let ResetCause::Seek(_) = cause { ResetCause::Seek(table.read_at + RESET_LIMIT) } else { cause };
        let is_ended = |shard| stream.checkpoint(table, shard).is_some_and(Checkpoint::is_end);
        // The listing may have missed a shard that its row shows. At a start, an ended one has most likely expired.
        let missed =
            stream.shards.inferred().filter(|shard| matches!(cause, ResetCause::Seek(_)) || !is_ended(&shard.id));
        let missed = missed.map(|shard| StreamShard::new(&shard.id, &shard.parents, is_ended(&shard.id)));
        let shards: Vec<_> = stream.shards.takeable().map(ListedShard::as_stream_shard).chain(missed).collect();
        let moved: Vec<_> =
            to.reset_positions(&shards).into_iter().map(|(shard, place)| (shard.id.clone(), place)).collect();
        let above = self.unbegun(moved.iter().map(|(shard, _)| shard.clone()).collect(), scene);
        for (shard, place) in above.into_iter().chain(moved).collect::<BTreeMap<_, _>>() {
            if place.checkpoint.is_end() && stream.checkpoint(table, &shard).is_some_and(Checkpoint::is_end) {
                self.changes.remove(&shard);
            } else {
                let before = table.row(&shard).cloned();
                self.changes.insert(
                    shard,
                    Change { cause, place, before, is_below_peer: false, is_awaited: false, error: None },
                );
            }
        }
    }

    /// The first places of these shards and of the ancestors that they wait for, where there is no checkpoint. Once a
    /// shard has one, its ancestors without a row would count as read (H6).
    fn unbegun(&self, mut open: Vec<ShardId>, scene: Scene<'_>) -> BTreeMap<ShardId, OpeningPosition> {
        let Scene { stream, table, local, .. } = scene;
        let mut verdicts = stream.verdicts(table, local, self.progress(scene)).unwrap_or_default();
        let mut places = BTreeMap::new();
        while let Some(above) = open.pop() {
            let ancestry = match verdicts.remove(&above) {
                Some(ShardVerdict::Ready(ancestry)) => ancestry,
                Some(ShardVerdict::Waits(parents)) => {
                    open.extend(parents);
                    Ancestry::KnownLineage
                }
                _ => continue,
            };
            if stream.checkpoint(table, &above).is_none() && !self.has(&above) {
                places.insert(above.clone(), stream.start.first_position(&above, ancestry));
            }
        }
        places
    }

    /// Whether a reset has a claim on the row, or has written it in this pass.
    pub(super) fn has(&self, shard: &ShardId) -> bool {
        self.changes.contains_key(shard) || self.sent.contains_key(shard)
    }

    /// What is newer than the rows. Children wait for a shard whose row is still to be written, and a place that is not
    /// written yet says nothing about the ancestors (H6).
    pub(super) fn progress<'a>(&'a self, scene: Scene<'a>) -> impl Iterator<Item = (&'a ShardId, Progress)> {
        let written = self.sent.iter().filter_map(|(shard, progress)| Some((shard, (*progress)?)));
        let unended = move |shard| match Progress::from(scene.stream.checkpoint(scene.table, shard)) {
            Progress::Ended => (shard, Progress::Begun),
            progress => (shard, progress),
        };
        written.chain(self.changes.keys().map(unended))
    }

    /// The rows to write now, each with its place and the time at which the write has failed.
    pub(super) fn due(&mut self, scene: Scene<'_>, now: Instant) -> Vec<(ShardId, OpeningPosition, Instant)> {
        let parents = |shard: &ShardId| scene.stream.shards.get(shard).map_or(&[][..], |shard| &shard.parents);
        let mut due = Vec::new();
        let pending: Vec<_> = self.changes.keys().cloned().collect();
        let shards: Vec<_> = pending.iter().map(|shard| StreamShard::new(shard, parents(shard), false)).collect();
        let [mut writing, mut awaited, mut left] = [const { BTreeSet::new() }; 3];
        for StreamShard { id, parents, .. } in parents_first(&shards) {
            let has_failed = |parent| self.seek.as_ref().is_some_and(|seek| seek.failed.contains(parent));
            let is_below_failure = parents.iter().any(has_failed);
            let Some(change) = self.changes.get_mut(id) else { continue };
            change.is_below_peer |= parents.iter().any(|parent| left.contains(parent));
            let step = match change.cause {
                ResetCause::Seek(_) if is_below_failure => {
                    self.fail(id);
                    continue;
                }
                _ if parents.iter().any(|parent| awaited.contains(parent)) => ChangeStep::Wait,
                _ if self.sent.contains_key(id) || parents.iter().any(|parent| writing.contains(parent)) => {
                    writing.insert(id);
                    continue;
                }
                _ => change.next_step(id, scene),
            };
            change.is_awaited = matches!(step, ChangeStep::Wait);
            match step {
                ChangeStep::Write => {
                    due.push((id.clone(), change.place.clone(), change.until(scene, now)));
                    writing.insert(id);
                }
                ChangeStep::Wait => drop(awaited.insert(id)),
                ChangeStep::Leave => {
                    left.insert(id);
                    self.leave(id, scene);
                }
                ChangeStep::Fail(error) => self.unstored(id, error),
            }
        }
        due
    }

    fn leave(&mut self, shard: &ShardId, scene: Scene<'_>) {
        self.changes.remove(shard);
        if let Some(seek) = self.seek.as_mut().filter(|seek| seek.named.as_ref() == Some(shard)) {
            let stream = Arc::clone(&scene.identity.stream);
            seek.refused = Some(KinesisError::NotHeld { stream, shard: shard.clone() });
        }
    }

    fn fail(&mut self, shard: &ShardId) -> Option<&mut SeekProgress> {
        self.changes.remove(shard);
        let seek = self.seek.as_mut()?;
        seek.failed.insert(shard.clone());
        Some(seek)
    }

    fn unstored(&mut self, shard: &ShardId, error: StoreError) {
        if let Some(seek) = self.fail(shard) {
            seek.unstored.get_or_insert(error);
        }
    }

    /// Enters what became of a step, also of one that was no part of a reset.
    pub(super) fn enter(&mut self, shard: &ShardId, outcome: StepOutcome) {
        let Some(change) = self.changes.get_mut(shard) else { return };
        let done = matches!(outcome, StepOutcome::Done).then(|| Progress::from(Some(&change.place.checkpoint)));
        self.sent.insert(shard.clone(), done);
        match outcome {
            StepOutcome::Done => drop(self.changes.remove(shard)),
            StepOutcome::Unconfirmed(error) | StepOutcome::Unstored(error) => change.error = Some(error),
            StepOutcome::Unplaced(failure) if matches!(change.cause, ResetCause::Seek(_)) => {
                self.fail(shard).map(|seek| seek.unplaced.insert(shard.clone(), failure));
            }
            StepOutcome::Unplaced(_) | StepOutcome::Refused { .. } | StepOutcome::Interrupted => {}
        }
    }

    /// The result of the seek, once all its rows are written or its time is over.
    pub(super) fn seek_result(&mut self, stream: &Arc<str>, now: Instant) -> Option<Result<(), KinesisError>> {
        let is_late = |cause: &ResetCause| matches!(cause, ResetCause::Seek(until) if now >= *until);
        let late = || StoreError::new(format!("the rows were not written within {RESET_LIMIT:?}"));
        if self.unplanned.pop_if(|(_, cause)| is_late(cause)).is_some() {
            self.seek.as_mut()?.unstored = Some(StoreError::new("the shards could not be listed"));
        }
        let overdue = self.changes.iter_mut().filter(|(_, change)| is_late(&change.cause));
        let mut overdue: Vec<_> = overdue.map(|(shard, change)| (shard.clone(), change.error.take())).collect();
        overdue.sort_by_key(|(_, error)| error.is_none());
        for (shard, error) in overdue {
            self.unstored(&shard, error.unwrap_or_else(late));
        }
        let is_done = !self.is_writing_seek();
        Some(self.seek.take_if(|_| is_done)?.result(stream))
    }
}

impl Change {
    fn next_step(&self, shard: &ShardId, Scene { stream, table, local, .. }: Scene<'_>) -> ChangeStep {
        let (ResetCause::Start(until) | ResetCause::Seek(until)) = self.cause;
        let is_start = matches!(self.cause, ResetCause::Start(_));
        let wait = if table.read_at < until || !is_start { ChangeStep::Wait } else { ChangeStep::Leave };
        let (row, checkpoint) = (table.row(shard), stream.checkpoint(table, shard));
        let is_unread = matches!(checkpoint, None | Some(Checkpoint::Since(_)));
        let was_anothers = self.before.as_ref().is_some_and(|row| table.is_anothers(row) && !row.is_ended());
        let is_same_term = row.map(|row| row.epoch) == self.before.as_ref().map(|row| row.epoch);
        let may_be_dead = was_anothers && is_same_term && (is_start || !table.is_elsewhere(shard));
        match (table.holder(shard), table.error_of(shard)) {
            (_, Some(_)) if is_start => wait,
            (_, Some(row)) => ChangeStep::Fail(row.error.clone()),
            // An owner that has stored the end is about to release the lease.
            (Holder::Peer, _) if may_be_dead || checkpoint.is_some_and(Checkpoint::is_end) => wait,
            (Holder::Peer | Holder::Reserved, _) => ChangeStep::Leave,
            _ if local.of(shard).is_held() => ChangeStep::Write,
            _ if self.is_below_peer && is_unread => ChangeStep::Leave,
            // A live instance has released it or read it since.
            _ if row.is_some_and(|row| was_anothers && row.owner.is_none() || self.was_read_since(row, table)) => {
                ChangeStep::Leave
            }
            _ if stream.shards.is_takeable(shard) => ChangeStep::Write,
            _ => ChangeStep::Wait,
        }
    }

    /// Whether another instance has settled records of the shard since the reset was planned, or has replayed it.
    fn was_read_since(&self, row: &Lease, table: &LeaseTable) -> bool {
        let (epoch, checkpoint) = self.before.as_ref().map_or((0, None), |row| (row.epoch, row.checkpoint.as_ref()));
        let is_settled = matches!(row.checkpoint, Some(Checkpoint::After(_) | Checkpoint::ShardEnd));
        let is_replayed = row.is_ended() && !table.ownership.has(row);
        row.epoch > epoch && (is_settled && row.checkpoint.as_ref() != checkpoint || is_replayed)
    }

    /// When a write that begins now has failed.
    fn until(&self, scene: Scene<'_>, now: Instant) -> Instant {
        match self.cause {
            ResetCause::Start(_) => now + scene.settings.renew_interval,
            ResetCause::Seek(until) => until,
        }
    }
}

impl SeekProgress {
    fn result(self, stream: &Arc<str>) -> Result<(), KinesisError> {
        let (stream, shards) = (Arc::clone(stream), self.failed.into_iter().collect());
        match (self.refused, self.unstored, self.unplaced.into_values().next()) {
            (Some(error), ..) => Err(error),
            (None, Some(source), _) => Err(KinesisError::Reset { stream, shards, source }),
            (None, None, Some(source)) => Err(KinesisError::Seek { stream, shards, source }),
            (None, None, None) => Ok(()),
        }
    }
}

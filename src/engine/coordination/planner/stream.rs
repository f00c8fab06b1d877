//! The planner's view of the stream: its identity, its shards, and where shards without a checkpoint open.
//!
//! **Detecting another stream with the same name.** Each lease row carries the stream's creation time. If that time
//! differs from this stream's by more than its precision, the instance takes the row and discards its checkpoint. The
//! coordinator checks the creation time whenever a call fails in a way that a recreated stream would explain.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;

use super::{first_start::FirstStart, io::LocalState, table::LeaseTable};
use crate::{
    client::kinesis::ListedShard,
    config::settings::Settings,
    engine::coordination::{
        lineage::{self, InitialShards, LeaseProgress, ShardReadiness},
        shard_list::{LookupResult, RemovedShard, ShardList},
    },
    lease::Lease,
    position::{
        Checkpoint,
        start::{Ancestry, OpeningPosition, ResolvedStart},
    },
    types::id::ShardId,
};

pub(super) type ReadinessMap = BTreeMap<ShardId, ShardReadiness>;

/// The stream's creation time, known shards and start position. The whole value is replaced when the stream is
/// recreated.
#[derive(Debug)]
pub(super) struct StreamState {
    /// When the stream was created, in Unix milliseconds.
    pub(super) created: Option<i64>,
    /// Where shards without a checkpoint open.
    pub(super) start: ResolvedStart,
    /// When the consumer first started. `None` before initialization, and if `start` does not depend on the first
    /// start.
    pub(super) first_start: Option<FirstStart>,
    pub(super) shards: ShardList,
    /// The shards found to be removed since the last pass. Their rows determine whether the subscription must report a
    /// loss.
    pub(super) removed: Vec<RemovedShard>,
    /// The shards that other instances held at initialization (E5).
    pub(super) held_by_others: BTreeSet<ShardId>,
    /// The shards whose end is missing from the sink (Z1). Each counts as unread until its row's epoch exceeds the
    /// epoch stored here.
    pub(super) reopened: BTreeMap<ShardId, u64>,
    phase: DiscoveryPhase,
}

/// The progress of initialization, which needs a listing and then a read of the lease table.
#[derive(Debug)]
enum DiscoveryPhase {
    /// No complete listing has shown a shard yet.
    Unlisted,
    /// The first complete listing has arrived, and the lease rows have not been read since.
    Listed(Vec<ListedShard>),
    Initialized(InitialShards),
}

impl StreamState {
    pub(super) fn new(created: Option<i64>, start: ResolvedStart) -> Self {
        let (shards, held_by_others) = (ShardList::default(), BTreeSet::new());
        Self {
            created,
            start,
            first_start: None,
            shards,
            removed: Vec::new(),
            held_by_others,
            reopened: BTreeMap::new(),
            phase: DiscoveryPhase::Unlisted,
        }
    }

    pub(super) fn apply_lookups(&mut self, lookups: Vec<(ShardId, LookupResult)>, now: Instant) {
        let removed = self.shards.apply_lookups(lookups, now);
        self.removed.extend(removed);
    }

    /// Returns where `shard` opens if it has no checkpoint (R5).
    ///
    /// A first start at `latest` skips closed shards, but an instance that joins it reads them from the time of that
    /// start. Their children must then still open at that time, and not at their oldest record.
    pub(super) fn first_position(&self, shard: &ShardId, ancestry: Ancestry) -> OpeningPosition {
        let opens_at_first_start = match self.first_start {
            Some(FirstStart::ThisSubscription) => ancestry == Ancestry::LineageFirstReadInThisRun,
            // A shard that appears later has no older records, and by then the time may have left the retention period.
            Some(FirstStart::Unfinished(_)) => {
                matches!(&self.phase, DiscoveryPhase::Initialized(initial) if initial.contains(shard))
            }
            Some(FirstStart::At(_) | FirstStart::Unknown) | None => false,
        };
        if opens_at_first_start {
            return self.start.clone().for_late_listing().first_position(shard, Ancestry::LineageFirstReadInThisRun);
        }
        self.start.first_position(shard, ancestry)
    }

    pub(super) fn is_listed(&self) -> bool {
        !matches!(self.phase, DiscoveryPhase::Unlisted)
    }

    /// Returns whether both the shards and the lease rows are known.
    pub(super) fn is_initialized(&self) -> bool {
        matches!(self.phase, DiscoveryPhase::Initialized(_))
    }

    /// Applies a complete listing, and adds the shards that it proves removed to `removed`. `times` holds when the
    /// listing started and when it finished.
    pub(super) fn apply_listing(
        &mut self,
        listed: Vec<(ListedShard, Instant)>,
        times: (Instant, Instant),
        local: &LocalState,
    ) {
        if !self.is_listed() && !listed.is_empty() {
            self.phase = DiscoveryPhase::Listed(listed.iter().map(|(shard, _)| shard.clone()).collect());
        }
        self.removed.extend(self.shards.apply_listing(listed, times, |shard| local.view(shard).is_not_found()));
    }

    /// Determines the start position and the initial shards, the first time that both a listing and the lease rows are
    /// available. Does nothing at any other time.
    ///
    /// Shards that have a row but are not listed count as missing since `listed_at`. Returns whether this call found
    /// rows of an older stream.
    pub(super) fn initialize(&mut self, table: &LeaseTable, settings: &Settings, listed_at: Instant) -> bool {
        let DiscoveryPhase::Listed(first_listing) = &self.phase else { return false };
        let (rows, older_stream_rows): (Vec<&Lease>, Vec<&Lease>) =
            table.rows().partition(|row| row.is_of_stream(self.created));
        if !older_stream_rows.is_empty() {
            self.start = ResolvedStart::RECREATED;
        }
        // A sink that stores positions keeps its own record of the first start (Z1).
        if let Some(own_time) = self.start.relative_time()
            && !settings.resumes_from_sink()
        {
            let first_start = FirstStart::from_rows(&rows, !table.unreadable.is_empty()).as_of(own_time);
            self.start = match first_start {
                FirstStart::ThisSubscription => self.start.clone(),
                FirstStart::At(time) | FirstStart::Unfinished(time) => self.start.clone().after_first_start(Some(time)),
                FirstStart::Unknown => self.start.clone().after_first_start(None),
            };
            self.first_start = Some(first_start);
        }
        let unreadable = || table.unreadable.iter().map(|row| &row.key.shard);
        self.shards.add_from_rows(&rows, listed_at);
        self.shards.add_unreadable(unreadable(), listed_at);
        let others = rows.iter().filter(|row| table.has_other_owner(row)).map(|row| &row.key.shard);
        self.held_by_others = others.chain(unreadable()).cloned().collect();
        // Use the first listing, because the rows may show shards as closed that were open when the subscription
        // started.
        let shards_with_rows = rows.iter().map(|row| &row.key.shard).collect();
        self.shards.add_unlisted_parents(first_listing, &shards_with_rows, listed_at);
        let initial = InitialShards::new(&self.start, first_listing.iter().chain(self.shards.inferred()));
        self.phase = DiscoveryPhase::Initialized(initial.with_rows(first_listing, &shards_with_rows));
        !older_stream_rows.is_empty()
    }

    /// Adds the shards that have a lease row but that this instance has not listed yet, as inferred shards, whose
    /// existence is unconfirmed. The planner calls this during a seek, so that the seek also covers shards that the
    /// listing missed.
    pub(super) fn add_unlisted(&mut self, table: &LeaseTable) {
        let is_present = |row: &&Lease| row.is_of_stream(self.created) && !self.shards.is_removed(&row.key.shard);
        let rows: Vec<&Lease> = table.rows().filter(is_present).collect();
        self.shards.add_from_rows(&rows, table.read_at);
    }

    /// Returns the checkpoint in the shard's row, unless the row belongs to an older stream.
    pub(super) fn checkpoint<'a>(&self, table: &'a LeaseTable, shard: &ShardId) -> Option<&'a Checkpoint> {
        table.row(shard).filter(|row| row.is_of_stream(self.created))?.checkpoint.as_ref()
    }

    /// Returns the readiness of every known shard (whether it may be read now, given its parents' progress), or `None`
    /// until both the shards and the lease rows are known. `overrides` holds the progress that a seek or a forced start
    /// implies. It is newer than the rows in `table`, and takes precedence.
    pub(super) fn readiness<'a>(
        &'a self,
        table: &'a LeaseTable,
        local: &LocalState,
        overrides: impl Iterator<Item = (&'a ShardId, LeaseProgress)>,
    ) -> Option<ReadinessMap> {
        let DiscoveryPhase::Initialized(initial) = &self.phase else { return None };
        let rows = table.rows().filter(|row| row.is_of_stream(self.created));
        let rows = rows.map(|row| (&row.key.shard, LeaseProgress::from(row.checkpoint.as_ref())));
        // If this instance is reading a shard, the shard's progress is known even though its row is malformed.
        let malformed = table.unreadable.iter().map(|row| &row.key.shard);
        let malformed = malformed.map(|shard| {
            (shard, if local.view(shard).can_reposition() { LeaseProgress::Started } else { LeaseProgress::Unreadable })
        });
        let is_unread = |(shard, epoch): &(&ShardId, &u64)| {
            let is_untouched = table.row(shard).is_none_or(|row| row.epoch <= **epoch);
            self.shards.is_takeable(shard) && (is_untouched || local.view(shard).counts_toward_share())
        };
        let reopened = self.reopened.iter().filter(is_unread).map(|(shard, _)| (shard, LeaseProgress::NotStarted));
        let progress =
            rows.chain(reopened).chain(overrides).chain(malformed).map(|(shard, progress)| (shard.clone(), progress));
        let mut readiness = lineage::classify_shards(self.shards.shards(), &progress.collect(), initial);
        self.hold_back_unknown_lineage(&mut readiness, table);
        Some(readiness)
    }

    /// Makes each new shard with unknown parents wait for all closed shards that are ready, because any of them may be
    /// its ancestor (H1). The shard's own descendants are never ready, because they wait for it.
    fn hold_back_unknown_lineage(&self, readiness: &mut ReadinessMap, table: &LeaseTable) {
        let is_ready = |shard: &ShardId| matches!(readiness.get(shard), Some(ShardReadiness::Ready(_)));
        let unknown = self.shards.with_unknown_parents().filter(|shard| is_ready(shard) && table.row(shard).is_none());
        let unknown: BTreeSet<&ShardId> = unknown.collect();
        if unknown.is_empty() {
            return;
        }
        let closed = self.shards.takeable().filter(|shard| shard.closed).map(|shard| &shard.id);
        let ancestors = closed.filter(|shard| is_ready(shard) && !unknown.contains(shard));
        let ancestors: BTreeSet<ShardId> = ancestors.cloned().collect();
        if !ancestors.is_empty() {
            for shard in unknown {
                readiness.insert(shard.clone(), ShardReadiness::WaitsForParents(ancestors.clone()));
            }
        }
    }

    /// Returns the shards that have a child that is ready or done. Such shards no longer hold back the subscription's
    /// watermarks (B8).
    pub(super) fn finished_parents(&self, readiness: &ReadinessMap) -> BTreeSet<ShardId> {
        let has_started = |shard: &&ListedShard| {
            matches!(readiness.get(&shard.id), Some(ShardReadiness::Ready(_) | ShardReadiness::Done))
        };
        self.shards.shards().filter(has_started).flat_map(|child| &child.parents).cloned().collect()
    }

    /// Returns whether a shard that this instance read to its end is still listed but has no known children. The
    /// children appear in listings slightly later.
    pub(super) fn lacks_child_shards(&self, local: &LocalState) -> bool {
        let parents: BTreeSet<&ShardId> = self.shards.shards().flat_map(|shard| &shard.parents).collect();
        self.shards.shards().any(|shard| !parents.contains(&shard.id) && local.view(&shard.id).ended_here)
    }

    /// Returns whether each shard that this instance read to its end has two known children, as after a split, or one
    /// with two parents, as after a merge.
    pub(super) fn knows_all_children(&self, local: &LocalState) -> bool {
        let mut links = BTreeMap::<&ShardId, usize>::new();
        for child in self.shards.takeable() {
            for parent in &child.parents {
                *links.entry(parent).or_default() += child.parents.len();
            }
        }
        let mut ended = local.shards.iter().filter(|(_, view)| view.ended_here);
        ended.all(|(shard, _)| links.get(shard).is_some_and(|links| *links >= 2))
    }
}

/// Detects lease rows of a stream that was created later than the stream that this instance is reading.
#[derive(Debug, Default)]
pub(super) struct NewerStreamCheck {
    /// The newest creation time seen in the rows.
    newest_seen: Option<i64>,
    /// The value of `newest_seen` when the latest listing started.
    newest_at_request: Option<i64>,
    /// The newest creation time that had been seen before the service last reported the stream's creation time. Rows up
    /// to this time need no further check.
    last_checked: Option<i64>,
}

impl NewerStreamCheck {
    /// Records the start of a listing, which may fetch the stream's creation time.
    pub(super) fn on_listing_started(&mut self) {
        self.newest_at_request = self.newest_seen;
    }

    pub(super) fn on_creation_time_checked(&mut self) {
        self.last_checked = self.newest_at_request;
    }

    /// Returns whether the rows may belong to a newer stream of this name, and the stream's creation time has not been
    /// checked since they appeared.
    ///
    /// Another instance can notice the recreation first, for example because this instance reads no shard. The rows
    /// must be left unchanged until the service reports the creation time. Otherwise this instance would mistake them
    /// for rows of an older stream and discard their checkpoints.
    pub(super) fn is_suspected(&mut self, table: &LeaseTable, created: Option<i64>) -> bool {
        let newest = table.rows().filter(|row| !row.is_of_stream(created)).filter_map(|row| row.stream_created).max();
        let is_suspected = newest > created && newest > self.last_checked;
        if is_suspected {
            self.newest_seen = newest;
        }
        is_suspected
    }
}

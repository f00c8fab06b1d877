//! What this instance knows of the stream: which one it is, its shards, and where new ones begin.
//!
//! **How the library recognises another stream under the same name.** Each lease row carries the stream's creation
//! time. If it differs by more than its precision, the instance takes the row and discards its checkpoint. A call that
//! is refused in a way that a recreated stream would explain makes the coordinator check.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;

use super::{first_start::FirstStart, io::LocalState, table::LeaseTable};
use crate::{
    config::settings::Settings,
    coordination::{
        lineage::{self, InitialShards, LeaseProgress, ShardReadiness},
        shard_list::{RemovedShard, ShardList},
    },
    kinesis::ListedShard,
    lease::Lease,
    position::{Checkpoint, start::ResolvedStart},
    types::id::ShardId,
};

/// A verdict on every shard.
pub(super) type ReadinessMap = BTreeMap<ShardId, ShardReadiness>;

/// See the module. It is replaced whole when the stream is recreated.
#[derive(Debug)]
pub(super) struct StreamState {
    /// When the stream was created, in Unix milliseconds.
    pub(super) created: Option<i64>,
    /// Where shards without a checkpoint open.
    pub(super) start: ResolvedStart,
    /// None before the opening, and if `start` does not depend on it.
    pub(super) first_start: Option<FirstStart>,
    pub(super) shards: ShardList,
    /// Shards that listings proved removed since the last pass. The rows tell whether the stream must report them.
    pub(super) removed: Vec<RemovedShard>,
    /// The shards that other instances held at the opening (E5).
    pub(super) held_by_others: BTreeSet<ShardId>,
    /// The shards whose end the sink lacks (Z1). Each counts as unread until its row has a higher epoch than this one.
    pub(super) reopened: BTreeMap<ShardId, u64>,
    phase: DiscoveryPhase,
}

/// How far the opening of the subscription is.
#[derive(Debug)]
enum DiscoveryPhase {
    /// No complete listing has shown a shard yet.
    Unlisted,
    /// The first complete listing is done. The lease rows were not read since.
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

    pub(super) fn is_listed(&self) -> bool {
        !matches!(self.phase, DiscoveryPhase::Unlisted)
    }

    /// Whether shards and rows are known.
    pub(super) fn is_initialized(&self) -> bool {
        matches!(self.phase, DiscoveryPhase::Initialized(_))
    }

    /// Enters a complete listing that was made between these two times.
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

    /// Decides the opening when shards and rows are known for the first time. Shards that have a row and are not listed
    /// count as missing since `listed_at`. Returns whether that shows rows of an older stream.
    pub(super) fn initialize(&mut self, table: &LeaseTable, settings: &Settings, listed_at: Instant) -> bool {
        let DiscoveryPhase::Listed(first_listing) = &self.phase else { return false };
        let (rows, foreign): (Vec<&Lease>, Vec<&Lease>) = table.rows().partition(|row| row.is_of_stream(self.created));
        if !foreign.is_empty() {
            self.start = ResolvedStart::RECREATED;
        }
        // A sink that stores positions has its own record of the first start (Z1).
        if self.start.counts_from_first_start() && !settings.resumes_from_sink() {
            let first_start = FirstStart::from_rows(&rows);
            self.start = match first_start {
                FirstStart::Now => self.start.clone(),
                FirstStart::At(time) => self.start.clone().after_first_start(Some(time)),
                FirstStart::Unknown => self.start.clone().after_first_start(None),
            };
            self.first_start = Some(first_start);
        }
        let unreadable = || table.unreadable.iter().map(|row| &row.key.shard);
        self.shards.add_from_rows(&rows, listed_at);
        self.shards.add_unreadable(unreadable(), listed_at);
        let others = rows.iter().filter(|row| table.has_other_owner(row)).map(|row| &row.key.shard);
        self.held_by_others = others.chain(unreadable()).cloned().collect();
        // The rows may show shards as closed that were open when the subscription began, so the first listing decides.
        let known = rows.iter().map(|row| &row.key.shard).collect();
        self.shards.add_unlisted_parents(first_listing, &known, listed_at);
        let initial = InitialShards::new(&self.start, first_listing.iter().chain(self.shards.inferred()));
        self.phase = DiscoveryPhase::Initialized(initial.with_rows(first_listing, &known));
        !foreign.is_empty()
    }

    /// Adds the shards that other instances have rows of and that this one has not listed yet.
    pub(super) fn add_unlisted(&mut self, table: &LeaseTable) {
        let is_present = |row: &&Lease| row.is_of_stream(self.created) && !self.shards.is_removed(&row.key.shard);
        let rows: Vec<&Lease> = table.rows().filter(is_present).collect();
        self.shards.add_from_rows(&rows, table.read_at);
    }

    /// The checkpoint of a shard, unless it is of an older stream.
    pub(super) fn checkpoint<'a>(&self, table: &'a LeaseTable, shard: &ShardId) -> Option<&'a Checkpoint> {
        table.row(shard).filter(|row| row.is_of_stream(self.created))?.checkpoint.as_ref()
    }

    /// The verdicts by the rows, and by what is known to be `newer` than they are. None before the opening.
    pub(super) fn readiness<'a>(
        &'a self,
        table: &'a LeaseTable,
        local: &LocalState,
        overrides: impl Iterator<Item = (&'a ShardId, LeaseProgress)>,
    ) -> Option<ReadinessMap> {
        let DiscoveryPhase::Initialized(initial) = &self.phase else { return None };
        let rows = table.rows().filter(|row| row.is_of_stream(self.created));
        let rows = rows.map(|row| (&row.key.shard, LeaseProgress::from(row.checkpoint.as_ref())));
        // This instance knows the shards that it reads itself.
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

    /// Makes each new shard with unknown parents wait for the closed shards that are being read, since any of them may
    /// be its ancestor (H1). Its own descendants are not among them, because they wait for it.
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

    /// The shards with a child that is ready or done. They hold no watermark back any more (B8).
    pub(super) fn finished_parents(&self, readiness: &ReadinessMap) -> BTreeSet<ShardId> {
        let has_started = |shard: &&ListedShard| {
            matches!(readiness.get(&shard.id), Some(ShardReadiness::Ready(_) | ShardReadiness::Done))
        };
        self.shards.shards().filter(has_started).flat_map(|child| &child.parents).cloned().collect()
    }

    /// Whether the listing lacks the children of a shard that ended here and is still listed. They appear a little
    /// later.
    pub(super) fn lacks_child_shards(&self, local: &LocalState) -> bool {
        let parents: BTreeSet<&ShardId> = self.shards.shards().flat_map(|shard| &shard.parents).collect();
        self.shards.shards().any(|shard| !parents.contains(&shard.id) && local.view(&shard.id).ended_here())
    }
}

/// Rows of a stream that was created later than the one that this instance knows.
#[derive(Debug, Default)]
pub(super) struct NewerStreamCheck {
    /// The newest creation time in the rows.
    newest_seen: Option<i64>,
    /// The newest one when the listing under way began.
    newest_at_request: Option<i64>,
    /// The newest one that was seen before the service last said when the stream was created.
    last_checked: Option<i64>,
}

impl NewerStreamCheck {
    /// A listing begins, which may ask the service when the stream was created.
    pub(super) fn on_listing_started(&mut self) {
        self.newest_at_request = self.newest_seen;
    }

    /// The service said when the stream was created.
    pub(super) fn on_creation_time_checked(&mut self) {
        self.last_checked = self.newest_at_request;
    }

    /// Whether the rows may belong to a newer stream of this name. Another instance noticed it first, for example
    /// because this one reads no shard. Until the service has said when the stream was created, the rows are left as
    /// they are: this instance would take their checkpoints for those of an older stream.
    pub(super) fn is_suspected(&mut self, table: &LeaseTable, created: Option<i64>) -> bool {
        let newest = table.rows().filter(|row| !row.is_of_stream(created)).filter_map(|row| row.stream_created).max();
        let is_suspected = newest > created && newest > self.last_checked;
        if is_suspected {
            self.newest_seen = newest;
        }
        is_suspected
    }
}

//! A chunk on which `process_chunks` has begun, and the shards that depend on it (B17).

use foldhash::HashSet;
use tokio::time::Instant;

use super::{item_queue::ItemQueue, shard_gate::ShardGate, sub_batches::SubBatches};
use crate::{
    config::timing::LONG_REFUSAL,
    delivery::{
        Delivery,
        step::{Generation, ShardHandle, SinkId, StepId},
    },
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChunkKind {
    /// The rows have come from the source, and the chunk has not given up the call yet.
    New,
    /// The rows have failed alone before, or are probes.
    Retries,
    /// The chunk has waited for a turn while it was searched, or for the retry of an ordered row.
    Failed,
    /// The sink has refused the chunk for so long that its rows may be the cause, rather than the sink's load.
    Refused,
}

/// The unsettled rows of a chunk. Dropping it nacks them.
pub(super) struct Chunk<T> {
    pub(super) sub_batches: SubBatches<T>,
    pub(super) progress: ChunkProgress,
}

/// The part of a [`Chunk`] that stays with the writer during a call.
pub(super) struct ChunkProgress {
    pub(super) kind: ChunkKind,
    /// When the chunk's turn began. A new chunk needs a turn only while it is searched.
    pub(super) turn_since: Option<Instant>,
    /// A handle for each shard generation that had rows in the chunk when rows were last removed.
    shards: Vec<ShardHandle>,
}

/// Returns a handle for each shard generation in `rows`, in the order of their first rows.
fn shards_of<'a, T: 'a>(rows: impl Iterator<Item = &'a Delivery<T>>) -> Vec<ShardHandle> {
    let (mut seen, mut last) = (HashSet::default(), None);
    let is_first = |shard: &&ShardHandle| {
        let generation = shard.generation();
        last.replace(generation) != Some(generation) && seen.insert(generation)
    };
    rows.map(Delivery::handle).filter(is_first).cloned().collect()
}

impl<T> Chunk<T> {
    /// Creates a chunk. With an `ordered_sink`, its failed rows are retried in place, before any later row.
    pub(super) fn new(rows: ItemQueue<T>, kind: ChunkKind, step: StepId, ordered_sink: Option<SinkId>) -> Self {
        let progress = ChunkProgress { kind, turn_since: None, shards: shards_of(rows.items().iter()) };
        Self { sub_batches: SubBatches::from_chunk(rows, step, ordered_sink), progress }
    }

    /// Returns the generations whose later rows must wait for this chunk.
    pub(super) fn blocked_generations(&self) -> impl Iterator<Item = Generation> {
        let blocks = self.sub_batches.is_ordered() || self.progress.kind == ChunkKind::Refused;
        self.progress.shards.iter().take(if blocks { usize::MAX } else { 0 }).map(ShardHandle::generation)
    }

    /// Returns whether the sink has refused every call for this chunk for so long that the chunk may be the cause.
    pub(super) fn is_long_refused(&self, now: Instant) -> bool {
        self.sub_batches.refused_for(now).is_some_and(|time| time >= LONG_REFUSAL)
    }

    /// Returns whether the chunk had rows of this generation when it was parked.
    pub(super) fn has_generation(&self, wanted: Generation) -> bool {
        self.progress.shards.iter().any(|shard| shard.generation() == wanted)
    }

    /// Returns the only generation that the search still suspects, if it is only one. Halving sorts the rows by shard.
    pub(super) fn suspected_generation(&self) -> Option<Generation> {
        let rows = self.sub_batches.queued.items();
        let (first, last) = rows.front().zip(rows.get(self.sub_batches.search().suspects() - 1))?;
        first.handle().shares_generation(last.handle()).then(|| first.handle().generation())
    }

    /// Moves the rows that must not get a call now to the `gate`, which holds or nacks them.
    pub(super) fn remove_barred_rows(&mut self, gate: &mut ShardGate<T>) {
        if !self.progress.shards.iter().all(|shard| gate.allows_call(shard)) {
            self.sub_batches.filter_queued(|rows| gate.admit_begun(rows));
            self.refresh_shards();
        }
        let rows = self.sub_batches.queued.items_mut();
        while let Some(probe) = rows.pop_front_if(|row| row.is_outdated_probe() || row.is_probe_for_position_sink()) {
            if probe.is_outdated_probe() { probe.skip() } else { probe.stop_probe() }
        }
    }

    /// Nacks the rows of shards that are draining or lost. Returns whether the chunk had such a shard.
    pub(super) fn nack_leaving(&mut self, gate: &mut ShardGate<T>) -> bool {
        if self.progress.shards.iter().all(|shard| shard.assignment().allows_new_work()) {
            return false;
        }
        self.sub_batches.filter_failed(|rows| gate.nack_leaving(rows));
        self.sub_batches.filter_queued(|rows| gate.nack_leaving(rows));
        self.refresh_shards();
        true
    }

    /// Removes and returns the rows of the shards that need not wait with this chunk, because they have neither a
    /// failed row nor a row under suspicion. A refusal names no row, so a long one splits the shards in half.
    pub(super) fn take_bystanders(&mut self, now: Instant) -> Vec<Delivery<T>> {
        let (failed, queued) = (self.sub_batches.failed_items(), self.sub_batches.queued.items());
        let suspects = if !failed.is_empty() {
            shards_of(failed.iter())
        } else if self.sub_batches.refused_for(now).is_none() {
            shards_of(queued.iter().take(self.sub_batches.search().suspects()))
        } else {
            let mut shards = shards_of(queued.iter());
            if self.is_long_refused(now) {
                shards.truncate(shards.len().div_ceil(2));
            }
            shards
        };
        let kept: HashSet<Generation> = suspects.iter().map(ShardHandle::generation).collect();
        self.progress.shards = suspects;
        let mut bystanders = Vec::new();
        let take = |rows: &mut Vec<Delivery<T>>| {
            bystanders.extend(rows.extract_if(.., |row| !kept.contains(&row.handle().generation())));
        };
        if self.sub_batches.refused_for(now).is_some() {
            self.sub_batches.filter_queued(take);
        } else {
            self.sub_batches.queued.filter(take);
        }
        bystanders
    }

    fn refresh_shards(&mut self) {
        let (failed, queued) = (self.sub_batches.failed_items(), self.sub_batches.queued.items());
        self.progress.shards = shards_of(failed.iter().chain(queued));
    }
}

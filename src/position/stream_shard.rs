//! A shard with its parents, and the order in which splits and merges require shards to be read.

use std::collections::{BTreeMap, BTreeSet};

use crate::types::id::ShardId;

/// A shard from a stream's listing, for [`KinesisPosition::checkpoints`](crate::KinesisPosition::checkpoints).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamShard<'a> {
    pub(crate) id: &'a ShardId,
    pub(crate) parents: &'a [ShardId],
    pub(crate) is_closed: bool,
}

impl<'a> StreamShard<'a> {
    /// Creates a shard with no parent, one parent (after a split) or two parents (after a merge). A closed shard
    /// accepts no more records.
    #[must_use]
    pub fn new(id: &'a ShardId, parents: &'a [ShardId], is_closed: bool) -> Self {
        Self { id, parents, is_closed }
    }
}

/// Sorts `shards` topologically: each shard appears once, after any of its parents that are in `shards`.
///
/// If the parents form a cycle, the edge that closes it is ignored. The traversal is iterative, because a lineage can
/// be as deep as the listing is long.
pub(crate) fn parents_first<'a>(shards: &[StreamShard<'a>]) -> Vec<StreamShard<'a>> {
    enum TraversalStep<'a> {
        Visit(&'a ShardId),
        Emit(StreamShard<'a>),
    }
    let by_id: BTreeMap<_, _> = shards.iter().map(|shard| (shard.id, *shard)).collect();
    let mut order = Vec::with_capacity(by_id.len());
    let mut visited = BTreeSet::new();
    let mut steps: Vec<_> = by_id.keys().rev().map(|id| TraversalStep::Visit(id)).collect();
    while let Some(step) = steps.pop() {
        match step {
            TraversalStep::Visit(id) => {
                if let Some(shard) = by_id.get(id)
                    && visited.insert(id)
                {
                    steps.push(TraversalStep::Emit(*shard));
                    steps.extend(shard.parents.iter().map(TraversalStep::Visit));
                }
            }
            TraversalStep::Emit(shard) => order.push(shard),
        }
    }
    order
}

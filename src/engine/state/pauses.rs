//! Tracks which shards the user has paused (B4). A pause also applies to shards that this instance takes later.

use std::{
    collections::BTreeSet,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
};

use crate::{types::id::ShardId, util::mutex::lock};

/// The set of shards that the user has paused.
#[derive(Debug, Default)]
pub(crate) struct ShardPauses {
    /// Whether any shard may be paused, so that the per-record check normally needs no lock. Written only under the
    /// lock.
    has_any: AtomicBool,
    shards: Mutex<PausedShards>,
}

/// A default for all shards (`all` is `true` for paused), and the shards in the opposite state.
#[derive(Debug, Default)]
struct PausedShards {
    all: bool,
    exceptions: BTreeSet<ShardId>,
}

impl ShardPauses {
    /// Pauses or resumes `shard`. `None` applies to all shards, and overrides earlier calls for individual shards.
    pub(crate) fn set(&self, shard: Option<ShardId>, is_paused: bool) {
        let mut shards = lock(&self.shards);
        match shard {
            None => *shards = PausedShards { all: is_paused, exceptions: BTreeSet::new() },
            Some(shard) if is_paused == shards.all => _ = shards.exceptions.remove(&shard),
            Some(shard) => _ = shards.exceptions.insert(shard),
        }
        self.has_any.store(shards.all || !shards.exceptions.is_empty(), SeqCst);
    }

    /// Returns whether `shard` is paused.
    pub(crate) fn contains(&self, shard: &ShardId) -> bool {
        self.has_any.load(SeqCst) && {
            let shards = lock(&self.shards);
            shards.all != shards.exceptions.contains(shard)
        }
    }
}

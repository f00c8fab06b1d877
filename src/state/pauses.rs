//! Which shards the user has paused (B4). It also covers shards that this instance takes later.

use std::{
    collections::BTreeSet,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
};

use crate::{types::id::ShardId, util::mutex::lock};

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct ShardPauses {
    /// Spares each record the lock. It changes only under the lock.
    has_any: AtomicBool,
    shards: Mutex<PausedShards>,
}

#[derive(Debug, Default)]
struct PausedShards {
    all: bool,
    exceptions: BTreeSet<ShardId>,
}

impl ShardPauses {
    /// Pauses or resumes one shard, or all.
    pub(crate) fn set(&self, shard: Option<ShardId>, is_paused: bool) {
        let mut shards = lock(&self.shards);
        match shard {
            None => *shards = PausedShards { all: is_paused, exceptions: BTreeSet::new() },
            Some(shard) if is_paused == shards.all => _ = shards.exceptions.remove(&shard),
            Some(shard) => _ = shards.exceptions.insert(shard),
        }
        self.has_any.store(shards.all || !shards.exceptions.is_empty(), SeqCst);
    }

    pub(crate) fn contains(&self, shard: &ShardId) -> bool {
        self.has_any.load(SeqCst) && {
            let shards = lock(&self.shards);
            shards.all != shards.exceptions.contains(shard)
        }
    }
}

//! Tracks the shards that cannot continue until their delivered records are settled (B16).
//!
//! A step that fills chunks cannot see which shards its items belong to. The subscription cannot notify the step during
//! a poll either, because a full combinator between the two does not poll the subscription. So the step registers a
//! listener here.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, Weak},
};

use futures::task::AtomicWaker;
use tokio::time::Instant;
use tokio_util::task::{TaskTracker, task_tracker::TaskTrackerToken};

use crate::{
    engine::state::shard::{Blockage, ChunkFit, DeliveryProgress, Shard},
    util::mutex::lock,
};

/// The draining and blocked shards of one subscription. A shard is *blocked* if it has unsettled records and has
/// reached its in-flight bound or its end.
#[derive(Debug, Default)]
pub(crate) struct WaitingShards {
    draining: TaskTracker,
    /// The blocked shards, by serial number. An entry can remain after its shard is unblocked, until a step checks it.
    /// Never take this lock while a shard is locked.
    blocked: Mutex<BTreeMap<usize, BlockedShard>>,
    listeners: Mutex<Vec<Weak<AtomicWaker>>>,
}

#[derive(Debug)]
struct BlockedShard {
    shard: Weak<Shard>,
    progress: DeliveryProgress,
    /// When the shard was first seen with the current `progress`.
    since: Instant,
}

/// A blocked shard that may be waiting for an open chunk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShardWait {
    /// The time of the shard's last progress.
    pub(crate) since: Instant,
    pub(crate) fit: ChunkFit,
}

impl BlockedShard {
    /// Stores the shard's current delivery progress, and restarts `since` if the progress has changed. `since` thus
    /// shows how long a blocked shard has not delivered a new record, settled a record, or failed during an outage.
    fn update(&mut self, blockage: Blockage, now: Instant) {
        if self.progress != blockage.progress {
            self.progress = blockage.progress;
            self.since = now;
        }
    }
}

impl WaitingShards {
    /// Registers a listener, and returns its waker slot. The slot is woken whenever a shard starts to drain or becomes
    /// blocked by its unsettled records, until the caller drops it.
    pub(crate) fn listen(&self) -> Arc<AtomicWaker> {
        let listener = Arc::new(AtomicWaker::new());
        let mut listeners = lock(&self.listeners);
        listeners.retain(|known| known.strong_count() > 0);
        listeners.push(Arc::downgrade(&listener));
        listener
    }

    pub(crate) fn wake_listeners(&self) {
        let listeners: Vec<_> = lock(&self.listeners).iter().filter_map(Weak::upgrade).collect();
        for listener in listeners {
            listener.wake();
        }
    }

    /// Counts a shard as draining until the token is dropped. Call [`wake_listeners`](Self::wake_listeners) once the
    /// shard is unlocked.
    pub(crate) fn start_drain(&self) -> TaskTrackerToken {
        self.draining.token()
    }

    pub(crate) fn has_draining(&self) -> bool {
        !self.draining.is_empty()
    }

    /// Adds `shard` and wakes the listeners if the shard is newly blocked, or updates its entry if it is already
    /// listed. Call this whenever a shard stops delivering.
    pub(crate) fn add_if_blocked(&self, shard: &Arc<Shard>) {
        let Some(blockage) = shard.blockage() else { return };
        let now = Instant::now();
        let mut blocked = lock(&self.blocked);
        if let Some(known) = blocked.get_mut(&shard.serial) {
            known.update(blockage, now);
            return;
        }
        // Prune dropped shards here, because nothing else removes entries in a pipeline without chunks.
        blocked.retain(|_, known| known.shard.strong_count() > 0);
        let entry = BlockedShard { shard: Arc::downgrade(shard), progress: blockage.progress, since: now };
        blocked.insert(shard.serial, entry);
        drop(blocked);
        self.wake_listeners();
    }

    /// Returns whether any shard may be blocked. This locks no shard, so the result may be based on stale entries.
    pub(crate) fn may_have_blocked(&self) -> bool {
        !lock(&self.blocked).is_empty()
    }

    /// Returns the blocked shards that may be waiting for an open chunk of `chunk_len` items. Also removes the entries
    /// of shards that are not blocked any more.
    pub(crate) fn waiting_for_chunk(&self, chunk_len: usize, now: Instant) -> Vec<ShardWait> {
        let mut waits = Vec::new();
        lock(&self.blocked).retain(|_, known| {
            let Some(shard) = known.shard.upgrade() else { return false };
            let Some(blockage) = shard.blockage() else { return false };
            known.update(blockage, now);
            if let Some(fit) = blockage.chunk_fit(chunk_len) {
                waits.push(ShardWait { since: known.since, fit });
            }
            true
        });
        waits
    }
}

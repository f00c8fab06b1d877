//! The shards that have a commit queued behind another one. The archive takes no item of such a shard, so that what the
//! steps before it still hold cannot fill its memory while a commit hangs (B10).

use std::{
    collections::BTreeMap,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::Context,
};

use futures::task::AtomicWaker;

use crate::util::mutex::lock;

/// See the module. Only the task of its `write` uses it.
#[derive(Debug, Default)]
pub(super) struct QueuedCommits {
    /// How many are queued, by the serial number of the shard. No count is zero.
    counts_by_shard: Mutex<BTreeMap<usize, usize>>,
    /// Every item asks, so this is outside of the lock.
    has_any: AtomicBool,
    start_waker: AtomicWaker,
}

impl QueuedCommits {
    /// Notes a commit of this shard, until the result is dropped.
    pub(super) fn add(&self, shard: usize) -> QueuedCommitGuard<'_> {
        *lock(&self.counts_by_shard).entry(shard).or_default() += 1;
        self.has_any.store(true, Relaxed);
        QueuedCommitGuard { queue: self, shard }
    }

    /// Wakes the task once a queued commit starts.
    #[inline]
    pub(super) fn register(&self, cx: &Context<'_>) {
        if self.has_any.load(Relaxed) {
            self.start_waker.register(cx.waker());
        }
    }

    #[inline]
    pub(super) fn contains(&self, shard: usize) -> bool {
        self.has_any.load(Relaxed) && lock(&self.counts_by_shard).contains_key(&shard)
    }
}

/// One of the [`QueuedCommits`].
#[derive(Debug)]
pub(super) struct QueuedCommitGuard<'a> {
    queue: &'a QueuedCommits,
    shard: usize,
}

impl Drop for QueuedCommitGuard<'_> {
    fn drop(&mut self) {
        let mut shards = lock(&self.queue.counts_by_shard);
        if let Some(count) = shards.remove(&self.shard).filter(|count| *count > 1) {
            shards.insert(self.shard, count - 1);
        }
        self.queue.has_any.store(!shards.is_empty(), Relaxed);
        drop(shards);
        self.queue.start_waker.wake();
    }
}

//! Tracks the shards that have a commit queued behind another commit.
//!
//! The archive accepts no items from such a shard. Otherwise, while a commit hangs, the items that upstream steps still
//! hold could fill the archive's memory (B10).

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

/// The number of queued commits for each shard. Used only by the task that runs `Archive::write`.
#[derive(Debug, Default)]
pub(super) struct QueuedCommits {
    /// The counts, by shard serial number. No count is zero.
    counts_by_shard: Mutex<BTreeMap<usize, usize>>,
    /// Whether any commit is queued. This is checked for every item, so it is kept outside the lock.
    has_any: AtomicBool,
    start_waker: AtomicWaker,
}

impl QueuedCommits {
    /// Counts a commit that waits behind an earlier commit of its shard, until the returned guard is dropped. The
    /// archive accepts no items from that shard meanwhile. `shard` is the shard's serial number.
    pub(super) fn add(&self, shard: usize) -> QueuedCommitGuard<'_> {
        *lock(&self.counts_by_shard).entry(shard).or_default() += 1;
        self.has_any.store(true, Relaxed);
        QueuedCommitGuard { queue: self, shard }
    }

    /// Registers the task to be woken when a queued commit starts, because the archive may then accept items from that
    /// commit's shard again.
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

/// Keeps a commit counted in [`QueuedCommits`] until the guard is dropped.
#[derive(Debug)]
pub(super) struct QueuedCommitGuard<'a> {
    queue: &'a QueuedCommits,
    shard: usize,
}

impl Drop for QueuedCommitGuard<'_> {
    /// Stops counting the commit as queued, and wakes the archive's input so that it can accept the shard's items
    /// again.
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

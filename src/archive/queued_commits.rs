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
    shards: Mutex<BTreeMap<usize, usize>>,
    /// Every item asks, so this is outside of the lock.
    has_any: AtomicBool,
    started: AtomicWaker,
}

impl QueuedCommits {
    /// Notes a commit of this shard, until the result is dropped.
    pub(super) fn add(&self, shard: usize) -> QueuedCommit<'_> {
        *lock(&self.shards).entry(shard).or_default() += 1;
        self.has_any.store(true, Relaxed);
        QueuedCommit { all: self, shard }
    }

    /// Wakes the task once a queued commit starts.
    #[inline]
    pub(super) fn register(&self, cx: &Context<'_>) {
        if self.has_any.load(Relaxed) {
            self.started.register(cx.waker());
        }
    }

    #[inline]
    pub(super) fn contains(&self, shard: usize) -> bool {
        self.has_any.load(Relaxed) && lock(&self.shards).contains_key(&shard)
    }
}

/// One of the [`QueuedCommits`].
#[derive(Debug)]
pub(super) struct QueuedCommit<'a> {
    all: &'a QueuedCommits,
    shard: usize,
}

impl Drop for QueuedCommit<'_> {
    fn drop(&mut self) {
        let mut shards = lock(&self.all.shards);
        if let Some(count) = shards.remove(&self.shard).filter(|count| *count > 1) {
            shards.insert(self.shard, count - 1);
        }
        self.all.has_any.store(!shards.is_empty(), Relaxed);
        drop(shards);
        self.all.started.wake();
    }
}

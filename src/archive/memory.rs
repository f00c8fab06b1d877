//! One bound for the files of all shards.
//!
//! **Open files get half of what the commits under way leave.** Beyond that, a shard commits early once it has its
//! share. So a shard whose commits hang never takes all. At the whole bound, the archive takes no item until a commit
//! frees memory.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll},
};

use futures::task::AtomicWaker;

use crate::config::position_sink::SinkMemory;

/// The memory of one `write`. Only its task changes it.
///
/// The fields are atomic only to make the future `Send`. With a single task, `Relaxed` suffices, a load and a store
/// need not be one operation, and `poll_capacity` need not check again after it registers its waker.
#[derive(Debug)]
pub(super) struct ArchiveMemory {
    limit: usize,
    total_bytes: AtomicUsize,
    /// The bytes of the open folds, and their number.
    open_bytes: AtomicUsize,
    open_folds: AtomicUsize,
    commits_in_flight: AtomicUsize,
    capacity_waker: AtomicWaker,
    stats: Arc<SinkMemory>,
}

impl ArchiveMemory {
    pub(super) fn new(limit: usize, stats: Arc<SinkMemory>) -> Arc<Self> {
        stats.bound.store(limit, Relaxed);
        let (total_bytes, open_bytes, open_folds, commits_in_flight, capacity_waker) = Default::default();
        Arc::new(Self { limit, total_bytes, open_bytes, open_folds, commits_in_flight, capacity_waker, stats })
    }

    /// Ready if another item may be taken. Without a commit, waiting would free nothing.
    #[inline]
    pub(super) fn poll_capacity(&self, cx: &Context<'_>) -> Poll<()> {
        if self.total_bytes.load(Relaxed) < self.limit || self.commits_in_flight.load(Relaxed) == 0 {
            return Poll::Ready(());
        }
        self.capacity_waker.register(cx.waker());
        Poll::Pending
    }

    #[inline]
    fn set_total(&self, total: usize) {
        self.total_bytes.store(total, Relaxed);
        self.stats.bytes.store(total, Relaxed);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FoldPhase {
    Open,
    Sealed,
    Committing,
}

/// The memory of one fold, until it is dropped.
#[derive(Debug)]
pub(super) struct FoldMemory {
    memory: Arc<ArchiveMemory>,
    bytes: usize,
    phase: FoldPhase,
}

impl FoldMemory {
    pub(super) fn new(memory: &Arc<ArchiveMemory>) -> Self {
        memory.open_folds.fetch_add(1, Relaxed);
        Self { memory: Arc::clone(memory), bytes: 0, phase: FoldPhase::Open }
    }

    /// Counts more bytes. Returns whether the fold has to be sealed for it.
    #[inline]
    pub(super) fn grow(&mut self, bytes: usize) -> bool {
        let memory = &*self.memory;
        // A weight of a custom encoder may be any number.
        let bytes = bytes.min(u32::MAX as usize);
        let total = memory.total_bytes.load(Relaxed) + bytes;
        memory.set_total(total);
        self.bytes += bytes;
        if self.phase != FoldPhase::Open {
            return false;
        }
        let open = memory.open_bytes.load(Relaxed) + bytes;
        memory.open_bytes.store(open, Relaxed);
        let open_limit = memory.limit.saturating_sub(total - open) / 2;
        open >= open_limit && (total >= memory.limit || self.bytes >= open_limit / memory.open_folds.load(Relaxed))
    }

    pub(super) fn seal(&mut self) {
        if self.phase == FoldPhase::Open {
            self.phase = FoldPhase::Sealed;
            self.memory.open_bytes.fetch_sub(self.bytes, Relaxed);
            self.memory.open_folds.fetch_sub(1, Relaxed);
        }
    }

    pub(super) fn start_commit(&mut self) {
        self.seal();
        self.phase = FoldPhase::Committing;
        self.memory.commits_in_flight.fetch_add(1, Relaxed);
    }

    /// The files of a commit have this size now.
    pub(super) fn resize(&mut self, bytes: usize) {
        self.memory.set_total(self.memory.total_bytes.load(Relaxed) - self.bytes + bytes);
        self.bytes = bytes;
        self.memory.capacity_waker.wake();
    }
}

impl Drop for FoldMemory {
    fn drop(&mut self) {
        self.seal();
        self.memory.commits_in_flight.fetch_sub(usize::from(self.phase == FoldPhase::Committing), Relaxed);
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[test]
    fn a_fold_is_sealed_at_its_share_of_half_the_rest_and_intake_waits_only_for_a_commit() {
        let memory = ArchiveMemory::new(1_000, Arc::default());
        let has_room = || memory.poll_capacity(&Context::from_waker(Waker::noop())).is_ready();
        let (mut large, mut small) = (FoldMemory::new(&memory), FoldMemory::new(&memory));
        assert_eq!([large.grow(490), small.grow(20), large.grow(1)], [false, false, true]);
        large.seal();
        assert_eq!([small.grow(200), small.grow(200), large.grow(100), has_room()], [false, true, false, true]);
        large.start_commit();
        assert_eq!((has_room(), memory.stats.bytes.load(Relaxed)), (false, 1_011));
        large.resize(50);
        assert!(has_room());
        drop((large, small));
        assert_eq!(
            [&memory.total_bytes, &memory.open_bytes, &memory.open_folds, &memory.commits_in_flight]
                .map(|left| left.load(Relaxed)),
            [0; 4]
        );
    }
}

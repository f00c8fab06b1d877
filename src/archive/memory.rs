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
/// need not be one operation, and `poll_room` need not check again after it registers its waker.
#[derive(Debug)]
pub(super) struct Memory {
    bound: usize,
    total: AtomicUsize,
    /// The bytes of the open folds, and their number.
    open: AtomicUsize,
    open_folds: AtomicUsize,
    commits: AtomicUsize,
    freed: AtomicWaker,
    shown: Arc<SinkMemory>,
}

impl Memory {
    pub(super) fn new(bound: usize, shown: Arc<SinkMemory>) -> Arc<Self> {
        shown.bound.store(bound, Relaxed);
        let (total, open, open_folds, commits, freed) = Default::default();
        Arc::new(Self { bound, total, open, open_folds, commits, freed, shown })
    }

    /// Ready if another item may be taken. Without a commit, waiting would free nothing.
    #[inline]
    pub(super) fn poll_room(&self, cx: &Context<'_>) -> Poll<()> {
        if self.total.load(Relaxed) < self.bound || self.commits.load(Relaxed) == 0 {
            return Poll::Ready(());
        }
        self.freed.register(cx.waker());
        Poll::Pending
    }

    #[inline]
    fn set_total(&self, total: usize) {
        self.total.store(total, Relaxed);
        self.shown.bytes.store(total, Relaxed);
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
    memory: Arc<Memory>,
    bytes: usize,
    state: FoldPhase,
}

impl FoldMemory {
    pub(super) fn new(memory: &Arc<Memory>) -> Self {
        memory.open_folds.fetch_add(1, Relaxed);
        Self { memory: Arc::clone(memory), bytes: 0, state: FoldPhase::Open }
    }

    /// Counts more bytes. Returns whether the fold has to be sealed for it.
    #[inline]
    pub(super) fn grow(&mut self, bytes: usize) -> bool {
        let memory = &*self.memory;
        // A weight of a custom encoder may be any number.
        let bytes = bytes.min(u32::MAX as usize);
        let total = memory.total.load(Relaxed) + bytes;
        memory.set_total(total);
        self.bytes += bytes;
        if self.state != FoldPhase::Open {
            return false;
        }
        let open = memory.open.load(Relaxed) + bytes;
        memory.open.store(open, Relaxed);
        let half = memory.bound.saturating_sub(total - open) / 2;
        open >= half && (total >= memory.bound || self.bytes >= half / memory.open_folds.load(Relaxed))
    }

    pub(super) fn seal(&mut self) {
        if self.state == FoldPhase::Open {
            self.state = FoldPhase::Sealed;
            self.memory.open.fetch_sub(self.bytes, Relaxed);
            self.memory.open_folds.fetch_sub(1, Relaxed);
        }
    }

    pub(super) fn begin_commit(&mut self) {
        self.seal();
        self.state = FoldPhase::Committing;
        self.memory.commits.fetch_add(1, Relaxed);
    }

    /// The files of a commit have this size now.
    pub(super) fn resize(&mut self, bytes: usize) {
        self.memory.set_total(self.memory.total.load(Relaxed) - self.bytes + bytes);
        self.bytes = bytes;
        self.memory.freed.wake();
    }
}

impl Drop for FoldMemory {
    fn drop(&mut self) {
        self.seal();
        self.memory.commits.fetch_sub(usize::from(self.state == FoldPhase::Committing), Relaxed);
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[test]
    fn a_fold_is_sealed_at_its_share_of_half_the_rest_and_intake_waits_only_for_a_commit() {
        let memory = Memory::new(1_000, Arc::default());
        let has_room = || memory.poll_room(&Context::from_waker(Waker::noop())).is_ready();
        let (mut large, mut small) = (FoldMemory::new(&memory), FoldMemory::new(&memory));
        assert_eq!([large.grow(490), small.grow(20), large.grow(1)], [false, false, true]);
        large.seal();
        assert_eq!([small.grow(200), small.grow(200), large.grow(100), has_room()], [false, true, false, true]);
        large.begin_commit();
        assert_eq!((has_room(), memory.shown.bytes.load(Relaxed)), (false, 1_011));
        large.resize(50);
        assert!(has_room());
        drop((large, small));
        assert_eq!(
            [&memory.total, &memory.open, &memory.open_folds, &memory.commits].map(|left| left.load(Relaxed)),
            [0; 4]
        );
    }
}

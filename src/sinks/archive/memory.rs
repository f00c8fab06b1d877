//! Memory accounting for an archive, with one limit for the files of all shards.
//!
//! **Open files may use half of the memory that commits in flight are not using.** Above that amount, a shard commits
//! early once it has reached its equal share. A shard whose commits hang therefore never takes all of the memory. At
//! the full limit, the archive accepts no more items until a commit frees memory.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll},
};

use futures::task::AtomicWaker;

use crate::config::position_sink::SinkMemory;

/// The memory usage of one `Archive::write` call. Only the task that runs the call modifies it.
///
/// The fields are atomic only to make the future `Send`. With a single task, `Relaxed` ordering is enough, updates can
/// use a separate load and store, and `poll_capacity` need not check again after registering its waker.
#[derive(Debug)]
pub(super) struct ArchiveMemory {
    limit: usize,
    total_bytes: AtomicUsize,
    /// The total size of the open folds.
    open_bytes: AtomicUsize,
    /// The number of open folds.
    open_folds: AtomicUsize,
    commits_in_flight: AtomicUsize,
    capacity_waker: AtomicWaker,
    stats: Arc<SinkMemory>,
}

impl ArchiveMemory {
    /// Creates the memory accounting for one `Archive::write` call, and publishes `limit`, in bytes, in the sink's
    /// statistics.
    pub(super) fn new(limit: usize, stats: Arc<SinkMemory>) -> Arc<Self> {
        stats.bound.store(limit, Relaxed);
        let (total_bytes, open_bytes, open_folds, commits_in_flight, capacity_waker) = Default::default();
        Arc::new(Self { limit, total_bytes, open_bytes, open_folds, commits_in_flight, capacity_waker, stats })
    }

    /// Returns `Ready` if the archive may accept another item.
    ///
    /// This is also the case above the limit if no commit is in flight, because waiting would then free no memory.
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

/// The phase of a fold: still accepting items, waiting to be passed to the committer, or being committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FoldPhase {
    Open,
    Sealed,
    Committing,
}

/// The memory reservation of one fold, which is released on drop.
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

    /// Adds `bytes` to the reservation. Returns `true` if the fold must be sealed and committed early to free memory.
    ///
    /// That is the case when the open folds together have reached half of the memory that sealed and committing folds
    /// are not using, and either this fold has its equal share of that half or the archive is at its limit.
    #[inline]
    pub(super) fn grow(&mut self, bytes: usize) -> bool {
        let memory = &*self.memory;
        // A custom encoder may report any size, so cap it to keep the sums from overflowing.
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

    /// Stops counting the fold (a shard's uncommitted files) as open, because it accepts no more items and is about to
    /// be committed. Its bytes still count towards the total.
    pub(super) fn seal(&mut self) {
        if self.phase == FoldPhase::Open {
            self.phase = FoldPhase::Sealed;
            self.memory.open_bytes.fetch_sub(self.bytes, Relaxed);
            self.memory.open_folds.fetch_sub(1, Relaxed);
        }
    }

    /// Seals the fold, and counts it as a commit in flight until the reservation is dropped. At the memory limit, the
    /// archive waits for capacity only while such a commit exists.
    pub(super) fn start_commit(&mut self) {
        self.seal();
        self.phase = FoldPhase::Committing;
        self.memory.commits_in_flight.fetch_add(1, Relaxed);
    }

    /// Sets the reservation of a sealed fold to `bytes`, such as the size of its encoded files, and wakes the task that
    /// waits for capacity.
    pub(super) fn resize(&mut self, bytes: usize) {
        self.memory.set_total(self.memory.total_bytes.load(Relaxed) - self.bytes + bytes);
        self.bytes = bytes;
        self.memory.capacity_waker.wake();
    }
}

impl Drop for FoldMemory {
    /// Releases the fold's share of the archive's memory, and wakes the task that waits for capacity.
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

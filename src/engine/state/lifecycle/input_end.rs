//! Signals to the later steps that a combinator such as `take_until` has ended the input of an earlier step (B9).
//!
//! A side channel is needed because the end of a stream follows its last item, so it never reaches a step that hangs
//! and takes no more items.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use crate::util::count_guard::CountGuard;

/// Counters through which the steps of one subscription announce that their input has ended.
///
/// The counters are `Relaxed` because each is read on its own: they publish no other data and guard no wake-up.
#[derive(Debug, Default)]
pub(crate) struct InputEnd {
    ended_steps: Arc<AtomicUsize>,
    pending_items: Arc<AtomicUsize>,
    busy_polls: AtomicUsize,
}

impl InputEnd {
    /// Announces that a step's input has ended, and that the step still holds `items` items. Dropping the guards
    /// withdraws the announcement, because the program may continue reading with another pipeline.
    pub(crate) fn announce(&self, items: usize) -> [CountGuard; 2] {
        self.busy_polls.fetch_add(usize::from(items > 0), Relaxed);
        [CountGuard::new(&self.ended_steps, 1), CountGuard::new(&self.pending_items, items)]
    }

    /// Returns whether any step has announced that its input has ended.
    #[inline]
    pub(crate) fn is_announced(&self) -> bool {
        self.ended_steps.load(Relaxed) > 0
    }

    /// Returns how many items are still held by the steps whose input has ended.
    pub(crate) fn pending_items(&self) -> usize {
        self.pending_items.load(Relaxed)
    }

    /// Returns a counter that keeps changing as long as a step whose input has ended still holds items and is being
    /// polled.
    pub(crate) fn busy_polls(&self) -> usize {
        self.busy_polls.load(Relaxed)
    }
}

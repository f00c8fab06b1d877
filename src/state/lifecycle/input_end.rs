//! Tells `handle` that a step such as `take_until` has ended the input of an earlier step (B9).
//!
//! The end of a stream comes after its last item, so it cannot reach a step that hangs and takes no more items.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

/// What the steps of one subscription have announced.
///
/// The counters are `Relaxed` because each is read on its own: they publish no other data and guard no wake-up.
#[derive(Debug, Default)]
pub(crate) struct InputEnd {
    ended_steps: AtomicUsize,
    pending_items: AtomicUsize,
    busy_polls: AtomicUsize,
}

impl InputEnd {
    #[inline]
    pub(crate) fn is_announced(&self) -> bool {
        self.ended_steps.load(Relaxed) > 0
    }

    /// How many items those steps still have.
    pub(crate) fn pending_items(&self) -> usize {
        self.pending_items.load(Relaxed)
    }

    /// Changes for as long as one of those steps has items and is polled.
    pub(crate) fn busy_polls(&self) -> usize {
        self.busy_polls.load(Relaxed)
    }
}

/// The announcement of one step. Dropping it withdraws it, because the program may read on with another pipeline.
#[derive(Debug)]
pub(crate) struct InputEndGuard {
    end: Arc<InputEnd>,
    items: usize,
}

impl InputEndGuard {
    pub(crate) fn new(end: &Arc<InputEnd>, items: usize) -> Self {
        end.ended_steps.fetch_add(1, Relaxed);
        end.pending_items.fetch_add(items, Relaxed);
        end.busy_polls.fetch_add(usize::from(items > 0), Relaxed);
        Self { end: Arc::clone(end), items }
    }
}

impl Drop for InputEndGuard {
    fn drop(&mut self) {
        self.end.ended_steps.fetch_sub(1, Relaxed);
        self.end.pending_items.fetch_sub(self.items, Relaxed);
    }
}

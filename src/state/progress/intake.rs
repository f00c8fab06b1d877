//! Tracks whether the sink of a pipeline still takes input.
//!
//! An error that the subscription has yielded may still be traveling to the sink. A sink that continues to take input
//! has not been stopped by that error (Z7).

use std::sync::{
    Arc, Weak,
    atomic::{AtomicU64, Ordering},
};

use tokio::task;

/// The poll count after the input has ended or yielded an error.
const STOPPED: u64 = 0;

/// Counts how often a resequencer polls its input. The shared count is odd while the resequencer waits for an item.
#[derive(Debug, Default)]
pub(crate) struct SinkIntake {
    polls: u64,
    shared: Arc<AtomicU64>,
}

impl SinkIntake {
    /// Records the start of a poll, which makes the shared count odd.
    #[inline]
    pub(crate) fn mark_waiting(&mut self) {
        self.polls += 2;
        self.shared.store(self.polls - 1, Ordering::Relaxed);
    }

    /// Records that the poll returned an item, which makes the shared count even.
    #[inline]
    pub(crate) fn mark_item_taken(&self) {
        self.shared.store(self.polls, Ordering::Relaxed);
    }

    /// Records that the input has ended or yielded an error.
    pub(crate) fn mark_stopped(&self) {
        self.shared.store(STOPPED, Ordering::Relaxed);
    }

    /// Returns a watch on this intake. Call this on the task that polls the input, because the watch stores the task's
    /// id.
    pub(crate) fn watch(&self) -> SinkIntakeWatch {
        SinkIntakeWatch { shared: Arc::downgrade(&self.shared), task: task::try_id() }
    }
}

/// The subscription's view of a [`SinkIntake`].
#[derive(Clone, Debug)]
pub(crate) struct SinkIntakeWatch {
    shared: Weak<AtomicU64>,
    task: Option<task::Id>,
}

impl SinkIntakeWatch {
    /// Returns the current poll count, or `None` if the resequencer was dropped.
    pub(crate) fn poll_count(&self) -> Option<u64> {
        self.shared.upgrade().map(|count| count.load(Ordering::Relaxed))
    }

    /// Returns whether the sink is waiting for input, or has taken an item since its poll count was `earlier`. The
    /// subscription takes that as evidence that an error which it has yielded did not stop the sink, and then settles
    /// the error's record.
    ///
    /// If the sink was dropped, returns whether the current task is the sink's task. Only in that case does the poll of
    /// the subscription show that the program has moved on to other code that takes the records.
    pub(crate) fn is_taking_input(&self, earlier: Option<u64>) -> bool {
        match self.poll_count() {
            None => self.task == task::try_id(),
            Some(count) => count % 2 == 1 || count != STOPPED && Some(count) != earlier,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Z7
    #[tokio::test]
    async fn a_sink_takes_input_while_it_waits_or_once_it_has_taken_an_item() {
        let mut intake = SinkIntake::default();
        let watch = intake.watch();
        intake.mark_waiting();
        assert!(watch.is_taking_input(watch.poll_count()));
        intake.mark_item_taken();
        let busy = watch.poll_count();
        assert!(!watch.is_taking_input(busy));
        intake.mark_waiting();
        intake.mark_item_taken();
        assert!(watch.is_taking_input(busy));
        intake.mark_waiting();
        intake.mark_stopped();
        assert!(!watch.is_taking_input(busy));
        drop(intake);
        assert!(watch.is_taking_input(busy));
        assert!(!tokio::spawn(async move { watch.is_taking_input(busy) }).await.unwrap());
    }
}

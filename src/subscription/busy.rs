//! When a subscription that has records ready is pending once, so that other futures and tasks can run.
//!
//! Records that were read ahead could otherwise block them for many seconds. A consumer that awaits lets them run by
//! itself, and must get no such pause: an idle timeout would take it for a stream without records (B12).

use tokio::time::{Duration, Instant};

use crate::util::task_mark::TaskMark;

/// The longest time for which the stream returns one item after another to a task that does not yield.
const LONGEST_BUSY: Duration = Duration::from_millis(10);

/// The time since the stream was last pending, or its task was last seen to have yielded.
#[derive(Debug, Default)]
pub(super) struct BusySpell {
    until: Option<Instant>,
    /// None before the first item, which spares a poll without any the cost of a mark.
    mark: Option<TaskMark>,
}

impl BusySpell {
    /// Whether the stream has to be pending now. Either way, a spell whose time is up is followed by a new one.
    #[inline]
    pub(super) fn take_pause(&mut self, now: Instant) -> bool {
        if now <= *self.until.get_or_insert_with(|| now + LONGEST_BUSY) {
            return false;
        }
        let has_yielded = self.mark.take().is_some_and(TaskMark::has_yielded);
        self.until = has_yielded.then(|| now + LONGEST_BUSY);
        !has_yielded
    }

    #[inline]
    pub(super) fn note_item(&mut self) {
        self.mark.get_or_insert_with(TaskMark::set);
    }
}

//! Whether the current task has gone on for long without a yield (B12).
//!
//! A stream sees time pass between its items, but not whether its consumer has computed or awaited. A needless
//! `Pending` would cut a chunk of `ready_chunks` short, or fire an idle timeout. So this asks a [`CoopSnapshot`].

use std::cell::Cell;

use tokio::{
    task::{Id, try_id},
    time::{Duration, Instant},
};

use super::coop_snapshot::CoopSnapshot;

/// The time between two checks, each of which costs some microseconds.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

thread_local! {
    /// Setting a mark outdates all others of its task, so the watches share one.
    static SHARED_SNAPSHOT: Cell<Option<SharedCoopSnapshot>> = const { Cell::new(None) };
}

#[derive(Clone, Copy)]
struct SharedCoopSnapshot {
    snapshot: CoopSnapshot,
    task: Option<Id>,
    taken_at: Instant,
}

/// Since when the task has surely not yielded. None if it has no budget that would show that.
fn running_since(now: Instant) -> Option<Instant> {
    let task = try_id();
    let shared = match SHARED_SNAPSHOT.get() {
        Some(shared) if shared.task == task && shared.snapshot.is_current() => shared,
        _ => SharedCoopSnapshot { snapshot: CoopSnapshot::try_capture()?, task, taken_at: now },
    };
    SHARED_SNAPSHOT.set(Some(shared));
    Some(shared.taken_at)
}

/// Watches the task that polls one stream.
#[derive(Debug, Default)]
pub(crate) struct StarvationWatch {
    check_at: Option<Instant>,
    /// What the last check has found.
    running_since: Option<Instant>,
}

impl StarvationWatch {
    /// True from the check that finds no yield since the one before, until the task has yielded.
    pub(crate) fn is_starving(&mut self, now: Instant) -> bool {
        if now < *self.check_at.get_or_insert_with(|| now + CHECK_INTERVAL) {
            return false;
        }
        let since = running_since(now);
        if since.is_some() && since == self.running_since {
            return true;
        }
        self.running_since = since;
        self.check_at = Some(now + CHECK_INTERVAL);
        false
    }
}

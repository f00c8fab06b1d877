//! Detects whether the current task has run for a long time without yielding (B12).
//!
//! A stream can measure the time between its items, but that does not show whether its consumer was computing or
//! awaiting. An unnecessary `Pending` would cut a `ready_chunks` chunk short, or trigger an idle timeout. This module
//! therefore uses a [`CoopSnapshot`] to check whether the task has yielded.

use std::cell::Cell;

use tokio::{
    task::{Id, try_id},
    time::{Duration, Instant},
};

use super::coop_snapshot::CoopSnapshot;

/// The interval between checks. Each check costs a few microseconds.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

thread_local! {
    /// Taking a snapshot consumes budget, which invalidates the task's other snapshots, so all watches share a single
    /// snapshot.
    static SHARED_SNAPSHOT: Cell<Option<SharedCoopSnapshot>> = const { Cell::new(None) };
}

/// The thread's latest [`CoopSnapshot`], with the task that took it and the time at which it was taken.
#[derive(Clone, Copy)]
struct SharedCoopSnapshot {
    snapshot: CoopSnapshot,
    task: Option<Id>,
    taken_at: Instant,
}

/// Returns a time since which the current task has definitely not yielded. That is the time of the shared snapshot if
/// it is still current. Otherwise this takes a new snapshot and returns `now`.
///
/// Returns `None` if the task's cooperative budget is unlimited, in which case yields cannot be detected.
fn running_since(now: Instant) -> Option<Instant> {
    let task = try_id();
    let shared = match SHARED_SNAPSHOT.get() {
        Some(shared) if shared.task == task && shared.snapshot.is_current() => shared,
        _ => SharedCoopSnapshot { snapshot: CoopSnapshot::try_capture()?, task, taken_at: now },
    };
    SHARED_SNAPSHOT.set(Some(shared));
    Some(shared.taken_at)
}

/// Detects when the task that polls a stream keeps running without yielding.
#[derive(Debug, Default)]
pub(crate) struct StarvationWatch {
    check_at: Option<Instant>,
    /// The result of `running_since` at the last check.
    running_since: Option<Instant>,
}

impl StarvationWatch {
    /// Returns whether the task has run for a whole [`CHECK_INTERVAL`] without yielding. A stream then returns
    /// `Pending`, so that other futures and tasks can run.
    ///
    /// Returns `false` until the next check is due. Once a check finds no yield since the previous check, this keeps
    /// returning `true` until the task yields.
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

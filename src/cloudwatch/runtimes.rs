//! Tracks the runtimes that drive a collector, and decides which of them reports. The logic is pure.
//!
//! Any runtime can be idle or end, so each runtime that uses the broker runs a collector task. Together, these tasks
//! must write the same lines as a single task.

use std::{collections::HashSet, time::Duration};

use tokio::{runtime, time::Instant};

/// The interval at which the statistics are read.
pub(super) const TICK: Duration = Duration::from_secs(1);

/// The runtimes whose collector task is alive.
#[derive(Default)]
pub(super) struct Runtimes {
    running: HashSet<runtime::Id>,
    /// The first of the running runtimes on which the broker connected.
    main: Option<runtime::Id>,
    last_tick: Option<Instant>,
}

impl Runtimes {
    /// Adds a runtime. Returns `true` if it is new, and so needs a task.
    pub(super) fn add(&mut self, runtime: runtime::Id) -> bool {
        self.running.insert(runtime)
    }

    /// Records that the broker has connected on `runtime`, which becomes the main runtime if there is none.
    pub(super) fn on_connect(&mut self, runtime: runtime::Id) {
        if self.is_running(runtime) {
            self.main.get_or_insert(runtime);
        }
    }

    /// Removes a runtime whose task has ended. Returns whether that task must write the last lines for publishing.
    ///
    /// Other runtimes leave these lines to the main runtime while it exists. Otherwise a program that starts a runtime
    /// for each call would write a line for each call, and wait for it.
    pub(super) fn remove(&mut self, runtime: runtime::Id) -> bool {
        self.running.remove(&runtime);
        self.main.take_if(|main| *main == runtime);
        if self.running.is_empty() {
            // The clock of the next runtime may be behind, if a test has paused and advanced this runtime's clock.
            self.last_tick = None;
        }
        self.main.is_none()
    }

    pub(super) fn is_running(&self, runtime: runtime::Id) -> bool {
        self.running.contains(&runtime)
    }

    /// Returns whether a task's tick that was scheduled for `at` counts. It does not count if another task has already
    /// covered that second.
    pub(super) fn claim_tick(&mut self, at: Instant) -> bool {
        let is_due = self.last_tick.is_none_or(|last_tick| last_tick + TICK <= at);
        if is_due {
            self.last_tick = Some(at);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // L11
    #[test]
    fn the_ticks_of_all_tasks_count_once_a_second() {
        let start = Instant::now();
        for (case, ticks, expected) in [
            ("one task", &[1_000, 2_000, 3_000][..], &[1_000, 2_000, 3_000][..]),
            ("two tasks", &[1_000, 1_400, 2_000, 2_400], &[1_000, 2_000]),
            ("an idle task catches up", &[1_000, 1_400, 2_400, 3_400, 2_000, 3_000], &[1_000, 2_400, 3_400]),
        ] {
            let mut runtimes = Runtimes::default();
            let counts = |millis: &u64| runtimes.claim_tick(start + Duration::from_millis(*millis));
            assert_eq!(ticks.iter().copied().filter(counts).collect::<Vec<_>>(), expected, "{case}");
        }
    }
}

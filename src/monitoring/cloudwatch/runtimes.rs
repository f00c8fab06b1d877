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
    /// The runtime on which the broker first connected. It may have ended.
    main: Option<runtime::Id>,
    /// The last tick that counted, and the runtime of its task.
    last_tick: Option<(Instant, runtime::Id)>,
}

impl Runtimes {
    /// Adds a runtime. Returns `true` if it is new, and so needs a task.
    pub(super) fn add(&mut self, runtime: runtime::Id) -> bool {
        self.running.insert(runtime)
    }

    /// Records that the broker has connected on `runtime`. The first such runtime is the main runtime.
    pub(super) fn on_connect(&mut self, runtime: runtime::Id) {
        self.main.get_or_insert(runtime);
    }

    pub(super) fn is_main(&self, runtime: runtime::Id) -> bool {
        self.main == Some(runtime)
    }

    /// Removes a runtime whose task has ended. Returns whether that task must write the last lines for publishing.
    ///
    /// Other runtimes leave these lines to the main runtime while it exists. Otherwise a program that starts a runtime
    /// for each call would write a line for each call, and wait for it.
    pub(super) fn remove(&mut self, runtime: runtime::Id) -> bool {
        self.running.remove(&runtime);
        // A short-lived runtime has not covered the earlier ticks that an idle runtime has missed, so let those count.
        self.last_tick.take_if(|(_, owner)| *owner == runtime);
        self.main.is_none_or(|main| !self.is_running(main))
    }

    pub(super) fn is_running(&self, runtime: runtime::Id) -> bool {
        self.running.contains(&runtime)
    }

    /// Returns whether the tick of `runtime` that was scheduled for `at` counts. It does not count if a running task
    /// has already covered that second. A last tick after `now` covers nothing, because it comes from another clock,
    /// which a test has paused and advanced.
    pub(super) fn claim_tick(&mut self, runtime: runtime::Id, at: Instant, now: Instant) -> bool {
        let is_due = self.last_tick.is_none_or(|(last_tick, _)| last_tick + TICK <= at || now < last_tick);
        if is_due {
            self.last_tick = Some((at, runtime));
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // L11
    #[tokio::test]
    async fn the_ticks_of_all_tasks_count_once_a_second() {
        let (start, runtime) = (Instant::now(), runtime::Handle::current().id());
        for (case, ticks, expected) in [
            ("one task", &[1_000, 2_000, 3_000][..], &[1_000, 2_000, 3_000][..]),
            ("two tasks", &[1_000, 1_400, 2_000, 2_400], &[1_000, 2_000]),
            ("an idle task catches up", &[1_000, 1_400, 2_400, 3_400, 2_000, 3_000], &[1_000, 2_400, 3_400]),
            ("another clock is ahead", &[600_000, 1_000, 2_000], &[600_000, 1_000, 2_000]),
        ] {
            let mut runtimes = Runtimes::default();
            let counts =
                |millis: &u64| runtimes.claim_tick(runtime, start + Duration::from_millis(*millis), start + 4 * TICK);
            assert_eq!(ticks.iter().copied().filter(counts).collect::<Vec<_>>(), expected, "{case}");
        }
    }
}

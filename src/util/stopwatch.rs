//! Measures the total time during which at least one of several guards is held.

use std::sync::{Arc, Mutex};

use tokio::time::{Duration, Instant};

use super::mutex::lock;

/// A stopwatch that runs while at least one [`StopwatchGuard`] exists.
#[derive(Debug, Default)]
pub(crate) struct Stopwatch(Arc<Mutex<StopwatchState>>);

#[derive(Debug, Default)]
struct StopwatchState {
    guards: usize,
    running_since: Option<Instant>,
    accumulated: Duration,
}

impl StopwatchState {
    fn total(&self) -> Duration {
        self.accumulated + self.running_since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

impl Stopwatch {
    /// Starts the stopwatch if it is not already running, and returns a guard that keeps it running.
    pub(crate) fn start(&self) -> StopwatchGuard {
        let mut state = lock(&self.0);
        state.guards += 1;
        state.running_since.get_or_insert_with(Instant::now);
        StopwatchGuard(Arc::clone(&self.0))
    }

    /// Returns the total running time, including the current period.
    pub(crate) fn total(&self) -> Duration {
        lock(&self.0).total()
    }
}

/// Keeps its stopwatch running until it is dropped.
#[derive(Debug)]
pub(crate) struct StopwatchGuard(Arc<Mutex<StopwatchState>>);

impl Drop for StopwatchGuard {
    /// Releases this guard. Dropping the last guard stops the stopwatch, and adds the current period to its total.
    fn drop(&mut self) {
        let mut state = lock(&self.0);
        state.guards -= 1;
        if state.guards == 0 {
            state.accumulated = state.total();
            state.running_since = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn laps_that_overlap_count_once() {
        let watch = Stopwatch::default();
        let mut laps = Vec::new();
        for (open, expected) in [(0, 0), (1, 1), (2, 2), (1, 3), (0, 3), (1, 4)] {
            laps.resize_with(open, || watch.start());
            sleep(Duration::from_secs(1)).await;
            assert_eq!(watch.total().as_secs(), expected);
        }
    }
}

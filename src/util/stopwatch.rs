//! The total time for which any of several holders was in some state.

use std::sync::{Arc, Mutex};

use tokio::time::{Duration, Instant};

use super::mutex::lock;

/// Runs while at least one [`Lap`] lives.
#[derive(Debug, Default)]
pub(crate) struct Stopwatch(Arc<Mutex<Laps>>);

#[derive(Debug, Default)]
struct Laps {
    open: usize,
    running_since: Option<Instant>,
    earlier: Duration,
}

impl Laps {
    fn total(&self) -> Duration {
        self.earlier + self.running_since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

impl Stopwatch {
    pub(crate) fn start(&self) -> Lap {
        let mut laps = lock(&self.0);
        laps.open += 1;
        laps.running_since.get_or_insert_with(Instant::now);
        Lap(Arc::clone(&self.0))
    }

    pub(crate) fn total(&self) -> Duration {
        lock(&self.0).total()
    }
}

/// Keeps its stopwatch running until it is dropped.
#[derive(Debug)]
pub(crate) struct Lap(Arc<Mutex<Laps>>);

impl Drop for Lap {
    fn drop(&mut self) {
        let mut laps = lock(&self.0);
        laps.open -= 1;
        if laps.open == 0 {
            laps.earlier = laps.total();
            laps.running_since = None;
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

//! An uplink whose bandwidth the requests share equally.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use tokio::time::{Duration, Instant, sleep};

const TICK_MILLIS: usize = 20;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Line {
    bytes_per_tick: AtomicUsize,
    requests: AtomicUsize,
}

impl Line {
    pub(crate) fn set_kbit_per_second(&self, kbit: usize) {
        self.bytes_per_tick.store(kbit * TICK_MILLIS / 8, Relaxed);
    }

    /// Sends a request. Returns whether it has arrived before its timeout.
    pub(super) async fn carry(&self, mut bytes: usize, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        self.requests.fetch_add(1, Relaxed);
        while bytes > 0 && Instant::now() < deadline {
            sleep(Duration::from_millis(TICK_MILLIS as u64)).await;
            bytes = bytes.saturating_sub(self.bytes_per_tick.load(Relaxed) / self.requests.load(Relaxed));
        }
        self.requests.fetch_sub(1, Relaxed);
        bytes == 0
    }
}

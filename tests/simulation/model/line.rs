//! An uplink whose bandwidth the requests share equally.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use tokio::time::{Duration, Instant, sleep};

/// The default of `call_timeout`.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

const TICK_MILLIS: usize = 20;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Line {
    bytes_per_tick: AtomicUsize,
    requests: AtomicUsize,
    has_gateway: AtomicBool,
}

impl Line {
    pub(crate) fn set_kbit_per_second(&self, kbit: usize) {
        self.bytes_per_tick.store(kbit * TICK_MILLIS / 8, Relaxed);
    }

    pub(super) fn add_gateway(&self) {
        self.has_gateway.store(true, Relaxed);
    }

    pub(super) fn has_gateway(&self) -> bool {
        self.has_gateway.load(Relaxed)
    }

    /// Sends a request. Returns whether it has arrived before its timeout.
    pub(super) async fn carry(&self, mut bytes: usize) -> bool {
        let deadline = Instant::now() + CALL_TIMEOUT;
        self.requests.fetch_add(1, Relaxed);
        while bytes > 0 && Instant::now() < deadline {
            sleep(Duration::from_millis(TICK_MILLIS as u64)).await;
            bytes = bytes.saturating_sub(self.bytes_per_tick.load(Relaxed) / self.requests.load(Relaxed));
        }
        self.requests.fetch_sub(1, Relaxed);
        bytes == 0
    }
}

//! Adapts how long the pool waits before checking a silent client, based on recent response latencies (L3).

use std::sync::Mutex;

use tokio::time::{Duration, Instant};

use crate::util::mutex::lock;

/// A silence that exceeds the minimum silence threshold by this margin indicates a slow service, because not even the
/// probe got an earlier response.
const SLOW_RESPONSE_MARGIN: Duration = Duration::from_millis(400);

/// A response within this time shows that the service is no longer slow.
const FAST_RESPONSE_TIME: Duration = Duration::from_millis(500);

/// How long a slow response, read or upload affects the pool's behavior.
const SLOWNESS_TTL: Duration = Duration::from_mins(1);

const MAX_SILENCE_THRESHOLD: Duration = Duration::from_mins(1);

/// Tracks recent latencies to decide how long a client may be silent before it gets a liveness check. The threshold
/// grows while the service is slow, because each check would cost a new connection.
#[derive(Debug, Default)]
pub(super) struct PoolLatencyTracker {
    min_threshold: Duration,
    /// The length of the last silence that ended in a slow response, and when that response arrived.
    last_slow_response: Mutex<Option<(Duration, Instant)>>,
    /// When an upload was last slow, or was aborted because its client was evicted.
    slow_upload_at: Mutex<Option<Instant>>,
    /// When a hedged read last showed that the service is slow.
    slow_read_at: Mutex<Option<Instant>>,
}

impl PoolLatencyTracker {
    /// Creates a latency tracker for an HTTP client pool. `min_threshold` is how long a client may wait for data before
    /// it gets a liveness check, while the service is not slow.
    pub(super) fn new(min_threshold: Duration) -> Self {
        Self { min_threshold, ..Self::default() }
    }

    /// Returns how long a client may be silent before it gets a liveness check. After a recent slow response, this is
    /// 1.5 times that response's silence, up to `MAX_SILENCE_THRESHOLD`. Otherwise it is the minimum threshold.
    pub(super) fn silence_threshold(&self, now: Instant) -> Duration {
        let recent = lock(&self.last_slow_response).filter(|(_, at)| now < *at + SLOWNESS_TTL);
        recent.map_or(self.min_threshold, |(silence, _)| MAX_SILENCE_THRESHOLD.min(silence * 3 / 2))
    }

    /// Records a response to a request sent at `sent_at`, which ended a `silence` on its connection. A fast response
    /// resets the silence threshold, and a slow response raises it or marks uploads as slow. The threshold is how long
    /// a pooled client may wait for data before it gets a liveness check.
    ///
    /// Only the part of the silence after `sent_at` counts, because earlier silence is no evidence that the service is
    /// slow.
    pub(super) fn record_response(&self, silence: Duration, sent_at: Instant, is_upload: bool) {
        let elapsed = sent_at.elapsed();
        if elapsed < FAST_RESPONSE_TIME {
            *lock(&self.last_slow_response) = None;
        } else if is_upload && elapsed > self.min_threshold {
            self.record_slow_upload();
        } else if silence.min(elapsed) > self.min_threshold + SLOW_RESPONSE_MARGIN {
            *lock(&self.last_slow_response) = Some((silence.min(elapsed), Instant::now()));
        }
    }

    pub(super) fn record_slow_upload(&self) {
        *lock(&self.slow_upload_at) = Some(Instant::now());
    }

    pub(super) fn record_slow_read(&self) {
        *lock(&self.slow_read_at) = Some(Instant::now());
    }

    /// Returns whether reads were recently slow. If so, a read without a response is probably just slow too, and
    /// hedging it would only add load.
    pub(super) fn are_reads_slow(&self) -> bool {
        lock(&self.slow_read_at).is_some_and(|at| at.elapsed() < SLOWNESS_TTL)
    }

    /// Returns whether an upload was recently slow or aborted. If so, a silent client with an upload in flight may just
    /// be slow. A probe queues behind the upload, so it cannot distinguish a slow connection from a dead connection.
    pub(super) fn are_uploads_slow(&self) -> bool {
        lock(&self.slow_upload_at).is_some_and(|at| at.elapsed() < SLOWNESS_TTL)
    }
}

//! How long a pool waits for a silent client, from what its recent responses have shown (L3).

use std::sync::Mutex;

use tokio::time::{Duration, Instant};

use crate::util::mutex::lock;

/// A silence that is this much longer than the least patience shows a slow service: not even a probe has ended it.
const SLOW_RESPONSE_MARGIN: Duration = Duration::from_millis(400);

/// A response within this time shows that the service is no longer slow.
const FAST_RESPONSE_TIME: Duration = Duration::from_millis(500);

/// How long a slow response or upload is remembered.
const SLOWNESS_TTL: Duration = Duration::from_mins(1);

const MAX_SILENCE_THRESHOLD: Duration = Duration::from_mins(1);

/// How long a member may be silent before it is checked. The time grows while the service is slow, because each check
/// would cost a connection.
#[derive(Debug)]
pub(super) struct PoolLatencyTracker {
    min_threshold: Duration,
    /// The last silence that a slow response has ended, and when.
    last_slow_response: Mutex<Option<(Duration, Instant)>>,
    /// When an upload was last slow or cut off.
    slow_upload_at: Mutex<Option<Instant>>,
    /// When repeating a read last showed that the service is slow.
    slow_read_at: Mutex<Option<Instant>>,
}

impl PoolLatencyTracker {
    pub(super) fn new(min_threshold: Duration) -> Self {
        Self {
            min_threshold,
            last_slow_response: Mutex::default(),
            slow_upload_at: Mutex::default(),
            slow_read_at: Mutex::default(),
        }
    }

    pub(super) fn silence_threshold(&self, now: Instant) -> Duration {
        let recent = lock(&self.last_slow_response).filter(|(_, at)| now < *at + SLOWNESS_TTL);
        recent.map_or(self.min_threshold, |(silence, _)| MAX_SILENCE_THRESHOLD.min(silence * 3 / 2))
    }

    /// Notes a silence that the response to a request has ended. The time before that request proves no slowness.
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

    /// Whether a read without a response is likely to be slow, so that repeating it would only add load.
    pub(super) fn are_reads_slow(&self) -> bool {
        lock(&self.slow_read_at).is_some_and(|at| at.elapsed() < SLOWNESS_TTL)
    }

    /// Whether a silent member that uploads may only be slow. A probe waits behind an upload, so it cannot tell.
    pub(super) fn are_uploads_slow(&self) -> bool {
        lock(&self.slow_upload_at).is_some_and(|at| at.elapsed() < SLOWNESS_TTL)
    }
}

//! How long a pool waits for a silent client, from what its recent responses have shown (L3).

use std::sync::Mutex;

use tokio::time::{Duration, Instant};

use crate::util::mutex::lock;

/// A silence that is this much longer than the least patience shows a slow service: not even a probe has ended it.
const SLOW_BY: Duration = Duration::from_millis(400);

/// A response within this time shows that the service is no longer slow.
const FAST: Duration = Duration::from_millis(500);

/// How long a slow response or upload is remembered.
const MEMORY: Duration = Duration::from_mins(1);

const MOST_PATIENCE: Duration = Duration::from_mins(1);

/// How long a member may be silent before it is checked. The time grows while the service is slow, because each check
/// would cost a connection.
#[derive(Debug)]
pub(super) struct Patience {
    least: Duration,
    /// The last silence that a slow response has ended, and when.
    slowness: Mutex<Option<(Duration, Instant)>>,
    /// When an upload was last slow or cut off.
    slow_upload: Mutex<Option<Instant>>,
    /// When repeating a read last showed that the service is slow.
    slow_read: Mutex<Option<Instant>>,
}

impl Patience {
    pub(super) fn new(least: Duration) -> Self {
        Self { least, slowness: Mutex::default(), slow_upload: Mutex::default(), slow_read: Mutex::default() }
    }

    pub(super) fn at(&self, now: Instant) -> Duration {
        let recent = lock(&self.slowness).filter(|(_, at)| now < *at + MEMORY);
        recent.map_or(self.least, |(silence, _)| MOST_PATIENCE.min(silence * 3 / 2))
    }

    /// Notes a silence that the response to a request has ended. The time before that request proves no slowness.
    pub(super) fn note(&self, silence: Duration, sent_at: Instant, is_upload: bool) {
        let took = sent_at.elapsed();
        if took < FAST {
            *lock(&self.slowness) = None;
        } else if is_upload && took > self.least {
            self.note_slow_upload();
        } else if silence.min(took) > self.least + SLOW_BY {
            *lock(&self.slowness) = Some((silence.min(took), Instant::now()));
        }
    }

    pub(super) fn note_slow_upload(&self) {
        *lock(&self.slow_upload) = Some(Instant::now());
    }

    pub(super) fn note_slow_read(&self) {
        *lock(&self.slow_read) = Some(Instant::now());
    }

    /// Whether a read without a response is likely to be slow, so that repeating it would only add load.
    pub(super) fn are_reads_slow(&self) -> bool {
        lock(&self.slow_read).is_some_and(|at| at.elapsed() < MEMORY)
    }

    /// Whether a silent member that uploads may only be slow. A probe waits behind an upload, so it cannot tell.
    pub(super) fn are_uploads_slow(&self) -> bool {
        lock(&self.slow_upload).is_some_and(|at| at.elapsed() < MEMORY)
    }
}

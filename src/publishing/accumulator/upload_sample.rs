//! The size and the duration of an answered request, from which the upload window estimates the line.

use std::time::Duration;

/// A call that fails after this long has probably timed out.
pub(super) const SLOW_CALL_THRESHOLD: Duration = Duration::from_secs(5);

/// What an answered request shows of the line.
#[derive(Clone, Copy, Debug)]
pub(super) struct UploadSample {
    pub(super) bytes: usize,
    /// The bytes of other requests that were both sent and answered while this one was under way.
    pub(super) concurrent_bytes: usize,
    /// The bytes of later requests that are still under way.
    pub(super) later_bytes: usize,
    /// The most bytes that are known to have shared the line during this request, with its own bytes.
    pub(super) peak_load: usize,
    pub(super) elapsed: Duration,
}

//! The size and duration of a successful request, from which the upload window estimates the uplink's bandwidth.

use std::time::Duration;

/// The duration from which a call counts as slow. A call that fails after this long has probably timed out.
pub(super) const SLOW_CALL_THRESHOLD: Duration = Duration::from_secs(5);

/// The measurements of one successful request.
#[derive(Clone, Copy, Debug)]
pub(super) struct UploadSample {
    pub(super) bytes: usize,
    /// The bytes of other requests that were both sent and completed while this request was in flight.
    pub(super) concurrent_bytes: usize,
    /// The bytes of later requests that are still in flight.
    pub(super) later_bytes: usize,
    /// The most bytes known to have shared the uplink during this request, including the request itself.
    pub(super) peak_load: usize,
    pub(super) elapsed: Duration,
}

//! The grace period for a stream that the service does not find. The logic is pure: callers pass the time in.
//!
//! After CreateStream, some Kinesis hosts do not find the new stream for several seconds. A producer that gave up at
//! the first `ResourceNotFoundException` would lose its first records.

use tokio::time::{Duration, Instant};

/// How long a stream may be continuously missing before its records fail. A few seconds are enough for a new stream to
/// appear, and short enough to report a mistyped name promptly.
pub(super) const NOT_FOUND_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// The grace period restarts if the last "not found" response is this old. It is longer than any backoff between
/// attempts.
const RESET_AFTER_IDLE: Duration = Duration::from_secs(30);

/// Tracks how long a stream has been missing, to tell a newly created stream from a stream that does not exist.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct MissingStream {
    /// The times of the first and the latest "not found" response since the last successful call.
    missing: Option<(Instant, Instant)>,
}

impl MissingStream {
    /// Records a successful call, so that the next "not found" response starts a new grace period.
    pub(super) fn on_found(&mut self) {
        self.missing = None;
    }

    /// Records a "not found" response. Returns `true` if the grace period is over, so that the failure is permanent.
    pub(super) fn on_not_found(&mut self, now: Instant) -> bool {
        let before = self.missing.filter(|(_, last)| now < *last + RESET_AFTER_IDLE);
        let since = before.map_or(now, |(since, _)| since);
        self.missing = Some((since, now));
        now >= since + NOT_FOUND_GRACE_PERIOD
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // P4
    #[test]
    fn a_stream_is_missing_once_it_was_not_found_for_some_seconds_without_an_answer() {
        let (start, mut stream) = (Instant::now(), MissingStream::default());
        // Seconds, whether the stream answered (or was not found), and whether it is given up.
        let table = [(0, false, false), (4, false, false), (4, true, false), (6, false, false), (10, false, false)];
        for (seconds, answers, gives_up) in table {
            let now = start + Duration::from_secs(seconds);
            if answers {
                stream.on_found();
            } else {
                assert_eq!(stream.on_not_found(now), gives_up, "{seconds} s");
            }
        }
        assert!(stream.on_not_found(start + Duration::from_secs(11)));
        // After a while without a request, the stream gets its time again.
        assert!(!stream.on_not_found(start + Duration::from_secs(41)));
    }
}

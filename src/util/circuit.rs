//! A circuit breaker that blocks further calls for a backoff period after a failed call. The logic is pure: callers
//! pass the time in.
//!
//! The caller decides which failures count and how long each backoff is, because both depend on the kind of call.

use std::time::Duration;

use tokio::time::Instant;

/// A circuit breaker that tracks consecutive failures and the time of the next retry. It starts closed, which allows
/// calls.
#[derive(Debug, Default)]
pub(crate) struct Circuit(Option<OpenCircuit>);

/// The state of an open circuit: a failure was recorded, and no call has succeeded since.
#[derive(Clone, Copy, Debug)]
struct OpenCircuit {
    last_failure_at: Instant,
    retry_at: Instant,
    /// The number of consecutive failures.
    failures: u32,
}

impl Circuit {
    /// Returns whether the circuit is closed: the last call succeeded, or no failure has been recorded yet.
    pub(crate) fn is_closed(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the earliest time for the next call, which may be in the past. Returns `None` if the circuit is closed.
    pub(crate) fn retry_at(&self) -> Option<Instant> {
        self.0.map(|open| open.retry_at)
    }

    /// Returns the end of the current backoff, or `None` if a call is allowed at `now`.
    pub(crate) fn open_until(&self, now: Instant) -> Option<Instant> {
        self.retry_at().filter(|retry_at| now < *retry_at)
    }

    /// Returns whether the circuit is open and its last failure was recorded after `sent_at`. This lets a caller count
    /// the failures of concurrent calls only once.
    pub(crate) fn failed_since(&self, sent_at: Instant) -> bool {
        self.0.is_some_and(|open| sent_at < open.last_failure_at)
    }

    /// Records a failure and opens the circuit. `backoff` receives the number of consecutive failures, including this
    /// failure, and returns the delay before the next call.
    pub(crate) fn on_failure(&mut self, now: Instant, backoff: impl FnOnce(u32) -> Duration) {
        let failures = self.0.map_or(0, |open| open.failures).saturating_add(1);
        self.0 = Some(OpenCircuit { last_failure_at: now, retry_at: now + backoff(failures), failures });
    }

    /// Closes the circuit after a success.
    pub(crate) fn on_success(&mut self) {
        self.0 = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_opens_with_a_failure_and_closes_with_a_success() {
        let (mut circuit, start) = (Circuit::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        assert!(circuit.is_closed());
        for failures in 1..4 {
            circuit.on_failure(start, |count| Duration::from_secs(count.into()));
            assert_eq!(circuit.retry_at(), Some(at(failures)));
        }
        assert_eq!([2, 3].map(|seconds| circuit.open_until(at(seconds))), [Some(at(3)), None]);
        circuit.on_success();
        assert_eq!((circuit.is_closed(), circuit.retry_at()), (true, None));
    }

    #[test]
    fn a_call_sent_before_the_last_failure_is_known() {
        let (mut circuit, start) = (Circuit::default(), Instant::now());
        let later = start + Duration::from_millis(1);
        assert!(!circuit.failed_since(start));
        circuit.on_failure(later, |_| Duration::ZERO);
        assert_eq!((circuit.failed_since(start), circuit.failed_since(later)), (true, false));
    }
}

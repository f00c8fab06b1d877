//! Decides when dead letters may be written after failed writes. The logic is pure: callers pass the time in.
//!
//! **A failed write usually points to a problem with the destination, not with the dead letter.** So all dead letters
//! wait for the backoff, and then a single write goes first. A dead letter whose write failed moves to the end of the
//! queue, so that it cannot block the others. A missing stream or permission is retried once a minute.
//!
//! A record that the service rejects would be rejected every time. It is not retried, and the subscription yields an
//! error that carries the record.

use std::time::Duration;

use tokio::time::Instant;

use crate::{
    error::service::FailureKind,
    util::{backoff::exponential_backoff, circuit::Circuit},
};

const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_mins(1);

/// The maximum number of writes in flight. A shard accepts a thousand records per second, and a write takes about ten
/// milliseconds.
const MAX_CONCURRENT_WRITES: usize = 16;

/// A circuit breaker for dead-letter writes, with exponential backoff.
#[derive(Debug, Default)]
pub(super) struct WriteCircuit(Circuit);

impl WriteCircuit {
    /// Returns how many writes may be in flight at `now`: the maximum while the circuit is closed, none during a
    /// backoff, and one after the backoff.
    pub(super) fn concurrency_limit(&self, now: Instant) -> usize {
        if self.0.is_closed() { MAX_CONCURRENT_WRITES } else { usize::from(self.0.open_until(now).is_none()) }
    }

    /// Returns the time at which the backoff ends, or `None` if the circuit is closed.
    pub(super) fn retry_at(&self) -> Option<Instant> {
        self.0.retry_at()
    }

    /// Records a successful write, which closes the circuit.
    pub(super) fn on_success(&mut self) {
        self.0.on_success();
    }

    /// Records the failure of a write that was sent at `sent_at`, and starts a backoff. Failures of writes that were in
    /// flight together count only once.
    pub(super) fn on_failure(&mut self, kind: FailureKind, sent_at: Instant, now: Instant) {
        if self.0.failed_since(sent_at) {
            return;
        }
        self.0.on_failure(now, |failures| match kind {
            // An operator has to create the stream or grant the permission, so retrying sooner would not help.
            FailureKind::NotFound | FailureKind::Denied => MAX_BACKOFF,
            _ => exponential_backoff(INITIAL_BACKOFF, MAX_BACKOFF, failures),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pauses(kinds: &[FailureKind]) -> Vec<u64> {
        let (mut circuit, mut now) = (WriteCircuit::default(), Instant::now());
        let fail = |kind: &FailureKind| {
            circuit.on_failure(*kind, now, now);
            let pause = circuit.retry_at().unwrap() - now;
            now += pause;
            pause.as_secs()
        };
        kinds.iter().map(fail).collect()
    }

    // A7
    #[test]
    fn the_pause_after_failed_writes_doubles_from_a_second_to_a_minute() {
        assert_eq!(pauses(&[FailureKind::Throttled; 8]), [1, 2, 4, 8, 16, 32, 60, 60]);
        assert_eq!(pauses(&[FailureKind::Unreachable, FailureKind::Other, FailureKind::NotReady]), [1, 2, 4]);
    }

    // A7
    #[test]
    fn a_missing_stream_or_permission_is_retried_once_a_minute() {
        assert_eq!(pauses(&[FailureKind::NotFound, FailureKind::Denied, FailureKind::Other]), [60, 60, 4]);
    }

    // A7
    #[test]
    fn concurrent_failures_count_once_and_a_single_write_goes_first() {
        let (mut circuit, start) = (WriteCircuit::default(), Instant::now());
        let at = |millis| start + Duration::from_millis(millis);
        assert_eq!((circuit.concurrency_limit(start), circuit.retry_at()), (16, None));
        for failed_at in 10..26 {
            circuit.on_failure(FailureKind::Throttled, start, at(failed_at));
        }
        assert_eq!(circuit.retry_at(), Some(at(1_010)));
        assert_eq!([1_009, 1_010, 5_000].map(|millis| circuit.concurrency_limit(at(millis))), [0, 1, 1]);
        circuit.on_failure(FailureKind::Throttled, at(1_010), at(1_020));
        assert_eq!(circuit.retry_at(), Some(at(3_020)));
        circuit.on_success();
        assert_eq!((circuit.concurrency_limit(at(1_030)), circuit.retry_at()), (16, None));
    }
}

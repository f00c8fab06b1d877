//! Tracks the sink failures of one shard that only an operator can fix (X2). The logic is pure: callers pass the time
//! in.
//!
//! Failures are tracked per shard, because the other shards may write to destinations that work.

use tokio::time::{Duration, Instant};

use crate::{error::KinesisError, monitoring::status::stats::OngoingFailure};

/// A series of sink failures since the last success.
#[derive(Debug)]
pub(super) struct LastingSinkFailure {
    since: Instant,
    /// When the failure was last reported to the stream. Before the first report, the time of the first failure.
    reported_at: Instant,
    failures: u32,
    last_error: KinesisError,
}

impl LastingSinkFailure {
    /// Adds a failure to the series in `failure`, or starts a new series. `make_error` builds the error from the number
    /// of consecutive failures.
    ///
    /// Returns the error and the duration of the series once per `report_interval`, when it is time to report them.
    pub(super) fn record(
        failure: &mut Option<Self>,
        make_error: impl FnOnce(u32) -> KinesisError,
        report_interval: Duration,
        now: Instant,
    ) -> Option<OngoingFailure> {
        let (since, reported_at, earlier_count) =
            failure.take().map_or((now, now, 0), |previous| (previous.since, previous.reported_at, previous.failures));
        let (failures, is_due) = (earlier_count.saturating_add(1), now >= reported_at + report_interval);
        let reported_at = if is_due { now } else { reported_at };
        let failure = failure.insert(Self { since, reported_at, failures, last_error: make_error(failures) });
        is_due.then(|| failure.ongoing(now))
    }

    /// Returns whether the last failure was a failed claim. A successful claim clears only this kind of failure,
    /// because it does not prove that writes work.
    pub(super) fn is_claim_failure(&self) -> bool {
        matches!(self.last_error, KinesisError::Resume { .. })
    }

    pub(super) fn ongoing(&self, now: Instant) -> OngoingFailure {
        OngoingFailure { error: self.last_error.clone(), lasted: now - self.since, needs_person: true }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // X2
    #[test]
    fn a_denial_is_told_once_per_patience() {
        let (mut denial, start) = (None, Instant::now());
        for (second, lasted) in [(5, None), (124, None), (130, Some(125)), (249, None), (250, Some(245))] {
            let now = start + Duration::from_secs(second);
            let told =
                LastingSinkFailure::record(&mut denial, |_| KinesisError::NotConnected, Duration::from_mins(2), now);
            assert_eq!(told.map(|failure| failure.lasted.as_secs()), lasted, "{second}");
        }
    }
}

//! Failures of the sink for one shard that only a person can end (X2): pure, with the time passed in.
//!
//! The failures count by shard, because the other shards may write to places that are in order.

use tokio::time::{Duration, Instant};

use crate::{error::KinesisError, status::stats::OngoingFailure};

/// The failures since the last success.
#[derive(Debug)]
pub(super) struct LastingSinkFailure {
    since: Instant,
    /// When the stream was told last, or the first failure.
    reported_at: Instant,
    failures: u32,
    last_error: KinesisError,
}

impl LastingSinkFailure {
    /// Notes a failure, which `error` makes of the number of failures in a row. Returns it with its age once per
    /// patience.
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

    /// Whether a claim that succeeds ends it. That says nothing about writes.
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

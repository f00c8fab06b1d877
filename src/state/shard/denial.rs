//! Failures of the sink for one shard that only a person can end (X2): pure, with the time passed in.
//!
//! The failures count by shard, because the other shards may write to places that are in order.

use tokio::time::{Duration, Instant};

use crate::{error::KinesisError, status::stats::OngoingFailure};

/// The failures since the last success.
#[derive(Debug)]
pub(super) struct Denial {
    since: Instant,
    /// When the stream was told last, or the first failure.
    told_at: Instant,
    failures: u32,
    last: KinesisError,
}

impl Denial {
    /// Notes a failure, which `error` makes of the number of failures in a row. Returns it with its age once per
    /// patience.
    pub(super) fn note(
        denial: &mut Option<Self>,
        error: impl FnOnce(u32) -> KinesisError,
        patience: Duration,
        now: Instant,
    ) -> Option<OngoingFailure> {
        let (since, told_at, before) =
            denial.take().map_or((now, now, 0), |was| (was.since, was.told_at, was.failures));
        let (failures, is_due) = (before.saturating_add(1), now >= told_at + patience);
        let told_at = if is_due { now } else { told_at };
        let denial = denial.insert(Self { since, told_at, failures, last: error(failures) });
        is_due.then(|| denial.ongoing(now))
    }

    /// Whether a claim that succeeds ends it. That says nothing about writes.
    pub(super) fn is_of_claim(&self) -> bool {
        matches!(self.last, KinesisError::Resume { .. })
    }

    pub(super) fn ongoing(&self, now: Instant) -> OngoingFailure {
        OngoingFailure { error: self.last.clone(), lasted: now - self.since, needs_person: true }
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
            let told = Denial::note(&mut denial, |_| KinesisError::NotConnected, Duration::from_mins(2), now);
            assert_eq!(told.map(|failure| failure.lasted.as_secs()), lasted, "{second}");
        }
    }
}

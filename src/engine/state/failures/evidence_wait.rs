//! Tracks the records of one function that wait for evidence, and decides when a probe has to bring it (B3). The logic
//! is pure: callers pass the time in.

use tokio::time::{Duration, Instant};

use crate::{
    config::timing::REPEAT_PROBE_INTERVAL,
    engine::state::{failures::evidence::UserFunction, progress::stage::ResequenceStage},
    types::id::ShardId,
};

/// The code that a probe has to test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProbeTarget {
    pub(crate) function: UserFunction,
    /// The number of resequencers before the function.
    pub(crate) stage: ResequenceStage,
    /// Whether the probe has to wait for the records in flight. It need not if the failing records wait in a step.
    pub(crate) needs_drain: bool,
}

/// A request to deliver an acknowledged record again, because failing records block `shard`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ProbeRequest {
    pub(crate) shard: ShardId,
    pub(crate) target: ProbeTarget,
    /// How many earlier requests have not got a probe to the function.
    pub(crate) misses: usize,
}

/// Where the evidence for a waiting record can come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum EvidenceSource {
    /// The record's shard can deliver new records.
    NewRecord,
    /// The record blocks this shard.
    Probe(ShardId, ProbeTarget),
    /// The record blocks its shard, and the pipeline must not get a probe.
    Nowhere,
}

/// How long records have waited although no new record could bring evidence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct WaitStatus {
    pub(crate) blocked_for: Duration,
    /// How long the subscription has not been polled, as after `take`, so that it could deliver nothing.
    pub(crate) unpolled_for: Duration,
    /// Whether there is no record to probe with.
    pub(crate) lacks_probe: bool,
    /// Whether a probe has ended without evidence.
    pub(crate) has_probe_failed: bool,
    /// The number of attempts that have failed during the wait.
    pub(crate) failures: u32,
}

/// The wait of one function's records. It ends with the function's next success.
#[derive(Debug, Default)]
pub(super) struct EvidenceWait {
    blocked_since: Option<Instant>,
    unpolled_since: Option<Instant>,
    request: Option<(ShardId, ProbeTarget)>,
    /// When the last probe ended without evidence.
    probe_failed_at: Option<Instant>,
    /// Whether the function has failed the current probe.
    is_probe_refused: bool,
    misses: usize,
    lacks_probe: bool,
    failures: u32,
}

impl EvidenceWait {
    /// Records that an attempt has failed without evidence, and requests a probe if `source` calls for one.
    pub(super) fn on_failure(&mut self, source: EvidenceSource, now: Instant) -> WaitStatus {
        self.failures = self.failures.saturating_add(1);
        self.lacks_probe |= source == EvidenceSource::Nowhere;
        let blocked_since = (source != EvidenceSource::NewRecord).then(|| *self.blocked_since.get_or_insert(now));
        if let EvidenceSource::Probe(shard, target) = source
            && self.probe_failed_at.is_none_or(|at| now - at >= REPEAT_PROBE_INTERVAL)
        {
            self.request = Some((shard, target));
        }
        WaitStatus {
            blocked_for: now - blocked_since.unwrap_or(now),
            unpolled_for: now - *self.unpolled_since.get_or_insert(now),
            lacks_probe: self.lacks_probe,
            has_probe_failed: self.probe_failed_at.is_some(),
            failures: self.failures,
        }
    }

    pub(super) fn on_poll(&mut self) -> Option<ProbeRequest> {
        self.unpolled_since = None;
        self.request.take().map(|(shard, target)| ProbeRequest { shard, target, misses: self.misses })
    }

    pub(super) fn on_probe_refused(&mut self) {
        self.is_probe_refused = true;
    }

    /// Records that a requested probe has brought no evidence. `exists` is `false` if there was no record to send.
    pub(super) fn on_probe_failed(&mut self, exists: bool, now: Instant) {
        (self.probe_failed_at, self.request, self.lacks_probe) = (Some(now), None, !exists);
        self.misses += usize::from(!std::mem::take(&mut self.is_probe_refused));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn probe() -> EvidenceSource {
        let stage = ResequenceStage::DELIVERED;
        let function = UserFunction::ManuallySettlingCode(stage);
        EvidenceSource::Probe("a".into(), ProbeTarget { function, stage, needs_drain: true })
    }

    // B3
    #[test]
    fn only_a_blocked_shard_gets_probes_and_a_failed_probe_is_repeated_after_a_pause() {
        let (mut wait, start) = (EvidenceWait::default(), Instant::now());
        // The source, the second of the failure, the seconds of the blockage, and the misses of a requested probe.
        let table = [
            (EvidenceSource::NewRecord, 0, 0, None),
            (probe(), 5, 0, Some(0)),
            (probe(), 14, 9, None),
            (probe(), 15, 10, Some(1)),
            (EvidenceSource::Nowhere, 30, 25, None),
            (EvidenceSource::NewRecord, 40, 0, None),
        ];
        for (source, second, blocked_for, request) in table {
            let now = start + Duration::from_secs(second);
            let status = wait.on_failure(source, now);
            assert_eq!((status.blocked_for.as_secs(), status.unpolled_for), (blocked_for, Duration::ZERO), "{second}");
            assert_eq!(wait.on_poll().map(|request| request.misses), request, "{second}");
            if request.is_some() {
                wait.on_probe_failed(true, now);
            }
        }
    }

    // B3, B9
    #[test]
    fn the_time_without_a_poll_counts_from_the_first_failure_after_the_last_poll() {
        let (mut wait, start) = (EvidenceWait::default(), Instant::now());
        let mut fail_at = |second| wait.on_failure(probe(), start + Duration::from_secs(second)).unpolled_for.as_secs();
        assert_eq!([3, 10, 100].map(&mut fail_at), [0, 7, 97]);
    }
}

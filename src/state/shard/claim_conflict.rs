//! Another program that claims the same shard in the same sink, with leases of its own (Z2): pure, with the time passed
//! in.
//!
//! Two such programs take the claim from each other, and each skips what the other has written. One process that
//! replaces another does so too, for a moment and without harm, so only a rivalry that lasts becomes an error.
//!
//! **A lull does not show that the rival has gone:** on a quiet stream, it claims only when records arrive. But the
//! deploys that begin and end a process explain only so many lulls, and a rival that stays causes ever more.

use tokio::time::{Duration, Instant};

use crate::{
    config::timing::{CLAIM_CONFLICT_RETENTION, FAILURE_RETENTION},
    error::KinesisError,
    state::shard::lasting_sink_failure::LastingSinkFailure,
    status::stats::OngoingFailure,
};

/// How many lulls start the `patience` anew. One lies between the two deploys of a process. Another may come before
/// that, because the process notices the last claim of its predecessor only at its own next write.
const MAX_QUIET_RESETS: u32 = 2;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct ClaimConflict {
    /// The epoch of the last claim that the sink has granted, or 0.
    granted_epoch: u64,
    /// The epoch of a later claim that the sink has refused.
    refused_epoch: Option<u64>,
    last_seen: Option<Instant>,
    /// How many lulls have started the `patience` anew.
    quiet_resets: u32,
    failure: Option<LastingSinkFailure>,
}

impl ClaimConflict {
    pub(super) fn on_granted(&mut self, epoch: u64) {
        self.granted_epoch = epoch;
    }

    pub(super) fn on_refused(&mut self, epoch: u64) {
        self.refused_epoch = (0 < self.granted_epoch && self.granted_epoch < epoch).then_some(epoch);
    }

    /// Whether the release of this lease proves a rival: the lease was valid throughout, so no peer had a higher epoch.
    pub(super) fn is_proved_by_release(&mut self, epoch: u64) -> bool {
        self.refused_epoch.take() == Some(epoch)
    }

    /// Notes a rival. Returns the failure once per `patience`.
    pub(super) fn on_conflict(
        &mut self,
        error: KinesisError,
        report_interval: Duration,
        now: Instant,
    ) -> Option<OngoingFailure> {
        let quiet_for = self.last_seen.replace(now).map_or(Duration::ZERO, |before| now - before);
        if quiet_for >= CLAIM_CONFLICT_RETENTION {
            self.quiet_resets = 0;
            self.failure = None;
        } else if quiet_for >= FAILURE_RETENTION && self.quiet_resets < MAX_QUIET_RESETS {
            self.quiet_resets += 1;
            self.failure = None;
        }
        LastingSinkFailure::record(&mut self.failure, |_| error, report_interval, now)
    }

    pub(super) fn ongoing(&self, now: Instant) -> Option<OngoingFailure> {
        let is_recent = self.last_seen.is_some_and(|at| now - at < FAILURE_RETENTION);
        Some(self.failure.as_ref().filter(|_| is_recent)?.ongoing(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Z2
    #[test]
    fn a_rivalry_lasts_unless_two_deploys_explain_it() {
        // The seconds at which a rival is seen, and the first one at which that is an error.
        let table: [(&[u64], _); 5] = [
            (&[0, 59, 118, 120], Some(120)),
            (&[0, 20, 90, 200, 220], None),
            (&[0, 200, 250, 300, 320], Some(320)),
            (&[0, 600, 1_200, 1_800], Some(1_800)),
            (&[0, 600, 1_200, 4_800, 5_000, 5_200], None),
        ];
        for (seconds, expected) in table {
            let (mut rivalry, start) = (ClaimConflict::default(), Instant::now());
            let first = seconds.iter().copied().find(|second| {
                let now = start + Duration::from_secs(*second);
                rivalry.on_conflict(KinesisError::NotConnected, Duration::from_mins(2), now).is_some()
            });
            assert_eq!(first, expected, "{seconds:?}");
        }
    }
}

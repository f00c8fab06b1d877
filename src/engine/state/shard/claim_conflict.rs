//! Detects another program that has separate leases, but claims the same shard in the same sink (Z2). The logic is
//! pure: callers pass the time in.
//!
//! Two such programs keep taking the claim from each other, and each skips the records that the other has written. A
//! process that replaces another process causes the same conflict, briefly and harmlessly, so only a lasting conflict
//! becomes an error.
//!
//! **A period without conflicts does not prove that the other program has stopped.** On a quiet stream, it claims the
//! shard only when records arrive. But the deploys that start and stop a process explain only a limited number of quiet
//! periods, whereas a program that keeps running causes more and more of them.

use tokio::time::{Duration, Instant};

use crate::{
    config::timing::{CLAIM_CONFLICT_RETENTION, FAILURE_RETENTION},
    engine::state::shard::lasting_sink_failure::LastingSinkFailure,
    error::KinesisError,
    monitoring::status::stats::OngoingFailure,
};

/// The maximum number of quiet periods that restart the `patience` timer.
///
/// One quiet period lies between the deploy that starts a process and the deploy that replaces it. Another may come
/// earlier, because the process detects its predecessor's last claim only at its own next write.
const MAX_QUIET_RESETS: u32 = 2;

/// Tracks the claims that the sink has granted and refused for one shard, to detect a lasting conflict with another
/// program.
#[derive(Debug, Default)]
pub(super) struct ClaimConflict {
    /// The epoch of the last claim that the sink has granted, or 0.
    granted_epoch: u64,
    /// The epoch of a claim that the sink has refused after it had granted an earlier claim.
    refused_epoch: Option<u64>,
    last_seen: Option<Instant>,
    /// The number of quiet periods that have restarted the `patience` timer.
    quiet_resets: u32,
    failure: Option<LastingSinkFailure>,
}

impl ClaimConflict {
    pub(super) fn on_granted(&mut self, epoch: u64) {
        self.granted_epoch = epoch;
    }

    /// Records that the sink has refused the claim for `epoch`. A refusal suggests a conflict only if the sink has
    /// granted this process an earlier claim.
    pub(super) fn on_refused(&mut self, epoch: u64) {
        self.refused_epoch = (0 < self.granted_epoch && self.granted_epoch < epoch).then_some(epoch);
    }

    /// Returns whether the release of the lease `epoch` proves a conflict, and clears the recorded refusal.
    ///
    /// A released lease was valid throughout, so no instance of this program had a higher epoch. If the sink refused
    /// that lease's claim, the higher epoch came from another program.
    pub(super) fn is_proved_by_release(&mut self, epoch: u64) -> bool {
        self.refused_epoch.take() == Some(epoch)
    }

    /// Records that another program has claimed this shard in the same sink. Returns the failure to report once per
    /// `report_interval`, for as long as conflicts continue. A long period without conflicts restarts that timer,
    /// because a deploy causes brief conflicts too.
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

    /// Returns the failure for the health status, unless the last conflict is older than `FAILURE_RETENTION`.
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

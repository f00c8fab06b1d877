//! The time from the planner's creation until `subscribe` returns (L5).

use tokio::time::{Duration, Instant};

use super::{
    io::{LocalState, StartDecision},
    resets::RESET_TIMEOUT,
    start_decision,
};

/// How long `subscribe` waits for the first listing and the first iterators from Kinesis (L5). A shard that opens later
/// still starts at the position where it would have opened on time.
const FIRST_PASS_TIMEOUT: Duration = Duration::from_secs(5);

/// The progress of the subscription's startup. `subscribe` returns when the phase becomes `Running`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StartupPhase {
    /// The first pass is waiting for the first listing of the shards.
    AwaitsListing,
    /// The first pass started at this time, and `subscribe` is still waiting.
    Starting(Instant),
    Running,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Startup {
    pub(super) started_at: Instant,
    phase: StartupPhase,
}

impl Startup {
    pub(super) fn new(now: Instant) -> Self {
        Self { started_at: now, phase: StartupPhase::AwaitsListing }
    }

    /// Returns until when `subscribe` waits for the first listing and the first iterators.
    pub(super) fn deadline(&self) -> Instant {
        self.started_at + FIRST_PASS_TIMEOUT
    }

    pub(super) fn is_over(&self) -> bool {
        self.phase == StartupPhase::Running
    }

    /// Returns whether the first pass begins now, because a listing has requested it or `due_at` has been reached.
    pub(super) fn begin_if_due(&mut self, is_requested: bool, due_at: Instant, now: Instant) -> bool {
        if self.phase != StartupPhase::AwaitsListing || !is_requested && now < due_at {
            return false;
        }
        if !is_requested {
            tracing::warn!("the first listing of the shards takes long, so they open later");
        }
        self.phase = StartupPhase::Starting(now);
        true
    }

    /// Decides what `subscribe` does after a pass, or returns `None` if it is not waiting for one. `is_slow` is whether
    /// the pass took a renewal interval, and `is_resetting` whether a forced start has rows left to write.
    pub(super) fn decide(
        &self,
        local: &LocalState,
        is_slow: bool,
        is_resetting: bool,
        now: Instant,
    ) -> Option<StartDecision> {
        let StartupPhase::Starting(since) = self.phase else { return None };
        let awaits_rows = is_resetting && now < self.started_at + RESET_TIMEOUT;
        Some(match start_decision::decide(local.failures.iter().copied(), is_slow, now - since) {
            StartDecision::Started if awaits_rows => StartDecision::Retry,
            decision => decision,
        })
    }

    pub(super) fn finish(&mut self) {
        self.phase = StartupPhase::Running;
    }
}

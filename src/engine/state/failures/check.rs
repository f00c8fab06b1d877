//! Decides when the user's check of the sink is due, and which failures its answers concern (B3). The logic is pure:
//! callers pass the time in.
//!
//! **A failure counts only if the next check that starts after it passes.** An earlier answer may be from before the
//! outage. A check that fails exempts the failures that occur while it runs, too.

use std::sync::Arc;

use tokio::{sync::SetOnce, time::Instant};

use crate::{
    config::{redelivery::NackReason, timing::FAILURE_RETENTION},
    engine::state::failures::successes::FailureTick,
};

/// Whether a check has passed. It is shared by all failures that wait for that check.
pub(crate) type CheckAnswer = Arc<SetOnce<bool>>;

/// The attempts that a record has been charged, although the check has not answered for them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UncheckedAttempts {
    pub(crate) count: u32,
    pub(crate) answer: CheckAnswer,
}

/// A call of the check that is running.
#[derive(Debug)]
pub(crate) struct StartedCheck {
    answer: CheckAnswer,
    pub(super) tick: FailureTick,
}

#[derive(Debug)]
pub(super) struct CheckOutage {
    pub(super) reason: NackReason,
    pub(super) since: Instant,
}

#[derive(Debug, Default)]
pub(super) struct CheckState {
    /// The answer of the next call, if a failure waits for it.
    next: Option<CheckAnswer>,
    requested_at: Option<Instant>,
    /// Set from a failed check until one passes.
    pub(super) outage: Option<CheckOutage>,
}

impl CheckState {
    /// Returns the answer of the next call that starts, and makes that call due.
    pub(super) fn request(&mut self, now: Instant) -> CheckAnswer {
        self.requested_at = Some(now);
        Arc::clone(self.next.get_or_insert_default())
    }

    /// Starts a call if one is due. During an outage, one is due for as long as records keep failing, because the
    /// probes fail less often than the check should run.
    pub(super) fn start(&mut self, tick: FailureTick, now: Instant) -> Option<StartedCheck> {
        let is_watching = self.outage.is_some() && self.requested_at.is_some_and(|at| now - at < FAILURE_RETENTION);
        (is_watching || self.next.is_some())
            .then(|| StartedCheck { answer: self.next.take().unwrap_or_default(), tick })
    }

    /// Gives the result of a call to the failures that wait for it. A failed call begins or continues an outage.
    pub(super) fn finish(&mut self, call: &StartedCheck, result: Result<(), NackReason>, now: Instant) {
        _ = call.answer.set(result.is_ok());
        if let Err(reason) = result {
            self.next.take().inspect(|next| _ = next.set(false));
            self.outage = Some(CheckOutage { reason, since: self.outage.as_ref().map_or(now, |outage| outage.since) });
        }
    }
}

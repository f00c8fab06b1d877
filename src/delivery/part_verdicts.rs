//! What the parts of a split record have said so far (A9): pure.

use crate::{
    config::redelivery::{Reason, Wish},
    delivery::part_stages::PartStages,
    state::{breaker::StreakId, settlement::Settlement},
};

/// A part that was given back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct FailedPart {
    /// Without the last one, if that does not count.
    pub(super) attempts: u32,
    pub(super) wish: Wish,
    pub(super) reason: Reason,
}

impl FailedPart {
    /// A reject outranks an attempt that counts, and that one an attempt that does not. Then the longest pause wins.
    fn rank(&self) -> impl Ord + use<> {
        let pause = if let Wish::RetryAfter(pause) = self.wish { Some(pause) } else { None };
        (self.wish == Wish::Reject, self.attempts, pause, matches!(self.reason, Reason::Because(_)))
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct PartVerdicts {
    /// None while no part has failed.
    pub(super) worst: Option<FailedPart>,
    /// What a test of the handler sees.
    pub(super) logged: Option<(Wish, Reason)>,
    pub(super) first_failure: Option<StreakId>,
    pub(super) settlements: Vec<Settlement>,
    pub(super) stages: PartStages,
    /// A part was given back with attempts left.
    pub(super) is_retried: bool,
    /// A part is in a fold whose position is stored.
    pub(super) is_folded: bool,
}

impl PartVerdicts {
    pub(super) fn add(&mut self, part: FailedPart, settlement: Option<Settlement>) {
        self.settlements.extend(settlement);
        if self.worst.as_ref().is_none_or(|worst| part.rank() > worst.rank()) {
            self.worst = Some(part);
        }
    }

    pub(super) fn log(&mut self, wish: Wish, reason: &Reason) {
        if self.logged.as_ref().is_none_or(|(before, _)| wish == Wish::Reject && *before != wish) {
            self.logged = Some((wish, reason.clone()));
        }
    }
}

//! What the parts of a split record have said so far (A9): pure.

use crate::{
    config::redelivery::Reason,
    delivery::part_stages::PartStages,
    state::{breaker::StreakId, nack::Nack, settlement::Settlement},
};

/// A part that was nacked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct FailedPart {
    /// The attempts of the part, without the last attempt if that one does not count.
    pub(super) attempts: u32,
    pub(super) nack: Nack,
    pub(super) reason: Reason,
}

impl FailedPart {
    /// A reject outranks an attempt that counts, and that one an attempt that does not. Then the longest pause wins.
    fn rank(&self) -> impl Ord + use<> {
        (self.nack == Nack::Reject, self.attempts, self.nack.pause(), matches!(self.reason, Reason::Because(_)))
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct PartVerdicts {
    /// None while no part has failed.
    pub(super) worst: Option<FailedPart>,
    pub(super) first_failure: Option<StreakId>,
    /// The last streak in which the record was counted for a part that a step retries in place.
    pub(super) counted_in: Option<StreakId>,
    pub(super) settlements: Vec<Settlement>,
    pub(super) stages: PartStages,
    /// A part was nacked with attempts left.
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
}

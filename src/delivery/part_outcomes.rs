//! What the parts of a split record have said so far (A9): pure.

use crate::{
    config::redelivery::NackReason,
    delivery::part_stages::PartStages,
    state::{
        failures::{
            evidence::FailureHistory,
            nack::{Disposition, Nack},
        },
        progress::settlement::SettlementNotifier,
    },
};

/// A part that was nacked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct FailedPart {
    /// The attempts of the part, without the last attempt if that one does not count.
    pub(super) attempts: u32,
    pub(super) nack: Nack,
    /// What becomes of the record because of this part.
    pub(super) decided: Disposition,
    pub(super) reason: NackReason,
}

impl FailedPart {
    /// A reject outranks an attempt that counts, and that one an attempt that does not. Then the longest pause wins.
    fn severity(&self) -> impl Ord + use<> {
        (
            self.nack == Nack::Reject,
            self.attempts,
            self.nack.requested_delay(),
            matches!(self.reason, NackReason::Because(_)),
        )
    }
}

/// The outcomes and the stages of the parts of one record.
#[derive(Debug, Default)]
pub(super) struct PartOutcomes {
    /// None while no part has failed.
    pub(super) worst_failure: Option<FailedPart>,
    pub(super) history: Option<FailureHistory>,
    /// The history of the part that a step has last counted towards an outage, among those that it retries in place.
    pub(super) last_counted: Option<FailureHistory>,
    pub(super) settlements: Vec<SettlementNotifier>,
    pub(super) stages: PartStages,
    /// A part was nacked with attempts left.
    pub(super) is_retried: bool,
    /// A part is in a fold whose position is stored.
    pub(super) is_folded: bool,
}

impl PartOutcomes {
    pub(super) fn add_failure(&mut self, part: FailedPart, settlement: Option<SettlementNotifier>) {
        self.settlements.extend(settlement);
        if self.worst_failure.as_ref().is_none_or(|worst| part.severity() > worst.severity()) {
            self.worst_failure = Some(part);
        }
    }
}

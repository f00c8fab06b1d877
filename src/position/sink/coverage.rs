//! Which records the position of a batch or a fold may cover (Z4).
//!
//! A position claims that every earlier record of its shard is in the sink. The holder walks the unsettled records from
//! the front, asks here whether the position may pass each, and then asks what follows from how far it got.

/// The deliveries of one shard and lease for which a position is wanted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchFacts {
    /// `in_order` has the deliveries, so they have waited for all that is [awaited](blocks_in_order).
    pub(crate) is_in_order: bool,
    pub(crate) shape: BatchShape,
    /// The user stores the positions, in whatever order the batches are written.
    pub(crate) is_stored_by_user: bool,
}

/// How the deliveries of a batch relate to the records of their shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum BatchShape {
    Records,
    /// Some are parts of records.
    Parts,
    /// A key has taken some out of the order of their shard.
    Regrouped,
}

/// An unsettled record, as seen from a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UnsettledLocation {
    /// The record is whole in the batch, and in no `AckSet`.
    InBatch,
    /// The record went to the sink before the batch, in the order of its shard.
    InEarlierBatch,
    /// The record is in an upstream step, was nacked, or has parts elsewhere.
    Missing,
    /// The record follows the last record of the batch.
    AfterBatch,
}

/// How far the walk has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ScanEnd {
    /// The last record of the batch.
    LastRecord,
    BeforeLast,
    /// The generation is over, so nothing is known of other records.
    Revoked,
}

/// The position of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PositionCoverage {
    /// The position of the batch's last record.
    LastRecord,
    /// The position of the last record that the walk has passed, if any.
    LastScanned,
    Nothing,
}

impl BatchFacts {
    /// Whether the position is that of the last record, without a walk.
    pub(crate) fn is_exact(self) -> bool {
        self.is_in_order && self.shape == BatchShape::Records
    }

    /// Whole records in their order may go in several batches, which the sink writes one after another.
    pub(crate) fn can_pass(self, record: UnsettledLocation) -> bool {
        record == UnsettledLocation::InBatch
            || record == UnsettledLocation::InEarlierBatch && self.shape == BatchShape::Records
    }

    pub(crate) fn coverage(self, scan_end: ScanEnd) -> PositionCoverage {
        match (scan_end, self.shape) {
            _ if self.is_exact() => PositionCoverage::LastRecord,
            // The sink takes the rows until the next claim. `in_order` has waited until its records were whole.
            (ScanEnd::Revoked, BatchShape::Records) => PositionCoverage::LastRecord,
            (ScanEnd::Revoked, BatchShape::Parts) if self.is_in_order => PositionCoverage::LastRecord,
            (ScanEnd::Revoked, _) => PositionCoverage::Nothing,
            (ScanEnd::LastRecord, _) if self.is_in_order || !self.is_stored_by_user => PositionCoverage::LastRecord,
            // Records that have overtaken the batch are in the sink already, and a restart must not repeat them.
            (ScanEnd::LastRecord | ScanEnd::BeforeLast, _) => PositionCoverage::LastScanned,
        }
    }
}

/// Whether `in_order` holds a batch back until this record is settled.
pub(crate) fn blocks_in_order(record: UnsettledLocation) -> bool {
    matches!(record, UnsettledLocation::InEarlierBatch | UnsettledLocation::Missing)
}

/// An unsettled record up to the last one of a sealed fold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FoldPredecessor {
    /// The record begins a fold of the same adapter.
    InOwnSet,
    InOtherSet,
    InFlight,
    AwaitingRedelivery,
    /// The record was nacked, and this instance will not deliver it again.
    Abandoned,
}

/// How long a sealed fold has waited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FoldWait {
    WithinGracePeriod,
    /// Long enough for a fold whose position no sink stores.
    StragglerTimeout,
    /// The source has ended, and the wait for other tasks is over.
    FinalTimeout,
}

/// What becomes of a sealed fold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FoldDecision {
    Complete,
    Wait,
    /// The fold is discarded, and its shard is read again.
    Discard,
}

/// The fate of a fold that this record precedes. `is_stored`: a sink stores the position of the fold.
pub(crate) fn decide_fold(is_stored: bool, record: FoldPredecessor, waited: FoldWait) -> FoldDecision {
    match (is_stored, record, waited) {
        (_, FoldPredecessor::InOwnSet, _) => FoldDecision::Complete,
        (true, FoldPredecessor::Abandoned, _) | (true, _, FoldWait::FinalTimeout) => FoldDecision::Discard,
        (true, ..) | (false, FoldPredecessor::InFlight, FoldWait::WithinGracePeriod) => FoldDecision::Wait,
        (false, ..) => FoldDecision::Complete,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Z4
    #[test]
    fn a_position_passes_what_is_in_hand_and_whole_records_that_are_ahead() {
        let records = [
            UnsettledLocation::InBatch,
            UnsettledLocation::InEarlierBatch,
            UnsettledLocation::Missing,
            UnsettledLocation::AfterBatch,
        ];
        let table = [
            (BatchShape::Records, [true, true, false, false]),
            (BatchShape::Parts, [true, false, false, false]),
            (BatchShape::Regrouped, [true, false, false, false]),
        ];
        for (shape, passes) in table {
            let batch = BatchFacts { is_in_order: false, shape, is_stored_by_user: true };
            assert_eq!(records.map(|record| batch.can_pass(record)), passes, "{shape:?}");
        }
        assert_eq!(records.map(blocks_in_order), [false, true, true, false]);
    }

    // Z4
    #[test]
    fn a_position_never_covers_a_record_that_the_walk_has_not_passed() {
        use PositionCoverage::{LastRecord, LastScanned, Nothing};
        // In order, the shape, the user's, and the position if the walk reaches the last record, less, or is revoked.
        let table = [
            (true, BatchShape::Records, true, [LastRecord, LastRecord, LastRecord]),
            (true, BatchShape::Parts, true, [LastRecord, LastScanned, LastRecord]),
            (true, BatchShape::Regrouped, true, [LastRecord, LastScanned, Nothing]),
            (false, BatchShape::Records, true, [LastScanned, LastScanned, LastRecord]),
            (false, BatchShape::Records, false, [LastRecord, LastScanned, LastRecord]),
            (false, BatchShape::Parts, true, [LastScanned, LastScanned, Nothing]),
            (false, BatchShape::Parts, false, [LastRecord, LastScanned, Nothing]),
            (false, BatchShape::Regrouped, true, [LastScanned, LastScanned, Nothing]),
        ];
        for (is_in_order, shape, is_stored_by_user, covers) in table {
            let batch = BatchFacts { is_in_order, shape, is_stored_by_user };
            assert_eq!(
                [ScanEnd::LastRecord, ScanEnd::BeforeLast, ScanEnd::Revoked].map(|at| batch.coverage(at)),
                covers,
                "{batch:?}"
            );
        }
    }

    // A10, Z4
    #[test]
    fn a_fold_whose_position_is_stored_waits_for_every_earlier_record_or_is_void() {
        use FoldDecision::{Complete, Discard, Wait};
        // The record, and the fate after each wait: with a sink, and without.
        let table = [
            (FoldPredecessor::InOwnSet, [Complete; 3], [Complete; 3]),
            (FoldPredecessor::InOtherSet, [Wait, Wait, Discard], [Complete; 3]),
            (FoldPredecessor::InFlight, [Wait, Wait, Discard], [Wait, Complete, Complete]),
            (FoldPredecessor::AwaitingRedelivery, [Wait, Wait, Discard], [Complete; 3]),
            (FoldPredecessor::Abandoned, [Discard; 3], [Complete; 3]),
        ];
        let waits = [FoldWait::WithinGracePeriod, FoldWait::StragglerTimeout, FoldWait::FinalTimeout];
        for (record, stored, unstored) in table {
            let fates = [true, false].map(|is_stored| waits.map(|waited| decide_fold(is_stored, record, waited)));
            assert_eq!(fates, [stored, unstored], "{record:?}");
        }
    }
}

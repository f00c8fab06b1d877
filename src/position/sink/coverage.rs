//! Decides which records the position of a batch or a fold may cover (Z4).
//!
//! A position asserts that every earlier record of its shard is in the sink. The caller scans the shard's unsettled
//! records from the oldest, and uses this module to decide whether the position may pass each record, and then which
//! position follows from where the scan ended.

/// The properties of a batch that determine its position. Its deliveries belong to one shard and one lease.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchFacts {
    /// Whether the deliveries have passed `in_order`, and so have waited for every record that [blocks
    /// it](blocks_in_order).
    pub(crate) is_in_order: bool,
    pub(crate) shape: BatchShape,
    /// Whether a custom sink stores the positions, in whatever order the batches are written.
    pub(crate) is_stored_by_user: bool,
}

/// How the deliveries of a batch relate to the records of their shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum BatchShape {
    /// The deliveries are whole records, in shard order.
    Records,
    /// Some deliveries are parts of split records.
    Parts,
    /// Grouping by key has taken some deliveries out of their shard's order.
    Regrouped,
}

/// Where an unsettled record is, relative to a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UnsettledLocation {
    /// The batch contains the whole record, and no `AckSet` holds it.
    InBatch,
    /// The record was sent to the sink before this batch, in shard order.
    InEarlierBatch,
    /// The record is in an upstream step, was nacked, or has parts elsewhere.
    Missing,
    /// The record follows the last record of the batch.
    AfterBatch,
}

/// Where the scan of the unsettled records ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ScanEnd {
    /// The scan reached the batch's last record.
    LastRecord,
    /// The scan stopped earlier, at an unsettled record that the position must not pass.
    BeforeLast,
    /// The batch's generation has ended, so the state of the other records is unknown.
    GenerationEnded,
}

/// Which position a batch gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PositionCoverage {
    /// The position of the batch's last record.
    LastRecord,
    /// The position of the last record that the scan passed, if any.
    LastScanned,
    /// The batch gets no position.
    Nothing,
}

impl BatchFacts {
    /// Returns whether the batch's position is always that of its last record, so that no scan is needed. This holds
    /// for whole records that have passed `in_order`.
    pub(crate) fn is_exact(self) -> bool {
        self.is_in_order && self.shape == BatchShape::Records
    }

    /// Returns whether the batch's position may pass an unsettled record at this location.
    ///
    /// A batch of whole records may also pass the records of earlier batches, because the sink writes such batches one
    /// after another, in shard order.
    pub(crate) fn can_pass(self, record: UnsettledLocation) -> bool {
        record == UnsettledLocation::InBatch
            || record == UnsettledLocation::InEarlierBatch && self.shape == BatchShape::Records
    }

    /// Returns which position a sink may store with the batch. A position asserts that all earlier records of the shard
    /// are in the sink, so the caller first scans the unsettled records from the oldest, up to the first that the
    /// position must not pass.
    ///
    /// `scan_end` says whether that scan reached the batch's last record, stopped before it, or was impossible because
    /// the shard has been lost or repositioned (`ScanEnd::GenerationEnded`).
    pub(crate) fn coverage(self, scan_end: ScanEnd) -> PositionCoverage {
        match (scan_end, self.shape) {
            _ if self.is_exact() => PositionCoverage::LastRecord,
            // The sink still accepts the rows until the next claim. A batch of parts keeps its position only after
            // `in_order`, which has waited until its records were whole.
            (ScanEnd::GenerationEnded, BatchShape::Records) => PositionCoverage::LastRecord,
            (ScanEnd::GenerationEnded, BatchShape::Parts) if self.is_in_order => PositionCoverage::LastRecord,
            (ScanEnd::GenerationEnded, _) => PositionCoverage::Nothing,
            (ScanEnd::LastRecord, _) if self.is_in_order || !self.is_stored_by_user => PositionCoverage::LastRecord,
            // The scan may also have passed records that overtook the batch. They are already in the sink, and a
            // restart must not repeat them.
            (ScanEnd::LastRecord | ScanEnd::BeforeLast, _) => PositionCoverage::LastScanned,
        }
    }
}

/// Returns whether `in_order` holds a batch back until an unsettled record at this location is settled.
pub(crate) fn blocks_in_order(record: UnsettledLocation) -> bool {
    matches!(record, UnsettledLocation::InEarlierBatch | UnsettledLocation::Missing)
}

/// The state of an unsettled record that a sealed fold's position would have to pass. The position may extend beyond
/// the fold's last record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FoldPredecessor {
    /// The record is the first of a fold from the same adapter.
    InFoldOfSameAdapter,
    /// Any other `AckSet` holds the record.
    InOtherAckSet,
    /// The record is delivered, and is neither nacked nor in an `AckSet`.
    InFlight,
    /// The record was nacked, and this instance will deliver it again.
    AwaitingRedelivery,
    /// The record was nacked, and this instance will not deliver it again.
    Abandoned,
}

/// How long a sealed fold has waited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FoldWait {
    WithinGracePeriod,
    /// The wait has timed out for a fold whose position no sink stores.
    StragglerTimeout,
    /// The source has ended, and the wait for other tasks has timed out.
    FinalTimeout,
}

/// The next action for a sealed fold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FoldDecision {
    Complete,
    Wait,
    /// The fold is discarded, and its shard is read again.
    Discard,
}

/// Decides whether a sealed fold, which accepts no more records, is complete, must wait or is discarded, given an
/// unsettled `record` that precedes it. After a discard, the shard is read again.
///
/// `is_stored` is whether a sink stores the fold's position. That position must not skip the record, so such a fold
/// waits for the record, and is discarded if the record will not arrive. Any other fold waits only briefly, and only
/// for a record in flight. No fold waits for a record that a fold from the same adapter holds
/// (`FoldPredecessor::InFoldOfSameAdapter`).
pub(crate) fn decide_fold(is_stored: bool, record: FoldPredecessor, wait: FoldWait) -> FoldDecision {
    match (is_stored, record, wait) {
        (_, FoldPredecessor::InFoldOfSameAdapter, _) => FoldDecision::Complete,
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
                [ScanEnd::LastRecord, ScanEnd::BeforeLast, ScanEnd::GenerationEnded].map(|at| batch.coverage(at)),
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
            (FoldPredecessor::InFoldOfSameAdapter, [Complete; 3], [Complete; 3]),
            (FoldPredecessor::InOtherAckSet, [Wait, Wait, Discard], [Complete; 3]),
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

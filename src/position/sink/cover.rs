//! Which records the position of a batch or a fold may cover (Z4).
//!
//! A position claims that every earlier record of its shard is in the sink. The holder walks the unsettled records from
//! the front, asks here whether the position may pass each, and then asks what follows from how far it got.

/// The deliveries of one shard and lease for which a position is wanted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchFacts {
    /// `in_order` has the deliveries, so they have waited for all that is [awaited](is_awaited).
    pub(crate) is_in_order: bool,
    pub(crate) shape: Shape,
    /// The user stores the positions, in whatever order the batches are written.
    pub(crate) is_users: bool,
}

/// How the deliveries of a batch relate to the records of their shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Shape {
    Records,
    /// Some are parts of records.
    Parts,
    /// A key has taken some out of the order of their shard.
    Regrouped,
}

/// An unsettled record, as seen from a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unsettled {
    /// The record is whole in the batch, and in no `AckSet`.
    InHand,
    /// The record went to the sink before the batch, in the order of its shard.
    Ahead,
    /// The record is in an upstream step, was nacked, or has parts elsewhere.
    Missing,
    /// The record follows the last record of the batch.
    Behind,
}

/// How far the walk has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reached {
    /// The last record of the batch.
    Last,
    Before,
    /// The generation is over, so nothing is known of other records.
    Revoked,
}

/// The position of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Covers {
    /// The position of the batch's last record.
    Last,
    /// The position of the last record that the walk has passed, if any.
    Walked,
    Nothing,
}

impl BatchFacts {
    /// Whether the position is that of the last record, without a walk.
    pub(crate) fn is_exact(self) -> bool {
        self.is_in_order && self.shape == Shape::Records
    }

    /// Whole records in their order may go in several batches, which the sink writes one after another.
    pub(crate) fn passes(self, record: Unsettled) -> bool {
        record == Unsettled::InHand || record == Unsettled::Ahead && self.shape == Shape::Records
    }

    pub(crate) fn covers(self, reached: Reached) -> Covers {
        match (reached, self.shape) {
            _ if self.is_exact() => Covers::Last,
            // The sink takes the rows until the next claim. `in_order` has waited until its records were whole.
            (Reached::Revoked, Shape::Records) => Covers::Last,
            (Reached::Revoked, Shape::Parts) if self.is_in_order => Covers::Last,
            (Reached::Revoked, _) => Covers::Nothing,
            (Reached::Last, _) if self.is_in_order || !self.is_users => Covers::Last,
            // Records that have overtaken the batch are in the sink already, and a restart must not repeat them.
            (Reached::Last | Reached::Before, _) => Covers::Walked,
        }
    }
}

/// Whether `in_order` holds a batch back until this record is settled.
pub(crate) fn is_awaited(record: Unsettled) -> bool {
    matches!(record, Unsettled::Ahead | Unsettled::Missing)
}

/// An unsettled record up to the last one of a sealed fold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BeforeFold {
    /// The record begins a fold of the same adapter.
    OwnSet,
    OtherSet,
    UnderWay,
    GivenBack,
    /// The record was nacked, and this instance will not deliver it again.
    Abandoned,
}

/// How long a sealed fold has waited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Waited {
    Briefly,
    /// Long enough for a fold whose position no sink stores.
    ForStragglers,
    /// The source has ended, and the wait for other tasks is over.
    ToTheEnd,
}

/// What becomes of a sealed fold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FoldFate {
    Complete,
    Waits,
    /// The fold is discarded, and its shard is read again.
    Void,
}

/// The fate of a fold that this record precedes. `is_stored`: a sink stores the position of the fold.
pub(crate) fn fold_fate(is_stored: bool, record: BeforeFold, waited: Waited) -> FoldFate {
    match (is_stored, record, waited) {
        (_, BeforeFold::OwnSet, _) => FoldFate::Complete,
        (true, BeforeFold::Abandoned, _) | (true, _, Waited::ToTheEnd) => FoldFate::Void,
        (true, ..) | (false, BeforeFold::UnderWay, Waited::Briefly) => FoldFate::Waits,
        (false, ..) => FoldFate::Complete,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Z4
    #[test]
    fn a_position_passes_what_is_in_hand_and_whole_records_that_are_ahead() {
        let records = [Unsettled::InHand, Unsettled::Ahead, Unsettled::Missing, Unsettled::Behind];
        let table = [
            (Shape::Records, [true, true, false, false]),
            (Shape::Parts, [true, false, false, false]),
            (Shape::Regrouped, [true, false, false, false]),
        ];
        for (shape, passes) in table {
            let batch = BatchFacts { is_in_order: false, shape, is_users: true };
            assert_eq!(records.map(|record| batch.passes(record)), passes, "{shape:?}");
        }
        assert_eq!(records.map(is_awaited), [false, true, true, false]);
    }

    // Z4
    #[test]
    fn a_position_never_covers_a_record_that_the_walk_has_not_passed() {
        use Covers::{Last, Nothing, Walked};
        // In order, the shape, the user's, and the position if the walk reaches the last record, less, or is revoked.
        let table = [
            (true, Shape::Records, true, [Last, Last, Last]),
            (true, Shape::Parts, true, [Last, Walked, Last]),
            (true, Shape::Regrouped, true, [Last, Walked, Nothing]),
            (false, Shape::Records, true, [Walked, Walked, Last]),
            (false, Shape::Records, false, [Last, Walked, Last]),
            (false, Shape::Parts, true, [Walked, Walked, Nothing]),
            (false, Shape::Parts, false, [Last, Walked, Nothing]),
            (false, Shape::Regrouped, true, [Walked, Walked, Nothing]),
        ];
        for (is_in_order, shape, is_users, covers) in table {
            let batch = BatchFacts { is_in_order, shape, is_users };
            assert_eq!(
                [Reached::Last, Reached::Before, Reached::Revoked].map(|at| batch.covers(at)),
                covers,
                "{batch:?}"
            );
        }
    }

    // A10, Z4
    #[test]
    fn a_fold_whose_position_is_stored_waits_for_every_earlier_record_or_is_void() {
        use FoldFate::{Complete, Void, Waits};
        // The record, and the fate after each wait: with a sink, and without.
        let table = [
            (BeforeFold::OwnSet, [Complete; 3], [Complete; 3]),
            (BeforeFold::OtherSet, [Waits, Waits, Void], [Complete; 3]),
            (BeforeFold::UnderWay, [Waits, Waits, Void], [Waits, Complete, Complete]),
            (BeforeFold::GivenBack, [Waits, Waits, Void], [Complete; 3]),
            (BeforeFold::Abandoned, [Void; 3], [Complete; 3]),
        ];
        let waits = [Waited::Briefly, Waited::ForStragglers, Waited::ToTheEnd];
        for (record, stored, unstored) in table {
            let fates = [true, false].map(|is_stored| waits.map(|waited| fold_fate(is_stored, record, waited)));
            assert_eq!(fates, [stored, unstored], "{record:?}");
        }
    }
}

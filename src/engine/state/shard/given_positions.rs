//! Relates the positions that a custom sink was given for its batches to the drops under `ack_on_drop()` (A2, Z4). This
//! module does no I/O.

use crate::engine::state::progress::tracker::RecordId;

#[derive(Debug, Default)]
pub(super) struct GivenPositions {
    /// The newest record of any batch or `AckSet` whose position was requested.
    requested: Option<RecordId>,
    /// The newest record that one of these positions has covered.
    covered: Option<RecordId>,
    /// The newest record that was dropped before it had reached the sink.
    early_drop: Option<RecordId>,
}

impl GivenPositions {
    pub(super) fn on_given(&mut self, requested: RecordId, covered: Option<RecordId>) {
        self.requested = self.requested.max(Some(requested));
        self.covered = self.covered.max(covered);
    }

    pub(super) fn on_early_drop(&mut self, record_id: RecordId) {
        self.early_drop = self.early_drop.max(Some(record_id));
    }

    pub(super) fn is_requested(&self) -> bool {
        self.requested.is_some()
    }

    /// Returns whether the sink has rows beyond its position, and a dropped record lies beyond it too.
    pub(super) fn is_behind_drop(&self) -> bool {
        let requested = self.requested.filter(|requested| self.covered < Some(*requested));
        let early_drop = self.early_drop.filter(|early_drop| self.covered < Some(*early_drop));
        requested.zip(early_drop).is_some_and(|(requested, early_drop)| requested.shares_generation(early_drop))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // A2, Z4
    #[test]
    fn a_position_is_behind_a_drop_until_a_later_one_covers_the_rows() {
        let (mut given, id) = (GivenPositions::default(), |offset| RecordId::new(1, offset));
        given.on_given(id(2), Some(id(1)));
        assert!(!given.is_behind_drop());
        given.on_early_drop(id(3));
        // The last record of a batch, its position, and whether that is behind the drop.
        for (last, position, is_behind) in [(2, 2, false), (5, 2, true), (7, 7, false)] {
            given.on_given(id(last), Some(id(position)));
            assert_eq!(given.is_behind_drop(), is_behind, "{last}");
        }
    }
}

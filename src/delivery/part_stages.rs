//! Tracks the resequencing stages of a split record's open parts, and the order of the parts (A12). The logic is pure.

use crate::engine::state::progress::stage::ResequenceStage;

/// Counts a split record's open (unsettled) parts at each stage.
#[derive(Debug, Default)]
pub(super) struct PartStages {
    open: usize,
    /// The number of open parts at each stage after the first. Most pipelines have no resequencer, and then this
    /// allocates nothing.
    later_stages: Vec<(ResequenceStage, usize)>,
}

impl PartStages {
    /// The count for the first stage is implicit: it is `open` minus the later stages.
    pub(super) fn add(&mut self, stage: ResequenceStage, parts: usize) {
        self.open += parts;
        match self.later_stages.iter_mut().find(|(own, _)| *own == stage) {
            Some((_, count)) => *count += parts,
            None if stage == ResequenceStage::DELIVERED => {}
            None => self.later_stages.push((stage, parts)),
        }
    }

    pub(super) fn remove(&mut self, stage: ResequenceStage) {
        self.open -= 1;
        if let Some((_, count)) = self.later_stages.iter_mut().find(|(own, _)| *own == stage) {
            *count -= 1;
        }
    }

    pub(super) fn open(&self) -> usize {
        self.open
    }

    /// Returns the split record's resequencing stage, which is the minimum stage of its open (unsettled) parts, or
    /// `None` if no part is open. A record has reached a resequencer only once all these parts have.
    pub(super) fn min_stage(&self) -> Option<ResequenceStage> {
        if self.open > self.later_stages.iter().map(|(_, count)| count).sum() {
            return Some(ResequenceStage::DELIVERED);
        }
        self.later_stages.iter().filter(|(_, count)| *count > 0).map(|(stage, _)| *stage).min()
    }
}

/// The order of a part within its record.
///
/// A rank is a range of numbers. Splitting a part subdivides its range, so nested splits keep their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PartRank {
    first: u64,
    width: u64,
}

impl PartRank {
    /// The rank of an unsplit record, which spans the full range.
    pub(super) const WHOLE: Self = Self { first: 0, width: u64::MAX };

    /// Returns an ID that is unique among the record's open parts, and stays the same across redeliveries.
    pub(super) fn id(self) -> u64 {
        self.first
    }

    pub(super) fn divide(self, parts: usize) -> impl Iterator<Item = Self> {
        let width = self.width / (parts as u64).max(1);
        (0..parts).map(move |index| Self { first: self.first + index as u64 * width, width })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // A12
    #[test]
    fn a_record_has_the_stage_of_its_hindmost_open_part() {
        let (mut stages, first) = (PartStages::default(), ResequenceStage::DELIVERED.next());
        stages.add(ResequenceStage::DELIVERED, 3);
        // A part goes from one stage to another, or is settled; the stage of the record after that.
        for (from, to, least) in [
            (ResequenceStage::DELIVERED, Some(ResequenceStage::SINK), Some(ResequenceStage::DELIVERED)),
            (ResequenceStage::DELIVERED, Some(first), Some(ResequenceStage::DELIVERED)),
            (ResequenceStage::DELIVERED, None, Some(first)),
            (first, None, Some(ResequenceStage::SINK)),
            (ResequenceStage::SINK, None, None),
        ] {
            stages.remove(from);
            if let Some(to) = to {
                stages.add(to, 1);
            }
            assert_eq!(stages.min_stage(), least, "{from:?} to {to:?}");
        }
    }

    // A12
    #[test]
    fn nested_parts_keep_the_order_of_their_splits() {
        let ranks: Vec<_> =
            PartRank::WHOLE.divide(3).zip([1_000, 0, 7]).flat_map(|(rank, parts)| rank.divide(parts)).collect();
        assert!(ranks.len() == 1_007 && ranks.is_sorted_by(|one, next| one < next));
    }
}

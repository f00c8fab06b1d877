//! The entries that the tracker keeps for the records after the watermark.

use tokio::time::Instant;

use crate::{engine::state::progress::stage::ResequenceStage, types::extended_sequence_number::ExtendedSequenceNumber};

/// An open record, or a range of settled records that starts after the previous entry and ends at `last_offset`.
#[derive(Debug)]
pub(crate) struct TrackedRecord {
    pub(super) last_offset: u64,
    pub(super) number: ExtendedSequenceNumber,
    pub(super) state: RecordState,
    pub(super) has_hold: bool,
}

#[derive(Debug)]
pub(super) enum RecordState {
    /// The record was delivered, and is neither settled nor in an `AckSet`. `reset_from` is the highest stage that the
    /// record had reached when its stage was reset.
    Open {
        delivered_at: Instant,
        arrived_at: Option<i64>,
        nacked: bool,
        /// The record gets no more attempts, and waits for its dead letter or its error.
        is_given_up: bool,
        stage: ResequenceStage,
        reset_from: Option<ResequenceStage>,
    },
    Settled,
}

impl TrackedRecord {
    pub(super) fn is_open(&self) -> bool {
        matches!(self.state, RecordState::Open { .. })
    }

    /// Returns whether the record is open and has not reached the stage `target`.
    pub(super) fn is_before(&self, target: ResequenceStage) -> bool {
        matches!(self.state, RecordState::Open { stage, .. } if stage < target)
    }

    /// Returns the arrival time of an open record in Kinesis, in Unix milliseconds.
    pub(super) fn arrived_at(&self) -> Option<i64> {
        if let RecordState::Open { arrived_at, .. } = self.state { arrived_at } else { None }
    }

    /// Returns whether the watermark may pass this entry: it is settled and has no hold.
    pub(super) fn is_settled(&self) -> bool {
        matches!(self.state, RecordState::Settled) && !self.has_hold
    }
}

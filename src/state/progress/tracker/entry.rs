//! What the tracker keeps of the records from the first unsettled one on.

use tokio::time::Instant;

use crate::{state::progress::stage::ResequenceStage, types::extended_sequence_number::ExtendedSequenceNumber};

/// An open position, or a range of settled ones that starts after the previous entry.
#[derive(Debug)]
pub(super) struct TrackedRecord {
    pub(super) last_offset: u64,
    pub(super) number: ExtendedSequenceNumber,
    pub(super) state: RecordState,
    pub(super) has_hold: bool,
}

#[derive(Debug)]
pub(super) enum RecordState {
    /// `setback` is the highest stage from which the record had to begin again.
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
    /// Whether the watermark may pass the record.
    pub(super) fn is_settled(&self) -> bool {
        matches!(self.state, RecordState::Settled) && !self.has_hold
    }
}

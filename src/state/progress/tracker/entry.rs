//! What the tracker keeps of the records from the first unsettled one on.

use tokio::time::Instant;

use crate::{state::progress::stage::Stage, types::extended_sequence_number::ExtendedSequenceNumber};

/// An open position, or a range of settled ones that starts after the previous entry.
#[derive(Debug)]
pub(super) struct TrackedRecord {
    pub(super) last: u64,
    pub(super) number: ExtendedSequenceNumber,
    pub(super) state: RecordState,
    pub(super) is_pinned: bool,
}

#[derive(Debug)]
pub(super) enum RecordState {
    /// `setback` is the highest stage from which the record had to begin again.
    Open {
        since: Instant,
        arrived_at: Option<i64>,
        nacked: bool,
        /// The record gets no more attempts, and waits for its dead letter or its error.
        is_given_up: bool,
        stage: Stage,
        setback: Option<Stage>,
    },
    Settled,
}

impl TrackedRecord {
    /// Whether the watermark may pass the record.
    pub(super) fn is_settled(&self) -> bool {
        matches!(self.state, RecordState::Settled) && !self.is_pinned
    }
}

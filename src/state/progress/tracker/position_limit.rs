//! How far the position of a sink may go, and which record is in its way (Z4).

use crate::{
    state::progress::{
        stage::{ResequenceStage, SinkId},
        tracker::record_id::RecordId,
    },
    types::extended_sequence_number::ExtendedSequenceNumber,
};

/// Why the watermark cannot pass a record.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BlockingRecord {
    pub(crate) record_id: RecordId,
    /// The stage of the record. None if the record is settled, and only a pin holds it.
    pub(crate) stage: Option<ResequenceStage>,
    pub(crate) is_nacked: bool,
    pub(crate) is_given_up: bool,
    /// The record was nacked at some time, so later records may have passed it.
    pub(crate) was_stage_reset: bool,
    pub(crate) hold_count: usize,
    /// The sink whose `AckSet` the record begins, if all the record's pins are of one sink.
    pub(crate) sink: Option<SinkId>,
}

/// A record, by its ticket and its number.
pub(crate) type RecordPosition = (RecordId, ExtendedSequenceNumber);

/// How far a position may go.
#[derive(Clone, Debug)]
pub(crate) struct PositionLimit {
    /// None if the first record of the generation is in the way.
    pub(crate) last: Option<RecordPosition>,
    /// The record that follows `last`, and why the watermark cannot pass it. None if no delivered record does.
    pub(crate) blocker: Option<BlockingRecord>,
}

impl PositionLimit {
    /// What keeps a position from covering this record.
    pub(crate) fn blocker_for(&self, record_id: RecordId) -> Option<BlockingRecord> {
        self.blocker.filter(|blocker| blocker.record_id <= record_id)
    }
}

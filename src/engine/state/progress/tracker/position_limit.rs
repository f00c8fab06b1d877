//! Describes how far a sink position may advance, and which record blocks it (Z4).

use crate::{
    engine::state::progress::{
        stage::{ResequenceStage, SinkId},
        tracker::record_id::RecordId,
    },
    types::extended_sequence_number::ExtendedSequenceNumber,
};

/// A record that the watermark cannot pass, with the state that explains why.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BlockingRecord {
    pub(crate) record_id: RecordId,
    /// The record's stage. `None` if the record is settled, and only a checkpoint hold blocks the watermark.
    pub(crate) stage: Option<ResequenceStage>,
    pub(crate) is_nacked: bool,
    pub(crate) is_given_up: bool,
    /// Whether the record's stage was ever reset, as after a nack. Later records may then have overtaken it.
    pub(crate) was_stage_reset: bool,
    pub(crate) hold_count: usize,
    /// The sink whose `AckSet` starts at this record, if all holds on the record belong to the same sink.
    pub(crate) sink: Option<SinkId>,
}

/// A record's id and its extended sequence number.
pub(crate) type RecordPosition = (RecordId, ExtendedSequenceNumber);

/// The limit up to which a sink position may advance.
#[derive(Clone, Debug)]
pub(crate) struct PositionLimit {
    /// The last record that the position may cover. `None` if the generation's first record blocks the position.
    pub(crate) last: Option<RecordPosition>,
    /// The record after `last`, which blocks the position. `None` if no delivered record blocks it.
    pub(crate) blocker: Option<BlockingRecord>,
}

impl PositionLimit {
    /// Returns the record that prevents a position from covering `record_id`, if there is any.
    pub(crate) fn blocker_for(&self, record_id: RecordId) -> Option<BlockingRecord> {
        self.blocker.filter(|blocker| blocker.record_id <= record_id)
    }
}

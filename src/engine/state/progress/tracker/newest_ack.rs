//! Remembers the newest acknowledged record of a shard, which can test the program again as a probe (A18).

use crate::types::extended_sequence_number::ExtendedSequenceNumber;

/// That record's offset, and its number once the tracker holds the number nowhere else. So an ack copies nothing.
#[derive(Debug, Default)]
pub(super) struct NewestAck {
    /// The offset after the record. 0 if this generation has acknowledged none.
    pub(super) end_offset: u64,
    /// Valid while the watermark is beyond `end_offset`, or while that is 0 and the record is one that an earlier
    /// generation has acknowledged.
    pub(super) passed_number: Option<ExtendedSequenceNumber>,
}

//! Remembers the newest acknowledged record of a shard, which can test the sink again as a probe (A18).

use crate::types::extended_sequence_number::ExtendedSequenceNumber;

/// How far the sink has been written. It changes whenever a newer record or part is acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AckFrontier {
    /// The offset after the newest acknowledged record. 0 if this generation has none.
    pub(super) end_offset: u64,
    /// The ID of that record's last acknowledged part. `None` if the record was not split.
    pub(crate) part: Option<u64>,
}

/// The newest acknowledged record of a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AckedRecord {
    pub(crate) number: ExtendedSequenceNumber,
    /// The ID of the record's last acknowledged part, if that is known.
    pub(crate) part: Option<u64>,
}

/// The frontier, and the number of its record once the tracker holds that number nowhere else. So an ack copies
/// nothing.
#[derive(Debug, Default)]
pub(super) struct NewestAck {
    pub(super) frontier: AckFrontier,
    /// Valid while the watermark is beyond the frontier, or while the frontier is at 0 and the record is one that an
    /// earlier generation has acknowledged.
    pub(super) passed_number: Option<ExtendedSequenceNumber>,
}

//! The end of a shard's settled prefix, and a limit on it.

use crate::types::extended_sequence_number::ExtendedSequenceNumber;

/// The end of the settled prefix. Every record below `end_offset` is settled, and `number` identifies the last of these
/// records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Watermark {
    pub(crate) end_offset: u64,
    pub(crate) number: ExtendedSequenceNumber,
}

/// Keeps the watermark before a record that is settled, but not confirmed. Holds the highest watermark that does not
/// cover the record, or `None` for the first record of a generation.
#[derive(Debug)]
pub(super) struct WatermarkCap(pub(super) Option<Watermark>);

impl WatermarkCap {
    /// Returns the offset of the unconfirmed record.
    pub(super) fn offset(&self) -> u64 {
        self.0.as_ref().map_or(0, |watermark| watermark.end_offset)
    }

    pub(super) fn apply<'a>(&'a self, watermark: &'a Watermark) -> Option<&'a Watermark> {
        if watermark.end_offset > self.offset() { self.0.as_ref() } else { Some(watermark) }
    }
}

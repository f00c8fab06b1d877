//! The id of a delivered record: a generation, and an offset within that generation.

/// Identifies a delivered record within its shard. Ids are ordered by first delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RecordId {
    pub(super) generation: u64,
    pub(super) offset: u64,
}

/// The offset of a probe, which no record reaches.
const PROBE_OFFSET: u64 = u64::MAX / 2;

impl RecordId {
    /// Returns the id under which an acknowledged record is delivered again as a probe (A18). It is never open, so
    /// settling or nacking it changes nothing.
    pub(crate) fn for_probe(generation: u64) -> Self {
        Self { generation, offset: PROBE_OFFSET }
    }

    #[inline]
    pub(crate) fn is_probe(self) -> bool {
        self.offset == PROBE_OFFSET
    }

    pub(crate) fn first_in(generation: u64) -> Self {
        Self { generation, offset: 0 }
    }

    pub(crate) fn generation(self) -> u64 {
        self.generation
    }

    pub(crate) fn offset(self) -> u64 {
        self.offset
    }

    /// Packs the id into a number for a [`SinkPosition`](crate::SinkPosition). The number increases with each record
    /// that the shard delivers in this process, for up to a trillion records in one generation.
    pub(crate) fn ordinal(self) -> u64 {
        const OFFSET_BITS: u32 = 40;
        let offset = if self.is_probe() { 0 } else { self.offset };
        (self.generation << OFFSET_BITS) | offset.min((1 << OFFSET_BITS) - 1)
    }

    pub(crate) fn new(generation: u64, offset: u64) -> Self {
        Self { generation, offset }
    }

    pub(crate) fn shares_generation(self, other: Self) -> bool {
        self.generation == other.generation
    }
}

//! The place of a delivered record in its shard: a generation, and an offset within it.

/// Identifies a delivered record within its shard. Tickets have the order of the first deliveries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RecordId {
    pub(super) generation: u64,
    pub(super) offset: u64,
}

impl RecordId {
    pub(crate) fn first_in(generation: u64) -> Self {
        Self { generation, offset: 0 }
    }

    pub(crate) fn generation(self) -> u64 {
        self.generation
    }

    pub(crate) fn offset(self) -> u64 {
        self.offset
    }

    /// Grows with each record that the shard delivers in this process, for a [`SinkPosition`](crate::SinkPosition). One
    /// generation has room for a trillion records.
    pub(crate) fn ordinal(self) -> u64 {
        const OFFSET_BITS: u32 = 40;
        (self.generation << OFFSET_BITS) | self.offset.min((1 << OFFSET_BITS) - 1)
    }

    /// The ticket of the record at this offset of a generation.
    pub(crate) fn new(generation: u64, offset: u64) -> Self {
        Self { generation, offset }
    }

    /// Whether both tickets are from the same generation.
    pub(crate) fn shares_generation(self, other: Self) -> bool {
        self.generation == other.generation
    }
}

//! The reading progress of a shard under one lease.

use tokio::time::Instant;

/// The phase that the reading of a shard has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadingPhase {
    /// The shard is not read. The lease is held only to write its row.
    WriteOnly,
    Running,
    /// A bounded read has reached its stop: the tip, or the `stop_at` time.
    AtTip,
    /// Kinesis has no more records for the shard. Some records may not be delivered yet.
    AtEnd,
    /// `SHARD_END` is stored in the lease row.
    EndStored,
}

impl ReadingPhase {
    /// Returns whether the shard may still have records to read or to settle.
    pub(crate) fn is_open(self) -> bool {
        !matches!(self, Self::WriteOnly | Self::EndStored)
    }

    /// Returns whether the lease counts toward this instance's maximum number of leases. It does not count if the shard
    /// is not read, has reached the stop of a bounded read, or has its end stored.
    pub(crate) fn counts_toward_max_leases(self) -> bool {
        matches!(self, Self::Running | Self::AtEnd)
    }

    pub(crate) fn is_at_tip(self) -> bool {
        self == Self::AtTip
    }

    pub(crate) fn is_at_end(self) -> bool {
        matches!(self, Self::AtEnd | Self::EndStored)
    }
}

/// A snapshot of a lease term.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseTermView {
    pub(crate) epoch: u64,
    pub(crate) deadline: Instant,
    pub(crate) reading: ReadingPhase,
    pub(crate) is_leaving: bool,
}

impl LeaseTermView {
    /// Returns whether a seek can reposition the shard: it is open for reading, its end is not stored, and this
    /// instance is keeping the lease.
    pub(crate) fn can_reposition(&self) -> bool {
        self.reading.is_open() && !self.is_leaving
    }
}

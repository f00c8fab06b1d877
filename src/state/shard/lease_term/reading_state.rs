//! How far the reading of a shard is, under one lease.

use tokio::time::Instant;

/// How far reading is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadingPhase {
    /// Nothing is read: the lease is held only to write its row.
    WriteOnly,
    Running,
    /// The tip was reached, and reading stops there.
    AtTip,
    /// The service has no more records. Some may not be delivered yet.
    AtEnd,
    /// `SHARD_END` is in the row.
    EndStored,
}

impl ReadingPhase {
    /// Whether records of the shard are still to be read or settled.
    pub(crate) fn is_open(self) -> bool {
        !matches!(self, Self::WriteOnly | Self::EndStored)
    }

    /// Whether the lease counts towards this instance's maximum: at the tip and after the end nothing more is read.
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
    /// Whether a seek can move the shard: its end is not stored, and this instance keeps the lease.
    pub(crate) fn can_reposition(&self) -> bool {
        self.reading.is_open() && !self.is_leaving
    }
}

//! The store calls that the renewer makes for a lease, and the progress that it publishes to waiting tasks.

use crate::{error::service::StoreError, position::Checkpoint};

/// A store call for the renewer to make.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StoreOp {
    /// Stores the checkpoint, which covers every record below the offset.
    Save(Checkpoint, u64),
    Release,
    Renew,
}

impl StoreOp {
    /// Describes the call, for logs and error messages.
    pub(crate) fn description(&self) -> &'static str {
        match self {
            Self::Save(..) => "storing a checkpoint",
            Self::Release => "releasing the lease",
            Self::Renew => "renewing the lease",
        }
    }

    /// Returns whether this call stores the end of a shard.
    pub(crate) fn ends_shard(&self) -> bool {
        matches!(self, Self::Save(Checkpoint::ShardEnd, _))
    }
}

/// The stored progress that waiting tasks observe. Each generation has a separate value, so that a commit that is
/// polled late still observes the final state of its own generation.
#[derive(Clone, Debug, Default)]
pub(crate) struct StoredProgress {
    /// Whether the row holds this generation's start checkpoint, or a later checkpoint.
    pub(crate) is_start_stored: bool,
    /// The stored checkpoint covers every record below this offset.
    pub(crate) end_offset: u64,
    /// The number of checkpoint writes that have failed during this generation.
    pub(crate) failures: u32,
    /// The error of the last checkpoint write, if it failed.
    pub(crate) error: Option<StoreError>,
}

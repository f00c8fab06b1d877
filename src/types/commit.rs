//! The result of committing a delivery.

/// The result of committing a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Commit {
    /// The lease store holds a checkpoint that covers the record, so the record is not redelivered.
    Stored,
    /// The record is settled, but an earlier record in its shard is still unsettled. A checkpoint covers this record
    /// once the earlier record is settled. If the shard moves to another instance before then, the record is
    /// redelivered.
    Deferred,
    /// The lease has ended or the shard was repositioned since the record was delivered. Nothing was written. Unless a
    /// seek has skipped the record, it is redelivered, either by this instance or by the shard's new owner.
    Superseded,
}

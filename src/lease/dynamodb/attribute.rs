//! The attribute names of a lease row, from the Kinesis Client Library (KCL) and from this library.
//!
//! Each constant's doc gives the DynamoDB type: S (string), N (number), SS (string set) or BOOL.

use std::collections::HashMap;

use aws_sdk_dynamodb::types::AttributeValue;

/// A row as DynamoDB stores it.
pub(super) type AttributeMap = HashMap<String, AttributeValue>;

/// The maximum epoch and counter. The KCL reads these numbers as signed 64-bit integers, and every write adds one.
pub(super) const MAX_COUNT: u64 = i64::MAX as u64 - 1;

/// The hash key (S).
pub(super) const KEY: &str = "leaseKey";
/// The lease's owner (S). Absent while the lease is free.
pub(super) const OWNER: &str = "leaseOwner";
/// The write counter (N).
pub(super) const COUNTER: &str = "leaseCounter";
/// The checkpoint (S): a sequence number, or a KCL sentinel such as `TRIM_HORIZON`.
pub(super) const CHECKPOINT: &str = "checkpoint";
/// The checkpoint's position inside an aggregated record (N).
pub(super) const SUB_SEQUENCE: &str = "checkpointSubSequenceNumber";
/// The number of owner changes since the last checkpoint (N).
pub(super) const OWNER_SWITCHES: &str = "ownerSwitchesSinceCheckpoint";
/// The IDs of the parent shards (SS). Absent if there are no parents.
pub(super) const PARENTS: &str = "parentShardId";
/// The KCL worker that is still reading during a KCL lease handoff (S). A take removes the attribute, which ends the
/// handoff.
pub(super) const CHECKPOINT_OWNER: &str = "checkpointOwner";
/// The kind of entity in the row (S). In a lease row, it is absent or [`LEASE`].
pub(super) const ENTITY_TYPE: &str = "entityType";
/// The attributes for the pending half of a KCL two-phase checkpoint. As in the KCL, storing a checkpoint removes them.
pub(super) const PENDING_CHECKPOINT: [&str; 3] =
    ["pendingCheckpoint", "pendingCheckpointSubSequenceNumber", "pendingCheckpointState"];

/// The stream (S). Only multi-stream tables have this attribute and [`SHARD_ID`].
pub(super) const STREAM_NAME: &str = "streamName";
pub(super) const SHARD_ID: &str = "shardId";

/// The lease's epoch (N). Added by this library, so it is absent in rows that only the KCL has written.
pub(super) const EPOCH: &str = "epoch";
/// The stream's creation time in Unix milliseconds (N). Added by this library.
pub(super) const STREAM_CREATED: &str = "streamCreated";
/// The lease's time to live in milliseconds (N). Added by this library.
pub(super) const TTL_MILLIS: &str = "leaseTtlMillis";
/// The instance that has requested a hand-over (S). Added by this library.
pub(super) const WANTED_BY: &str = "wantedBy";
/// The ID of this library's last take (S). The holder's writes preserve the attribute, and so does the KCL.
pub(super) const TAKE_ID: &str = "takeId";
/// The sequence number of a `Checkpoint::At` (S). Added by this library, because the KCL cannot express this
/// checkpoint.
pub(super) const OPEN_AT_SEQUENCE: &str = "openAtSequenceNumber";
/// The time of a `Checkpoint::Since` (N). Added by this library.
pub(super) const OPEN_AT_TIMESTAMP: &str = "openAtTimestamp";
/// Present if the row has no checkpoint (BOOL). Added by this library, because the KCL does not allow that state.
pub(super) const OPEN_AT_INITIAL: &str = "openAtInitialPosition";
/// The text of a `QuietMark` (S). Added by this library.
pub(super) const QUIET_MARK: &str = "quietMark";
/// The shard's weight in bytes per second (N). Added by this library.
pub(super) const WEIGHT: &str = "weight";
/// The epoch in which [`WEIGHT`] was written (N). Added by this library to detect an outdated weight, because versions
/// without weight support leave both attributes in place when they take a lease.
pub(super) const WEIGHT_EPOCH: &str = "weightEpoch";

/// The value of [`ENTITY_TYPE`] for leases.
pub(super) const LEASE: &str = "LEASE";

/// A KCL sentinel, like the next three constants. [`CHECKPOINT`] can hold a sentinel instead of a sequence number.
pub(super) const TRIM_HORIZON: &str = "TRIM_HORIZON";
pub(super) const LATEST: &str = "LATEST";
pub(super) const AT_TIMESTAMP: &str = "AT_TIMESTAMP";
pub(super) const SHARD_END: &str = "SHARD_END";

pub(super) fn text(text: impl Into<String>) -> AttributeValue {
    AttributeValue::S(text.into())
}

pub(super) fn number<N: ToString + Copy>(number: N) -> AttributeValue {
    AttributeValue::N(number.to_string())
}

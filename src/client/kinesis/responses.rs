//! The response types of the Kinesis calls.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;

use crate::{
    client::{kinesis::records::PageRecords, wire::hash_keys::ShardHashRange},
    error::service::ServiceFailure,
    position::stream_shard::StreamShard,
    types::id::{SequenceNumber, ShardId},
};

pub(crate) type ServiceFuture<'a, T> = BoxFuture<'a, Result<T, ServiceFailure>>;

/// A time according to the service's clock, in Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ServiceTime(pub(crate) i64);

/// The state of a stream, from DescribeStreamSummary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamStatus {
    Creating,
    /// The stream is active or being updated.
    Usable,
    Deleting,
}

/// The response to DescribeStreamSummary.
#[derive(Clone, Debug)]
pub(crate) struct StreamSummary {
    pub(crate) status: StreamStatus,
    /// Whether a change to the stream has yet to take effect. The stream is usable meanwhile.
    pub(crate) is_updating: bool,
    pub(crate) arn: Arc<str>,
    /// When the stream was created, in Unix milliseconds.
    pub(crate) created_at: Option<i64>,
    pub(crate) retention: Option<Duration>,
    /// Whether the stream assigns records to shards regardless of their keys, as with the record distribution strategy
    /// AUTO.
    pub(crate) ignores_keys: bool,
    /// The maximum record size that the stream accepts, in KiB.
    pub(crate) max_record_kib: Option<i32>,
    /// The KMS key with which the stream encrypts records, or `None` if it is not encrypted.
    pub(crate) kms_key: Option<Arc<str>>,
    pub(crate) service_time: Option<ServiceTime>,
}

/// A shard, as described by ListShards or by its parent's last page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ListedShard {
    pub(crate) id: ShardId,
    /// The parent shards: none for an original shard, one after a split, and two after a merge.
    pub(crate) parents: Vec<ShardId>,
    /// Whether the shard is closed. A closed shard accepts no new records, but its existing records can still be read.
    pub(crate) closed: bool,
    /// The shard's hash key range, or `None` if the response has no valid range.
    pub(crate) hash_keys: Option<ShardHashRange>,
}

impl ListedShard {
    pub(crate) fn as_stream_shard(&self) -> StreamShard<'_> {
        StreamShard::new(&self.id, &self.parents, self.closed)
    }
}

/// The response to ListShards: one page of a listing.
#[derive(Clone, Debug)]
pub(crate) struct ListedPage {
    pub(crate) shards: Vec<ListedShard>,
    pub(crate) service_time: Option<ServiceTime>,
    /// The token for the next page, or `None` on the last page.
    pub(crate) next_token: Option<String>,
}

/// The response to GetShardIterator.
#[derive(Clone, Debug)]
pub(crate) struct ShardIteratorResponse {
    pub(crate) iterator: String,
    pub(crate) service_time: Option<ServiceTime>,
}

/// The response to GetRecords.
#[derive(Clone, Debug)]
pub(crate) struct FetchedPage {
    pub(crate) records: PageRecords,
    /// The iterator for the next read, or `None` at the end of a closed shard.
    pub(crate) next_iterator: Option<String>,
    /// How far this response lags behind the tip of the shard, in milliseconds.
    pub(crate) millis_behind: Option<i64>,
    /// The child shards. Only set at the end of a shard, and only if the service lists them.
    pub(crate) children: Vec<ListedShard>,
}

/// The location of a stored record, from PutRecord or from one entry of PutRecords.
#[derive(Clone, Debug)]
pub(crate) struct PutReceipt {
    pub(crate) shard: ShardId,
    pub(crate) sequence_number: SequenceNumber,
}

//! The values that the calls return.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;

use crate::{
    error::service::ServiceFailure,
    kinesis::records::PageRecords,
    position::stream_shard::StreamShard,
    types::id::{SequenceNumber, ShardId},
    wire::hash_keys::ShardHashRange,
};

/// The future of one call.
pub(crate) type ServiceFuture<'a, T> = BoxFuture<'a, Result<T, ServiceFailure>>;

/// A time by the service's own clock, in Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ServiceTime(pub(crate) i64);

/// The state of a stream, from DescribeStreamSummary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamStatus {
    /// Being created: not usable yet.
    Creating,
    /// Usable: active, or being updated.
    Usable,
    /// Being deleted.
    Deleting,
}

/// The response to DescribeStreamSummary.
#[derive(Clone, Debug)]
pub(crate) struct StreamSummary {
    pub(crate) status: StreamStatus,
    pub(crate) arn: Arc<str>,
    /// When the stream was created, in Unix milliseconds.
    pub(crate) created_at: Option<i64>,
    /// How long the stream keeps records.
    pub(crate) retention: Option<Duration>,
    /// The stream places records without regard to their keys: its record distribution strategy is AUTO.
    pub(crate) ignores_keys: bool,
    /// The size of the largest record that the stream takes, in KiB.
    pub(crate) max_record_kib: Option<i32>,
    /// When the service answered.
    pub(crate) service_time: Option<ServiceTime>,
}

/// A shard as ListShards or the last page of its parent describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ListedShard {
    pub(crate) id: ShardId,
    /// None, one (a split) or two (a merge).
    pub(crate) parents: Vec<ShardId>,
    /// A closed shard takes no new records. Readers can still read the records that it holds.
    pub(crate) closed: bool,
    /// None if the service does not say.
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
    /// The service's time, if the response tells it.
    pub(crate) service_time: Option<ServiceTime>,
    /// The token of the next page; none on the last.
    pub(crate) next_token: Option<String>,
}

/// The response to GetShardIterator.
#[derive(Clone, Debug)]
pub(crate) struct ShardIteratorResponse {
    pub(crate) iterator: String,
    /// When the service answered.
    pub(crate) service_time: Option<ServiceTime>,
}

/// The response to GetRecords.
#[derive(Clone, Debug)]
pub(crate) struct FetchedPage {
    pub(crate) records: PageRecords,
    /// The iterator of the next read; none at the end of a closed shard.
    pub(crate) next_iterator: Option<String>,
    /// How far this response lags behind the tip of the shard, in milliseconds.
    pub(crate) millis_behind: Option<i64>,
    /// At the end of a shard: its children, if the service names them.
    pub(crate) children: Vec<ListedShard>,
}

/// The response to PutRecord, and to one entry of PutRecords.
#[derive(Clone, Debug)]
pub(crate) struct PutReceipt {
    pub(crate) shard: ShardId,
    pub(crate) sequence_number: SequenceNumber,
}

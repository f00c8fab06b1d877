//! The trait for the Kinesis calls, and its request types.

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;

use crate::{
    client::kinesis::{
        cbor::PutBatch,
        fan_out::FanOutService,
        put_result::PutResults,
        responses::{FetchedPage, ListedPage, PutReceipt, ServiceFuture, ShardIteratorResponse, StreamSummary},
    },
    error::service::Action,
    position::Origin,
    types::id::{SequenceNumber, ShardId},
};

#[derive(Clone, Copy, Debug)]
pub(crate) enum ListingCursor<'a> {
    /// The first page of the given stream.
    Stream(&'a str),
    /// The page for the given continuation token. Such a request does not name the stream.
    Token(&'a str),
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct StreamSize {
    pub(crate) shards: u32,
    /// The maximum record size in KiB, or `None` for the service's default.
    pub(crate) max_record_kib: Option<i32>,
}

/// A change to a setting for which CreateStream has no parameter.
#[derive(Clone, Debug)]
pub(crate) enum StreamUpdate {
    /// Encrypts new records with this KMS key.
    Encrypt(Arc<str>),
    /// Raises the retention to this whole number of hours.
    RaiseRetention(Duration),
}

impl StreamUpdate {
    pub(crate) fn action(&self) -> Action {
        match self {
            Self::Encrypt(_) => Action::StartStreamEncryption,
            Self::RaiseRetention(_) => Action::IncreaseStreamRetentionPeriod,
        }
    }
}

/// One entry of PutRecords, or the record of a PutRecord.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PutEntry {
    pub(crate) partition_key: String,
    /// Overrides the hash of the partition key when the service selects the shard.
    pub(crate) explicit_hash_key: Option<u128>,
    /// The payload, wrapped in the header envelope if the record needs an envelope.
    pub(crate) data: Bytes,
}

/// The Kinesis calls that the library makes.
///
/// Every call completes in bounded time, because each attempt has a timeout. Dropping a future cancels its call. A
/// `stream` argument is a stream name or an ARN.
pub(crate) trait Service: FanOutService + fmt::Debug + Send + Sync + 'static {
    /// Returns whether the service's records exist for only one subscription, so that a later subscription cannot
    /// resume from their positions.
    fn is_ephemeral(&self) -> bool {
        false
    }

    fn region(&self) -> Option<&str> {
        None
    }

    /// Returns the service's endpoint, redacted for logging, or `None` for the region's default endpoint.
    fn endpoint(&self) -> Option<&str> {
        None
    }

    fn describe<'a>(&'a self, stream: &'a str) -> ServiceFuture<'a, StreamSummary>;

    fn create<'a>(&'a self, stream: &'a str, size: StreamSize) -> ServiceFuture<'a, ()>;

    /// Calls StartStreamEncryption or IncreaseStreamRetentionPeriod. The change takes effect after the call returns.
    fn update<'a>(&'a self, stream: &'a str, update: &'a StreamUpdate) -> ServiceFuture<'a, ()>;

    fn list<'a>(&'a self, from: ListingCursor<'a>) -> ServiceFuture<'a, ListedPage>;

    fn get_shard_iterator<'a>(
        &'a self,
        stream: &'a str,
        shard: &'a ShardId,
        origin: &'a Origin,
    ) -> ServiceFuture<'a, ShardIteratorResponse>;

    /// Calls GetRecords once. Implementations must not retry a throttled or failed call. `iterator` must belong to
    /// `stream`.
    fn read<'a>(&'a self, stream: &'a str, iterator: &'a str, limit: u32) -> ServiceFuture<'a, FetchedPage>;

    fn put<'a>(&'a self, stream: &'a str, entry: PutEntry) -> ServiceFuture<'a, PutReceipt>;

    /// Calls PutRecord with `SequenceNumberForOrdering`. The default implementation ignores that parameter, which suits
    /// a service that numbers records strictly in arrival order.
    fn put_after<'a>(
        &'a self,
        stream: &'a str,
        entry: PutEntry,
        _previous: &'a SequenceNumber,
    ) -> ServiceFuture<'a, PutReceipt> {
        self.put(stream, entry)
    }

    /// Calls PutRecords once, without retries, like [`read`](Self::read). `batch` must have been encoded for `stream`.
    fn put_all<'a>(&'a self, stream: &'a str, batch: PutBatch) -> ServiceFuture<'a, PutResults>;
}

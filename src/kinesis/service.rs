//! The calls as a trait, and the values that they take.

use std::fmt;

use bytes::Bytes;

use crate::{
    kinesis::{
        cbor::PutBatch,
        fan_out::FanOutService,
        put_result::PutResults,
        responses::{FetchedPage, ListedPage, PutReceipt, ServiceFuture, ShardIteratorResponse, StreamSummary},
    },
    position::Origin,
    types::id::{SequenceNumber, ShardId},
};

/// Which page of a listing to ask for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ListingCursor<'a> {
    /// The first page of this stream.
    Stream(&'a str),
    /// The page that this token names. The request then names no stream.
    Token(&'a str),
}

/// The size of a stream that is created.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StreamSize {
    pub(crate) shards: u32,
    /// The largest record, in KiB. None for the default of the service.
    pub(crate) max_record_kib: Option<i32>,
}

/// One entry of PutRecords, or the record of a PutRecord.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PutEntry {
    pub(crate) partition_key: String,
    /// Takes precedence over the hash of the partition key.
    pub(crate) explicit_hash_key: Option<u128>,
    /// The payload, with the envelope of its headers if it has one.
    pub(crate) data: Bytes,
}

/// The calls. Each call ends within bounded time, because each attempt has a timeout. Dropping a future abandons its
/// call. A stream is given by its name or by its ARN.
pub(crate) trait Service: FanOutService + fmt::Debug + Send + Sync + 'static {
    /// Whether its records exist only for one subscription, so that no later one can resume behind them.
    fn is_ephemeral(&self) -> bool {
        false
    }

    /// The region of the service. None if it has none.
    fn region(&self) -> Option<&str> {
        None
    }

    /// The endpoint of the service, as a log may show it. None for the region's own one.
    fn endpoint(&self) -> Option<&str> {
        None
    }

    /// DescribeStreamSummary.
    fn describe<'a>(&'a self, stream: &'a str) -> ServiceFuture<'a, StreamSummary>;

    /// CreateStream.
    fn create<'a>(&'a self, stream: &'a str, size: StreamSize) -> ServiceFuture<'a, ()>;

    /// ListShards, one page.
    fn list<'a>(&'a self, from: ListingCursor<'a>) -> ServiceFuture<'a, ListedPage>;

    /// GetShardIterator.
    fn get_shard_iterator<'a>(
        &'a self,
        stream: &'a str,
        shard: &'a ShardId,
        origin: &'a Origin,
    ) -> ServiceFuture<'a, ShardIteratorResponse>;

    /// GetRecords, one attempt: no implementation retries a throttled or failed call. The iterator is one of this
    /// stream.
    fn read<'a>(&'a self, stream: &'a str, iterator: &'a str, limit: u32) -> ServiceFuture<'a, FetchedPage>;

    /// PutRecord.
    fn put<'a>(&'a self, stream: &'a str, entry: PutEntry) -> ServiceFuture<'a, PutReceipt>;

    /// PutRecord with `SequenceNumberForOrdering`. A service that numbers records strictly by arrival ignores it.
    fn put_after<'a>(
        &'a self,
        stream: &'a str,
        entry: PutEntry,
        _previous: &'a SequenceNumber,
    ) -> ServiceFuture<'a, PutReceipt> {
        self.put(stream, entry)
    }

    /// PutRecords, one attempt as for [`read`](Self::read). The batch was written for this stream.
    fn put_all<'a>(&'a self, stream: &'a str, batch: PutBatch) -> ServiceFuture<'a, PutResults>;
}

//! The trait for the enhanced fan-out calls, and its request and response types.

use std::{fmt, sync::Arc};

use futures::stream::BoxStream;

use crate::{
    client::kinesis::{
        records::PageRecords,
        responses::{ListedShard, ServiceFuture, ServiceTime},
    },
    error::service::ServiceFailure,
    position::Origin,
    types::id::{SequenceNumber, ShardId},
};

#[derive(Clone, Copy, Debug)]
pub(crate) enum ConsumerRef<'a> {
    Named { stream_arn: &'a str, name: &'a str },
    Arn(&'a str),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConsumerStatus {
    Creating,
    Active,
    Deleting,
}

/// The response to DescribeStreamConsumer and RegisterStreamConsumer.
#[derive(Clone, Debug)]
pub(crate) struct RegisteredConsumer {
    pub(crate) arn: Arc<str>,
    pub(crate) status: ConsumerStatus,
}

/// One event of a shard subscription. An idle shard sends an event without records every few seconds.
#[derive(Clone, Debug)]
pub(crate) struct FanOutEvent {
    pub(crate) records: PageRecords,
    /// The sequence number *after* which a new subscription must start in order to resume after this event. It does not
    /// necessarily belong to a record. `None` at the end of the shard.
    pub(crate) continuation: Option<SequenceNumber>,
    /// How far this event lags behind the tip of the shard, in milliseconds.
    pub(crate) millis_behind: i64,
    /// The child shards. Only set at the end of the shard.
    pub(crate) children: Vec<ListedShard>,
}

/// The maximum size of an event that is received without first yielding [`FanOutItem::Announced`]. Heartbeats are
/// smaller, so they never wait for capacity.
pub(crate) const MAX_UNANNOUNCED_BYTES: usize = 16 << 10;

#[derive(Debug)]
pub(crate) enum FanOutItem {
    /// Announces the next event's size on the wire, in bytes. The event is not received until the stream is polled
    /// again.
    Announced(usize),
    Event(FanOutEvent),
}

/// The events of one shard subscription, in order. The stream lasts at most five minutes, and ends after the first
/// error.
pub(crate) type FanOutStream = BoxStream<'static, Result<FanOutItem, ServiceFailure>>;

pub(crate) struct SubscribeResponse {
    pub(crate) events: FanOutStream,
    pub(crate) service_time: Option<ServiceTime>,
}

impl fmt::Debug for SubscribeResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SubscribeResponse").field("service_time", &self.service_time).finish_non_exhaustive()
    }
}

/// The enhanced fan-out calls. They follow the same rules as the calls of [`Service`](crate::client::kinesis::Service).
pub(crate) trait FanOutService {
    fn describe_consumer<'a>(&'a self, consumer: ConsumerRef<'a>) -> ServiceFuture<'a, RegisteredConsumer>;

    fn register_consumer<'a>(&'a self, stream_arn: &'a str, name: &'a str) -> ServiceFuture<'a, RegisteredConsumer>;

    fn deregister_consumer<'a>(&'a self, consumer_arn: &'a str) -> ServiceFuture<'a, ()>;

    /// Calls SubscribeToShard once, without retries. The events arrive over a dedicated connection.
    fn subscribe<'a>(
        &'a self,
        consumer_arn: &'a str,
        shard: &'a ShardId,
        origin: &'a Origin,
    ) -> ServiceFuture<'a, SubscribeResponse>;

    /// Calls SubscribeToShard as a dry run, to check that this program is allowed to subscribe. It does not displace an
    /// existing subscription to the shard.
    fn subscribe_dry_run<'a>(&'a self, consumer_arn: &'a str, shard: &'a ShardId) -> ServiceFuture<'a, ()>;
}

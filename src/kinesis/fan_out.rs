//! The calls of enhanced fan-out as a trait, and their values.

use std::{fmt, sync::Arc};

use futures::stream::BoxStream;

use crate::{
    error::service::ServiceFailure,
    kinesis::{
        records::PageRecords,
        responses::{ListedShard, ServiceFuture, ServiceTime},
    },
    position::Origin,
    types::id::{SequenceNumber, ShardId},
};

/// How a request names a registered consumer.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ConsumerRef<'a> {
    /// A consumer of the stream with this ARN, by its name.
    Named {
        stream_arn: &'a str,
        name: &'a str,
    },
    Arn(&'a str),
}

/// The state of a registered consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConsumerStatus {
    /// Not usable yet.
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

/// One event of a subscription to a shard. An idle shard sends one without records every few seconds.
#[derive(Clone, Debug)]
pub(crate) struct FanOutEvent {
    pub(crate) records: PageRecords,
    /// Where the next subscription has to start, *after* this number, to continue behind this event. No record has to
    /// have it. None at the end of the shard.
    pub(crate) continuation: Option<SequenceNumber>,
    /// How far this event lags behind the tip of the shard, in milliseconds.
    pub(crate) millis_behind: i64,
    /// At the end of the shard: its children.
    pub(crate) children: Vec<ListedShard>,
}

/// The most bytes of an event that is received without an announcement. Heartbeats thus never wait for room.
pub(crate) const MAX_UNANNOUNCED_BYTES: usize = 16 << 10;

/// What a subscription yields.
#[derive(Debug)]
pub(crate) enum FanOutItem {
    /// The next event has so many bytes on the wire. It is received only when the stream is polled again.
    Announced(usize),
    Event(FanOutEvent),
}

/// The events of one subscription in order, at most for five minutes. The first error ends it.
pub(crate) type FanOutStream = BoxStream<'static, Result<FanOutItem, ServiceFailure>>;

/// The response to SubscribeToShard.
pub(crate) struct SubscribeResponse {
    pub(crate) events: FanOutStream,
    /// When the service answered.
    pub(crate) service_time: Option<ServiceTime>,
}

impl fmt::Debug for SubscribeResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscribed").field("now", &self.service_time).finish_non_exhaustive()
    }
}

/// The calls of enhanced fan-out, with the same rules as those of [`Service`](crate::kinesis::Service).
pub(crate) trait FanOutService {
    /// DescribeStreamConsumer.
    fn describe_consumer<'a>(&'a self, consumer: ConsumerRef<'a>) -> ServiceFuture<'a, RegisteredConsumer>;

    /// RegisterStreamConsumer.
    fn register_consumer<'a>(&'a self, stream_arn: &'a str, name: &'a str) -> ServiceFuture<'a, RegisteredConsumer>;

    /// DeregisterStreamConsumer.
    fn deregister_consumer<'a>(&'a self, consumer_arn: &'a str) -> ServiceFuture<'a, ()>;

    /// SubscribeToShard, one attempt. The events arrive over a connection of their own.
    fn subscribe<'a>(
        &'a self,
        consumer_arn: &'a str,
        shard: &'a ShardId,
        origin: &'a Origin,
    ) -> ServiceFuture<'a, SubscribeResponse>;

    /// SubscribeToShard as a dry run: whether this program may subscribe. It takes the shard from nobody.
    fn subscribe_dry_run<'a>(&'a self, consumer_arn: &'a str, shard: &'a ShardId) -> ServiceFuture<'a, ()>;
}

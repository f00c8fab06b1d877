//! What a reader needs of the service: a place in its shard, and the records from there on.
//!
//! **This is the seam between polling and enhanced fan-out.** [`open`] finds a place, and
//! [`Reader`](crate::reading::reader::Reader) takes one answer after the other from it. Both ways give the same answer:
//! records, the next place or the end of the shard, how far the tip is, and the children. So everything above works
//! with both: order, settling, leases, resharding, redelivery, seeks and the budget. They differ in three points:
//!
//! | | polling | enhanced fan-out |
//! |---|---|---|
//! | a place | an iterator, valid for five minutes | a live subscription, which ends after five minutes |
//! | the next answer | comes when the reader asks, so calls are paced | comes when it is there, so nothing is paced |
//! | after a failure | the same iterator is good | a new subscription continues after the last event |

use std::time::Duration;

use crate::{
    error::service::ServiceFailure,
    kinesis::{ServiceTime, ShardIteratorResponse, SubscribeResponse},
    position::Origin,
    reading::feed::FanOutFeed,
    state::context::SubscriptionContext,
    types::id::ShardId,
};

/// A place in a shard from which a reader takes records.
#[derive(Debug)]
pub(crate) enum ReadSource {
    /// The iterator of the next GetRecords call.
    Iterator(String),
    /// A live subscription to the shard.
    Feed(FanOutFeed),
}

/// A place that the service gave, and when it did.
#[derive(Debug)]
pub(crate) struct OpenedSource {
    pub(crate) source: ReadSource,
    pub(crate) now: Option<ServiceTime>,
}

/// Finds the place of an origin: one call, in the way in which the subscription reads. A live subscription may be
/// silent for `patience`.
///
/// # Cancel safety
///
/// A dropped future ends the subscription that it began.
pub(crate) async fn open(
    context: &SubscriptionContext,
    shard: &ShardId,
    origin: &Origin,
    silence_timeout: Duration,
) -> Result<OpenedSource, ServiceFailure> {
    let Some(consumer) = context.fan_out_consumer.get() else {
        let ShardIteratorResponse { iterator, service_time: now } =
            context.service.get_shard_iterator(&context.stream, shard, origin).await?;
        return Ok(OpenedSource { source: ReadSource::Iterator(iterator), now });
    };
    let SubscribeResponse { events, service_time: now } =
        context.service.subscribe(&consumer.arn, shard, origin).await?;
    Ok(OpenedSource { source: ReadSource::Feed(FanOutFeed::new(events, silence_timeout)), now })
}

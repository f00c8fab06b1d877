//! The source from which a reader gets a shard's records: a shard iterator or a fan-out subscription.
//!
//! **This is the seam between polling and enhanced fan-out.** [`open`] opens a source, and the
//! [`ShardReader`](crate::engine::reading::reader::ShardReader) takes one response after another from it. Both modes
//! give the same information: the records, the next position or the end of the shard, the lag, and the child shards. So
//! all higher layers work with both modes: ordering, settling, leases, resharding, redelivery, seeks and the budget.
//! The modes differ in three ways:
//!
//! | | polling | enhanced fan-out |
//! |---|---|---|
//! | source | an iterator, valid for five minutes | a live subscription, which ends after five minutes |
//! | next response | requested by the reader, so calls are paced | pushed when available, so nothing is paced |
//! | after a failure | the same iterator is still valid | a new subscription continues after the last event |

use std::time::Duration;

use crate::{
    client::kinesis::{ServiceTime, ShardIteratorResponse, SubscribeResponse},
    engine::{reading::feed::FanOutFeed, state::context::SubscriptionContext},
    error::service::ServiceFailure,
    position::Origin,
    types::id::ShardId,
};

/// An open position in a shard, from which a reader gets records.
#[derive(Debug)]
pub(crate) enum ReadSource {
    /// The iterator for the next GetRecords call.
    Iterator(String),
    /// A live fan-out subscription to the shard.
    Feed(FanOutFeed),
}

/// A newly opened source, with the service time from the response that opened it.
#[derive(Debug)]
pub(crate) struct OpenedSource {
    pub(crate) source: ReadSource,
    pub(crate) now: Option<ServiceTime>,
}

/// Opens the shard at `origin` with a single call. Subscribes if the subscription has a fan-out consumer, and otherwise
/// gets a shard iterator.
///
/// A fan-out subscription fails if it is silent for `silence_timeout`.
///
/// # Cancel safety
///
/// Dropping the future ends any fan-out subscription that it started.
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

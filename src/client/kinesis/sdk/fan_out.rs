//! Implements the enhanced fan-out calls with the AWS SDK.
//!
//! **One connection per subscription.** All HTTP/2 requests of one client share a connection and its receive window. A
//! few subscriptions that are not read for a while would fill that window, and stall all other subscriptions as well as
//! GetRecords and PutRecords. So each subscription gets its own HTTP client, and therefore its own connection. A
//! user-supplied HTTP client is used unchanged.
//!
//! **Timeouts.** The SDK's timeouts end with the response head, and its stalled-stream protection does not cover this
//! call. This module adds a timeout for the first frame, and [`feed`](crate::engine::reading::feed) monitors the rest
//! of the stream.

use std::time::Duration;

use aws_sdk_kinesis::{
    config::{Builder, timeout::TimeoutConfig},
    error::ProvideErrorMetadata,
    types,
};
use tokio::time::timeout;

use super::{SdkService, events::BodyTaker, starting_position};
use crate::{
    client::{
        aws::{classify::missing_field_failure, http_clients::EVENT_SILENCE_THRESHOLD},
        kinesis::{
            ServiceFuture,
            date_header::ResponseTime,
            fan_out::{ConsumerRef, ConsumerStatus, FanOutService, RegisteredConsumer, SubscribeResponse},
        },
    },
    error::service::{Action, FailureKind, ServiceFailure},
    position::Origin,
    types::id::ShardId,
};

/// The minimum timeout from sending SubscribeToShard until its first frame starts to arrive. A shorter attempt timeout
/// applies only until the response head, because an idle shard may send nothing for some seconds.
const MIN_FIRST_FRAME_TIMEOUT: Duration = Duration::from_secs(30);

impl SdkService {
    /// Returns the configuration override that gives one subscription its own HTTP client. On a shared HTTP/2
    /// connection, subscriptions that are not being read would fill the receive window and stall all other calls.
    fn subscription_overrides(&self) -> Builder {
        let mut overrides = Builder::new();
        overrides.set_http_client(self.http_clients.new_pool(EVENT_SILENCE_THRESHOLD));
        overrides
    }

    /// Returns the timeout from sending SubscribeToShard until its first frame starts to arrive. There is no limit if
    /// the user has disabled the attempt timeout.
    fn first_frame_timeout(&self) -> Duration {
        let attempt_timeout = self.client.config().timeout_config().and_then(TimeoutConfig::operation_attempt_timeout);
        attempt_timeout.unwrap_or(Duration::MAX).max(MIN_FIRST_FRAME_TIMEOUT)
    }
}

impl FanOutService for SdkService {
    fn describe_consumer<'a>(&'a self, consumer: ConsumerRef<'a>) -> ServiceFuture<'a, RegisteredConsumer> {
        Box::pin(async move {
            self.wait_for_credentials(Action::DescribeStreamConsumer).await?;
            let call = self.client.describe_stream_consumer();
            let call = match consumer {
                ConsumerRef::Named { stream_arn, name } => call.stream_arn(stream_arn).consumer_name(name),
                ConsumerRef::Arn(arn) => call.consumer_arn(arn),
            };
            let output =
                call.send().await.map_err(|error| self.classify_error(Action::DescribeStreamConsumer, error))?;
            let described = output.consumer_description;
            let described =
                described.ok_or_else(|| missing_field_failure(Action::DescribeStreamConsumer, "consumer"))?;
            Ok(convert_consumer(described.consumer_arn, &described.consumer_status))
        })
    }

    fn register_consumer<'a>(&'a self, stream_arn: &'a str, name: &'a str) -> ServiceFuture<'a, RegisteredConsumer> {
        Box::pin(async move {
            self.wait_for_credentials(Action::RegisterStreamConsumer).await?;
            let call = self.client.register_stream_consumer().stream_arn(stream_arn).consumer_name(name);
            let output =
                call.send().await.map_err(|error| self.classify_error(Action::RegisterStreamConsumer, error))?;
            let consumer =
                output.consumer.ok_or_else(|| missing_field_failure(Action::RegisterStreamConsumer, "consumer"))?;
            Ok(convert_consumer(consumer.consumer_arn, &consumer.consumer_status))
        })
    }

    fn deregister_consumer<'a>(&'a self, consumer_arn: &'a str) -> ServiceFuture<'a, ()> {
        Box::pin(async move {
            self.wait_for_credentials(Action::DeregisterStreamConsumer).await?;
            let call = self.client.deregister_stream_consumer().consumer_arn(consumer_arn);
            call.send().await.map_err(|error| self.classify_error(Action::DeregisterStreamConsumer, error))?;
            Ok(())
        })
    }

    fn subscribe<'a>(
        &'a self,
        consumer_arn: &'a str,
        shard: &'a ShardId,
        origin: &'a Origin,
    ) -> ServiceFuture<'a, SubscribeResponse> {
        Box::pin(async move {
            self.wait_for_credentials(Action::SubscribeToShard).await?;
            let (time, body) = (ResponseTime::default(), BodyTaker::default());
            let call = self.no_retry_client.subscribe_to_shard().consumer_arn(consumer_arn).shard_id(shard.as_str());
            let call = call.starting_position(starting_position(origin)).customize().interceptor(time.clone());
            let call = call.interceptor(body.clone()).config_override(self.subscription_overrides());
            let events = async {
                let output = call.send().await.map_err(|error| self.classify_error(Action::SubscribeToShard, error))?;
                body.events(output, self.malformed_log.clone()).await
            };
            let limit = self.first_frame_timeout();
            let Ok(events) = timeout(limit, events).await else {
                let detail = format!("no answer within {limit:?}");
                return Err(ServiceFailure::new(Action::SubscribeToShard, FailureKind::Unreachable, detail));
            };
            Ok(SubscribeResponse { events: events?, service_time: time.get() })
        })
    }

    fn subscribe_dry_run<'a>(&'a self, consumer_arn: &'a str, shard: &'a ShardId) -> ServiceFuture<'a, ()> {
        Box::pin(async move {
            self.wait_for_credentials(Action::SubscribeToShard).await?;
            let call = self.no_retry_client.subscribe_to_shard().consumer_arn(consumer_arn).shard_id(shard.as_str());
            let call = call.starting_position(starting_position(&Origin::Latest)).dry_run(true).customize();
            match call.config_override(self.subscription_overrides()).send().await {
                Ok(_) => Ok(()),
                // The request would have succeeded, or is blocked only by another subscription.
                Err(error) if matches!(error.code(), Some("DryRunOperationException" | "ResourceInUseException")) => {
                    Ok(())
                }
                Err(error) => Err(self.classify_error(Action::SubscribeToShard, error)),
            }
        })
    }
}

/// Converts the SDK's description of a fan-out consumer. An unknown status counts as still being created.
fn convert_consumer(arn: String, status: &types::ConsumerStatus) -> RegisteredConsumer {
    let status = match status {
        types::ConsumerStatus::Active => ConsumerStatus::Active,
        types::ConsumerStatus::Deleting => ConsumerStatus::Deleting,
        _ => ConsumerStatus::Creating,
    };
    RegisteredConsumer { arn: arn.into(), status }
}

#[cfg(test)]
mod tests {
    use aws_smithy_eventstream::frame::write_message_to;
    use aws_smithy_types::event_stream::{Header, HeaderValue, Message};
    use futures::StreamExt;
    use tokio::time::Instant;

    use super::*;
    use crate::{
        client::{
            aws::{canned::Canned, config::with_call_timeout},
            kinesis::{FanOutEvent, FanOutItem},
        },
        config::wire_format::WireFormat,
        types::id::SequenceNumber,
    };

    /// The SDK refuses an ARN that is none before it sends anything.
    const ARN: &str = "arn:aws:kinesis:us-east-1:123456789012:stream/orders/consumer/alerts:1700000000";

    /// What a subscription yields for this body: the payloads and children of each event, or the kind of its failure.
    async fn yielded(frames: &[Vec<u8>]) -> Vec<String> {
        let canned = Canned::with_responses([(200, "application/vnd.amazon.eventstream", frames.concat())]);
        let service = SdkService::new(&canned.config().build(), WireFormat::Json);
        let subscribed = service.subscribe(ARN, &"shard".into(), &Origin::Latest).await.unwrap();
        let told = |event: Result<FanOutItem, ServiceFailure>| match event {
            Ok(FanOutItem::Announced(bytes)) => format!("{bytes} bytes"),
            Ok(FanOutItem::Event(FanOutEvent { records, children, .. })) => {
                let data = (0..records.len()).map(|index| str::from_utf8(records.data(index).unwrap()).unwrap());
                data.chain(children.iter().map(|child| child.id.as_str())).collect::<Vec<_>>().join(" ")
            }
            Err(failure) => format!("{:?}", failure.kind()),
        };
        subscribed.events.map(told).collect().await
    }

    fn frame(message_type: &'static str, name: &'static str, payload: &str) -> Vec<u8> {
        let header = |name: String, value: &'static str| Header::new(name, HeaderValue::String(value.into()));
        let headers = vec![header(":message-type".into(), message_type), header(format!(":{message_type}-type"), name)];
        let mut frame = Vec::new();
        write_message_to(&Message::new_from_parts(headers, payload.to_owned()), &mut frame).unwrap();
        frame
    }

    fn page(data: &str, more: &str) -> Vec<u8> {
        let page = format!(r#"{{"Records":[{{"SequenceNumber":"1","Data":"{data}"}}]{more}}}"#);
        frame("event", "SubscribeToShardEvent", &page)
    }

    // R1, R11
    #[tokio::test]
    async fn events_keep_their_order_whoever_reads_them() {
        let frames = [
            page("YQ==", ""),
            frame("event", "Unknown", r#"{"Records":[{"SequenceNumber":"1","Data":"eA=="}]}"#),
            page("Yg==", r#","ChildShards":[{"ShardId":"child"}]"#),
            page("Yw==", ""),
            frame("exception", "KMSThrottlingException", r#"{"message":"slow"}"#),
            page("ZA==", ""),
        ];
        assert_eq!(yielded(&frames).await, ["a", "b child", "c", "Throttled"]);
    }

    // R1, R11
    #[tokio::test]
    async fn a_large_event_is_announced_and_a_malformed_one_is_the_last() {
        let large = page("Yg==", &" ".repeat(20_000));
        let frames = [page("YQ==", ""), large.clone(), page("no base64", ""), page("ZA==", "")];
        assert_eq!(yielded(&frames).await, ["a", &format!("{} bytes", large.len()), "b", "no base64"]);
    }

    // R11
    #[tokio::test]
    async fn a_frame_that_is_cut_or_damaged_is_a_broken_connection() {
        let (whole, mut damaged) = (page("YQ==", ""), page("Yg==", ""));
        let data = damaged.len() - 12;
        damaged[data] ^= 1;
        for broken in [whole[..whole.len() - 1].to_vec(), whole[..3].to_vec(), damaged] {
            assert_eq!(yielded(&[whole.clone(), broken]).await, ["a", "Unreachable"]);
        }
    }

    // R11
    #[tokio::test(start_paused = true)]
    async fn a_subscription_without_a_response_fails_after_the_call_timeout() {
        let subscribe = async |config| {
            let service = SdkService::new(&config, WireFormat::Json);
            service.subscribe(ARN, &"shard".into(), &Origin::Latest).await.unwrap_err().kind()
        };
        for (limit, expected) in [(None, 30), (Some(7), 7), (Some(90), 90)] {
            let (mut config, start) = (Canned::new([]).config().build(), Instant::now());
            if let Some(limit) = limit {
                config = with_call_timeout(config, Duration::from_secs(limit));
            }
            assert_eq!((subscribe(config).await, start.elapsed().as_secs()), (FailureKind::Unreachable, expected));
        }
        let unlimited = Canned::new([]).config().timeout_config(TimeoutConfig::disabled()).build();
        timeout(Duration::from_hours(2), subscribe(unlimited)).await.unwrap_err();
    }

    // R2, R11
    #[tokio::test]
    async fn a_subscription_starts_at_each_origin_and_a_refusal_is_typed() {
        let table = [
            (Origin::Horizon, r#"{"Type":"TRIM_HORIZON"}"#),
            (Origin::Latest, r#"{"Type":"LATEST"}"#),
            (Origin::Timestamp(1_700_000_000_123), r#"{"Type":"AT_TIMESTAMP","Timestamp":1700000000.123}"#),
            (Origin::At(SequenceNumber::from("7").into()), r#"{"Type":"AT_SEQUENCE_NUMBER","SequenceNumber":"7"}"#),
            (Origin::After("7".into()), r#"{"Type":"AFTER_SEQUENCE_NUMBER","SequenceNumber":"7"}"#),
        ];
        for (origin, position) in table {
            let canned = Canned::new([(400, r#"{"__type":"InvalidArgumentException","message":"no"}"#)]);
            let service = SdkService::new(&canned.config().build(), WireFormat::Json);
            let refused = service.subscribe(ARN, &"shard".into(), &origin).await.unwrap_err();
            assert_eq!(refused.kind(), FailureKind::InvalidPosition);
            let asked = format!(
                r#"SubscribeToShard {{"ConsumerARN":"{ARN}","ShardId":"shard","StartingPosition":{position}}}"#
            );
            assert_eq!(canned.requests(), [asked]);
        }
    }
}

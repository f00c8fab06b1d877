//! What other clients than kinesis-stream ask of the emulator: CBOR events, ARNs, dry runs and changes of capacity.

#![expect(clippy::unwrap_used, reason = "a failed helper fails the test")]

use aws_sdk_kinesis::{
    error::ProvideErrorMetadata,
    primitives::Blob,
    types::{PutRecordsRequestEntry, ScalingType, ShardIteratorType, StreamMode, StreamModeDetails, StreamStatus},
};
use aws_smithy_eventstream::frame::{DecodedFrame, MessageFrameDecoder};
use aws_smithy_http_client::Connector;
use aws_smithy_runtime_api::client::http::HttpConnector;
use aws_smithy_types::{body::SdkBody, byte_stream::ByteStream};
use futures::TryStreamExt;
use kinesis_stream::{KinesisBroker, KinesisStream};
use kinesis_stream_testing::{Emulator, cbor};
use serde_json::{Value, json};
use tokio::time::{Duration, sleep, timeout};

const ARN: &str = "arn:aws:kinesis:us-east-1:000000000000:stream/s";
const SHARD: &str = "shardId-000000000000";
const PATIENCE: Duration = Duration::from_secs(30);

async fn with_shards(shards: u32) -> Emulator {
    let kinesis = Emulator::start();
    kinesis.create_stream("s", shards).await;
    kinesis
}

async fn active(kinesis: &Emulator) -> aws_sdk_kinesis::types::StreamDescriptionSummary {
    loop {
        let described = kinesis.client().describe_stream_summary().stream_name("s").send().await.unwrap();
        match described.stream_description_summary.unwrap() {
            summary if summary.stream_status == StreamStatus::Active => return summary,
            _ => sleep(Duration::from_millis(10)).await,
        }
    }
}

/// Subscribes as the SDK for Java does, once the consumer is active. Returns the payloads of all frames.
async fn frames_in_cbor(kinesis: &Emulator, consumer: &str) -> Vec<Value> {
    let body = json!({ "ConsumerARN": consumer, "ShardId": SHARD, "StartingPosition": { "Type": "TRIM_HORIZON" } });
    let response = loop {
        let request = axum::http::Request::post(kinesis.endpoint())
            .header("content-type", cbor::CONTENT_TYPE)
            .header("x-amz-target", "Kinesis_20131202.SubscribeToShard")
            .header("x-amz-date", "20260101T000000Z")
            .header("authorization", "AWS4-HMAC-SHA256 Credential=test, SignedHeaders=host, Signature=0");
        let request = request.body(SdkBody::from(cbor::from_json(&body))).unwrap().try_into().unwrap();
        match Connector::builder().build_http().call(request).await.unwrap() {
            response if response.status().is_success() => break response,
            _ => sleep(Duration::from_millis(50)).await,
        }
    };
    let (mut body, mut decoder, mut frames) =
        (ByteStream::new(response.into_body()), MessageFrameDecoder::new(), vec![]);
    while let Some(mut chunk) = body.try_next().await.unwrap() {
        while let DecodedFrame::Complete(frame) = decoder.decode_frame(&mut chunk).unwrap() {
            frames.push(cbor::to_json(frame.payload()).unwrap());
            if frames.len() == 2 {
                kinesis.split("s", SHARD).await;
            }
        }
    }
    frames
}

#[tokio::test]
async fn a_subscription_in_cbor_gets_its_events_in_cbor_while_it_lasts() {
    let kinesis = with_shards(1).await;
    let (_, number) = kinesis.put("s", "key", "abc").await;
    let consumer = kinesis.client().register_stream_consumer().stream_arn(ARN).consumer_name("c").send().await;
    let consumer = consumer.unwrap().consumer.unwrap().consumer_arn;
    let frames = timeout(PATIENCE, frames_in_cbor(&kinesis, &consumer)).await.expect("events arrive");
    let [initial, first, .., last] = &frames[..] else { panic!("{frames:?}") };
    assert_eq!(initial, &json!({}));
    assert_eq!((&first["Records"][0]["Data"], &first["ContinuationSequenceNumber"]), (&json!("YWJj"), &json!(number)));
    assert_eq!(last["ChildShards"].as_array().map(Vec::len), Some(2));
}

#[tokio::test]
async fn listings_have_the_limits_of_the_service_and_an_on_demand_stream_takes_no_shard_count() {
    let kinesis = Emulator::start();
    let client = kinesis.client();
    for number in 0..101 {
        client.create_stream().stream_name(format!("t{number}")).shard_count(1).send().await.unwrap();
    }
    for limit in [None, Some(1_000)] {
        let listed = client.list_streams().set_limit(limit).send().await.unwrap();
        assert_eq!((listed.stream_names.len(), listed.has_more_streams), (100, true));
    }
    kinesis.create_stream("s", 3).await;
    for (after, expected) in [(None, (2, true)), (Some("shardId-000000000001".to_owned()), (1, false))] {
        let page = client.describe_stream().stream_name("s").limit(2).set_exclusive_start_shard_id(after).send().await;
        let page = page.unwrap().stream_description.unwrap();
        assert_eq!((page.shards.len(), page.has_more_shards), expected);
    }
    let on_demand = StreamModeDetails::builder().stream_mode(StreamMode::OnDemand).build().unwrap();
    let sized = client.create_stream().stream_name("u").stream_mode_details(on_demand).shard_count(2).send().await;
    assert_eq!(sized.unwrap_err().code(), Some("InvalidArgumentException"));
}

#[tokio::test]
async fn an_on_demand_stream_begins_with_four_shards() {
    let on_demand = StreamModeDetails::builder().stream_mode(StreamMode::OnDemand).build().unwrap();
    for mode in [Some(on_demand.clone()), None] {
        let kinesis = Emulator::start();
        kinesis.client().create_stream().stream_name("s").set_stream_mode_details(mode).send().await.unwrap();
        let summary = active(&kinesis).await;
        assert_eq!((summary.open_shard_count, summary.stream_mode_details.as_ref()), (4, Some(&on_demand)));
        let listed = kinesis.client().list_streams().send().await.unwrap();
        assert_eq!(listed.stream_summaries()[0].stream_mode_details.as_ref(), Some(&on_demand));
    }
}

#[tokio::test]
async fn every_operation_on_a_stream_takes_its_arn() {
    let kinesis = with_shards(2).await;
    let client = kinesis.client();
    client.increase_stream_retention_period().stream_arn(ARN).retention_period_hours(48).send().await.unwrap();
    client.add_tags_to_stream().stream_arn(ARN).tags("team", "shop").send().await.unwrap();
    assert_eq!(client.list_tags_for_stream().stream_arn(ARN).send().await.unwrap().tags.len(), 1);
    let described = client.describe_stream().stream_arn(ARN).send().await.unwrap().stream_description.unwrap();
    assert_eq!((described.shards.len(), described.retention_period_hours), (2, 48));
    assert_eq!(described.stream_creation_timestamp, active(&kinesis).await.stream_creation_timestamp);

    kinesis.account("210987654321").create_stream("s", 1).await;
    let theirs = ARN.replace("000000000000", "210987654321");
    let described = client.describe_stream().stream_arn(&theirs).send().await.unwrap().stream_description.unwrap();
    assert_eq!((described.shards.len(), &described.stream_arn), (1, &theirs));
    let on_demand = StreamModeDetails::builder().stream_mode(StreamMode::OnDemand).build().unwrap();
    client.update_stream_mode().stream_arn(&theirs).stream_mode_details(on_demand).send().await.unwrap();
    let other = kinesis.account("210987654321");
    for (client, arn, mode) in [(client, ARN, StreamMode::Provisioned), (other.client(), &theirs, StreamMode::OnDemand)]
    {
        let listed = client.list_streams().send().await.unwrap();
        let [summary] = listed.stream_summaries() else { panic!("{listed:?}") };
        assert_eq!((&*summary.stream_arn, &summary.stream_mode_details().unwrap().stream_mode), (arn, &mode));
    }
}

#[tokio::test]
async fn a_dry_run_is_checked_and_has_no_effect() {
    const WOULD_SUCCEED: Option<&str> = Some("DryRunOperationException");
    let kinesis = with_shards(1).await;
    let client = kinesis.client();
    let put = client.put_record().stream_name("s").partition_key("key").data(Blob::new("a")).dry_run(true);
    assert_eq!(put.clone().send().await.unwrap_err().code(), WOULD_SUCCEED);
    assert_eq!(put.clone().stream_name("other").send().await.unwrap_err().code(), Some("ResourceNotFoundException"));
    assert_eq!(put.clone().stream_name("a b").send().await.unwrap_err().code(), Some("ValidationException"));
    assert_eq!(put.partition_key("").send().await.unwrap_err().code(), Some("ValidationException"));
    let entry = PutRecordsRequestEntry::builder().partition_key("key").data(Blob::new("a")).build().unwrap();
    assert_eq!(
        client.put_records().stream_arn(ARN).records(entry).dry_run(true).send().await.unwrap_err().code(),
        WOULD_SUCCEED
    );
    assert!(kinesis.records("s", SHARD).await.is_empty());

    let place =
        client.get_shard_iterator().stream_name("s").shard_id(SHARD).shard_iterator_type(ShardIteratorType::Latest);
    assert_eq!(place.clone().dry_run(true).send().await.unwrap_err().code(), WOULD_SUCCEED);
    let read = client.get_records().set_shard_iterator(place.send().await.unwrap().shard_iterator);
    assert_eq!(read.dry_run(true).send().await.unwrap_err().code(), WOULD_SUCCEED);
}

#[tokio::test]
async fn keys_keep_their_order_when_the_shard_count_is_updated() {
    let kinesis = with_shards(2).await;
    let keys = || (0..20).map(|key| format!("key {key}"));
    for (round, target) in (0..).zip([4, 3, 5, 1]) {
        kinesis.put_all("s", keys().map(|key| (key, vec![round]))).await;
        let update = kinesis.client().update_shard_count().stream_arn(ARN).target_shard_count(target);
        update.scaling_type(ScalingType::UniformScaling).send().await.unwrap();
        assert_eq!(active(&kinesis).await.open_shard_count, target);
    }
    kinesis.put_all("s", keys().map(|key| (key, vec![4]))).await;
    assert!(kinesis.shards("s").await[2..].iter().all(|shard| !shard.parents.is_empty()));

    let broker = KinesisBroker::new().endpoint(kinesis.endpoint()).test_credentials().connect().await.unwrap();
    let stream = KinesisStream::reliable("s").stop_at_tip().yield_handled_errors();
    let read = broker.subscribe(stream.poll_interval(Duration::from_millis(50))).await.unwrap().map_ok(|delivery| {
        let said = (delivery.partition_key().unwrap().to_owned(), delivery.payload()[0]);
        delivery.ack();
        said
    });
    let read: Vec<_> = timeout(2 * PATIENCE, read.try_collect()).await.expect("the read ends").unwrap();
    for key in keys() {
        let rounds: Vec<_> = read.iter().filter(|said| said.0 == key).map(|said| said.1).collect();
        assert_eq!(rounds, [0, 1, 2, 3, 4], "{key}");
    }
}

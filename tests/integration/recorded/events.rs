//! The frames of enhanced fan-out: large events, routine failures, and denials.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    iter,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use aws_smithy_eventstream::frame::write_message_to;
use aws_smithy_runtime_api::client::orchestrator::HttpResponse;
use aws_smithy_types::{
    body::SdkBody,
    event_stream::{Header, HeaderValue, Message},
};
use bytes::Bytes;
use futures::{StreamExt, stream};
use http_body::Frame;
use http_body_util::StreamBody;
use kinesis_stream::{FanOut, KinesisBroker, KinesisError, KinesisStream, Subscription};
use kinesis_stream_support::{Emulator, Op, chain};
use serde_json::Value;
use tokio::time::{self, Duration, sleep};

use super::overlay::{Overlay, response};
use crate::{
    log::Log,
    wire::{eventually, item, quick, record},
};

/// How much of a frame arrives at a time.
const CHUNK: usize = 16 << 10;

fn frame(kind: &'static str, name: &'static str, payload: String) -> Bytes {
    let header = |name: String, value: &'static str| Header::new(name, HeaderValue::String(value.into()));
    let headers = vec![
        header(format!(":{kind}-type"), name),
        header(":content-type".into(), "application/x-amz-json-1.1"),
        header(":message-type".into(), kind),
    ];
    let mut frame = Vec::new();
    write_message_to(&Message::new_from_parts(headers, payload), &mut frame).unwrap();
    frame.into()
}

/// An event with one record of this number, whose data has so many bytes in Base64.
fn event(number: usize, bytes: usize) -> Bytes {
    let data = "A".repeat(bytes);
    let record = format!(
        r#"{{"ApproximateArrivalTimestamp":1.700000000123E9,"Data":"{data}","EncryptionType":null,"PartitionKey":"k","SequenceNumber":"{number}"}}"#
    );
    let event =
        format!(r#"{{"ContinuationSequenceNumber":"{number}","MillisBehindLatest":9000,"Records":[{record}]}}"#);
    frame("event", "SubscribeToShardEvent", event)
}

fn exception(name: &'static str) -> Bytes {
    frame("exception", name, r#"{"message":"as the service words it"}"#.to_owned())
}

/// The number of the first record that a request asks for.
fn first(request: &Value) -> usize {
    request["StartingPosition"]["SequenceNumber"].as_str().map_or(1, |after| after.parse::<usize>().unwrap() + 1)
}

/// A subscription that sends these frames, and then nothing. It counts the bytes that are taken from it.
fn sending(frames: impl Iterator<Item = Bytes> + Send + Sync + 'static, taken: &Arc<AtomicUsize>) -> HttpResponse {
    let chunks =
        |mut frame: Bytes| iter::from_fn(move || (!frame.is_empty()).then(|| frame.split_to(CHUNK.min(frame.len()))));
    let frames = iter::once(frame("event", "initial-response", "{}".to_owned())).chain(frames);
    let taken = Arc::clone(taken);
    let body = stream::iter(frames.flat_map(chunks)).chain(stream::pending()).map(move |chunk| {
        taken.fetch_add(chunk.len(), Ordering::Relaxed);
        Ok::<_, Infallible>(Frame::data(chunk))
    });
    response(200, "application/vnd.amazon.eventstream", SdkBody::from_body_1_x(StreamBody::new(body)))
}

async fn subscribed(kinesis: &Emulator, overlay: &Overlay, stream: KinesisStream) -> Subscription {
    let broker = KinesisBroker::from_config(overlay.config(&kinesis.endpoint())).connect().await.unwrap();
    broker.subscribe(stream.fan_out(FanOut::registered("alerts"))).await.unwrap()
}

// R11, A5
#[tokio::test]
async fn large_events_are_received_only_when_there_is_room_for_them() {
    const SHARDS: usize = 24;
    const EVENT: usize = 512 << 10;
    const LIMIT: usize = 4 * EVENT;
    let kinesis = Emulator::start();
    kinesis.create_stream("s", SHARDS.try_into().unwrap()).await;
    let taken = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&taken);
    let overlay = Overlay::new(move |op, request| {
        (op == Op::SubscribeToShard).then(|| sending((first(request)..=2).map(|number| event(number, EVENT)), &counted))
    });
    let mut subscription = subscribed(&kinesis, &overlay, quick("s").max_buffered_bytes(LIMIT)).await;
    eventually("each shard has sent something", async || taken.load(Ordering::Relaxed) >= LIMIT + SHARDS * CHUNK).await;
    sleep(Duration::from_secs(2)).await;
    // A page has three quarters of the bytes of its event.
    let (taken, most) = (taken.load(Ordering::Relaxed), LIMIT * 4 / 3 + SHARDS * 2 * CHUNK);
    assert!(taken <= most, "{taken} bytes were received, where {most} may be");

    let mut numbers = BTreeMap::<_, Vec<_>>::new();
    for _ in 0..2 * SHARDS {
        let delivery = record(&mut subscription).await;
        numbers.entry(delivery.shard().clone()).or_default().push(delivery.sequence_number().to_string());
        delivery.ack();
    }
    assert!(numbers.len() == SHARDS && numbers.values().all(|numbers| numbers == &["1", "2"]), "{numbers:?}");
}

// R10, R11
#[tokio::test]
async fn an_internal_failure_between_events_is_silent_unless_it_repeats() {
    let kinesis = Emulator::start();
    kinesis.create_stream("s", 1).await;
    let overlay = Overlay::new(|op, request| {
        let events = (first(request)..=2).take(1).map(|number| event(number, 4));
        let frames = events.chain([exception("InternalFailureException")]);
        (op == Op::SubscribeToShard).then(|| sending(frames, &Arc::default()))
    });
    let mut subscription = subscribed(&kinesis, &overlay, quick("s")).await;
    for number in ["1", "2"] {
        let delivery = record(&mut subscription).await;
        assert_eq!(delivery.sequence_number().as_str(), number);
        delivery.ack();
    }
    let error = item(&mut subscription).await.unwrap().unwrap_err();
    assert!(matches!(error, KinesisError::Read { failures: 2, .. }), "{error}");
    assert!(chain(&error).contains("InternalFailureException"), "{}", chain(&error));
}

// R10, R11
#[tokio::test]
async fn a_denial_of_kms_in_the_event_stream_is_reported_at_once() {
    let kinesis = Emulator::start();
    kinesis.create_stream("s", 1).await;
    let overlay = Overlay::new(|op, _| {
        (op == Op::SubscribeToShard)
            .then(|| sending(iter::once(exception("KMSAccessDeniedException")), &Arc::default()))
    });
    let error = item(&mut subscribed(&kinesis, &overlay, quick("s")).await).await.unwrap().unwrap_err();
    assert!(matches!(error, KinesisError::Read { failures: 1, .. }), "{error}");
    assert!(chain(&error).contains("KMSAccessDeniedException: as the service words it"), "{}", chain(&error));
}

// R9, R11
#[tokio::test]
async fn the_warning_of_throttled_reads_names_kms() {
    let refusal: fn() -> HttpResponse = || {
        let body = r#"{"__type":"KMSThrottlingException","message":"as the service words it"}"#;
        response(400, "application/x-amz-json-1.1", body.into())
    };
    let in_stream: fn() -> HttpResponse = || sending(iter::once(exception("KMSThrottlingException")), &Arc::default());
    let polled = KinesisStream::reliable("s");
    let pushed = polled.clone().fan_out(FanOut::registered("alerts"));
    let mut warnings = Vec::new();
    for (stream, throttle) in [(polled, refusal), (pushed.clone(), refusal), (pushed, in_stream)] {
        let log = Log::capture();
        let kinesis = Emulator::start();
        kinesis.create_stream("s", 1).await;
        let overlay = Overlay::new(move |op, _| matches!(op, Op::GetRecords | Op::SubscribeToShard).then(throttle));
        let broker = KinesisBroker::from_config(overlay.config(&kinesis.endpoint())).connect().await.unwrap();
        let mut subscription = broker.subscribe(stream).await.unwrap();
        let stats = subscription.stats_handle();
        let reader = tokio::spawn(async move { while subscription.next().await.is_some() {} });
        eventually("a throttle", async || stats.snapshot().shards.iter().any(|shard| shard.throttles > 0)).await;
        // From here on, the overlay answers each read without the network.
        time::pause();
        sleep(Duration::from_secs(45)).await;
        time::resume();
        warnings.push(log.with(&["no answer for long", "KMSThrottlingException: as the service words it"]).len());
        broker.shutdown().await.unwrap();
        reader.await.unwrap();
    }
    assert_eq!(warnings, [1; 3]);
}

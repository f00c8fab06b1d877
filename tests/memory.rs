//! Small inputs stay small. This is a program of its own with one test, because it measures the heap of the process.

#![expect(clippy::unwrap_used, reason = "a failed helper fails the test")]

use std::sync::{Arc, Mutex};

use kinesis_stream::{DeadLetter, payload, prelude::*};
use kinesis_stream_testing::Emulator;
use md5::{Digest, Md5};
use peak_alloc::PeakAlloc;
use prost::encoding::bytes::encode;

#[global_allocator]
static HEAP: PeakAlloc = PeakAlloc;

/// Returns the output of `work`, and the most bytes that it has added to the heap.
async fn measure<T>(work: impl Future<Output = T>) -> (T, usize) {
    let before = HEAP.current_usage();
    HEAP.reset_peak_usage();
    let output = work.await;
    (output, HEAP.peak_usage().saturating_sub(before))
}

/// An aggregated record whose 2,000 user records share these keys.
fn aggregate(key: &str, hash_key: &str) -> Vec<u8> {
    let mut message = Vec::new();
    encode(1, &key.as_bytes().to_vec(), &mut message);
    encode(2, &hash_key.as_bytes().to_vec(), &mut message);
    message.extend(b"\x1a\x07\x08\x00\x10\x00\x1a\x01x".repeat(2_000));
    [b"\xf3\x89\x9a\xc2", &message[..], &Md5::digest(&message)].concat()
}

/// Reads a stream in chunks. Returns the number of deliveries, and the reasons of the dead letters.
async fn read(kinesis: &Emulator, name: &str) -> (usize, Vec<String>) {
    let broker = KinesisBroker::new().endpoint(kinesis.endpoint()).test_credentials().connect().await.unwrap();
    let reasons = Arc::new(Mutex::new(Vec::new()));
    let kept = Arc::clone(&reasons);
    let stream = KinesisStream::reliable(name).stop_at_tip().max_attempts(u32::MAX);
    let stream = stream.dead_letter_with(move |letter: DeadLetter| {
        kept.lock().unwrap().push(letter.reason().to_owned());
        future::ok::<_, KinesisError>(())
    });
    let mut batches = broker.subscribe(stream).await.unwrap().batches(500).unwrap();
    let mut deliveries = 0;
    while let Some(batch) = batches.try_next().await.unwrap() {
        deliveries += batch.len();
        batch.ack();
    }
    broker.shutdown().await.unwrap();
    (deliveries, reasons.lock().unwrap().clone())
}

// R12
async fn the_keys_of_an_aggregate_are_not_multiplied() {
    let kinesis = Emulator::start();
    let (longest, huge) = ("🦀".repeat(256), "7".repeat(500_000));
    let table = [("longest", &*longest, "7", true), ("key", &huge, "7", false), ("hash", "k", &huge, false)];
    for (name, key, hash_key, is_delivered) in table {
        kinesis.create_stream(name, 1).await;
        kinesis.put_all(name, [("k", aggregate(key, hash_key)), ("k", b"plain".to_vec())]).await;
        let ((deliveries, reasons), peak) = measure(Box::pin(read(&kinesis, name))).await;
        assert!(peak < 32 << 20, "{name}: {peak} bytes");
        assert_eq!((deliveries, reasons.len()), if is_delivered { (2_001, 0) } else { (1, 1) }, "{name}");
        assert!(reasons.iter().all(|reason| reason.contains("a key of over 1024 bytes")), "{reasons:?}");
    }
}

async fn log_events_take_a_small_multiple_of_their_text() {
    let events = [r#"{"id":"1","timestamp":1,"message":"m","extractedFields":{"a":"b"}}"#].repeat(50_000).join(",");
    let origin = r#""messageType":"DATA_MESSAGE","owner":"1","logGroup":"/shop","logStream":"web""#;
    let text = format!(r#"{{{origin},"logEvents":[{events}]}}"#);
    let (events, peak) = measure(async { payload::cloudwatch_logs(&text).unwrap() }).await;
    assert!(events.len() == 50_000 && events.iter().all(|event| event.extracted_fields["a"] == "b"));
    assert!(peak < 5 * text.len(), "{peak} bytes for {}", text.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn memory_grows_no_faster_than_the_input() {
    log_events_take_a_small_multiple_of_their_text().await;
    the_keys_of_an_aggregate_are_not_multiplied().await;
}

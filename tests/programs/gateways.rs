//! Producers behind a gateway that has an outage.

use std::sync::Arc;

use kinesis_stream::{MemoryLeaseStore, PublishSink, PublishTo, prelude::*};
use kinesis_stream_support::scaled;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use crate::{millis, seconds, service};

const RECORD_BYTES: u32 = 10_000;

fn stored(records: usize) -> service::Response {
    let stored = json!({ "ShardId": "shardId-000000000000", "SequenceNumber": "1" });
    (200, json!({ "FailedRecordCount": 0, "Records": vec![stored; records] }))
}

/// A sink behind a gateway with this timeout. `call` takes the second of a request and its number of records, and
/// returns None if the server hangs.
async fn behind_gateway<F: Future<Output = ()> + Send + 'static>(
    to: PublishTo,
    limit: u64,
    call: impl Fn(u64, usize) -> Option<F> + Send + Sync + 'static,
) -> PublishSink {
    let began = Instant::now();
    let client = service::client(began, move |_, request| {
        let records = request["Records"].as_array().unwrap().len();
        let call = call(began.elapsed().as_secs(), records).map_or(future::pending().boxed(), FutureExt::boxed);
        timeout(seconds(limit), call).map(move |end| end.map_or((504, json!({})), |()| stored(records))).boxed()
    });
    service::broker(client, MemoryLeaseStore::new()).connect().await.unwrap().publisher().sink(to).unwrap()
}

fn record(key: u32) -> Outgoing {
    Outgoing::new(key.to_string(), vec![0; RECORD_BYTES as usize])
}

/// Uploads over a line of 500 kbit/s, which the running uploads share equally.
async fn upload(line: Arc<()>, records: usize) {
    let mut left = u32::try_from(records).unwrap() * RECORD_BYTES;
    while left > 0 {
        sleep(millis(20)).await;
        left = left.saturating_sub(1_250 / u32::try_from(Arc::strong_count(&line) - 1).unwrap());
    }
    drop(line);
    sleep(millis(100)).await;
}

#[tokio::test(start_paused = true)]
async fn a_service_on_a_slow_line_loses_no_record_after_the_outage_of_a_gateway() {
    let line = Arc::new(());
    let call = move |second, records| (!(10..40).contains(&second)).then(|| upload(Arc::clone(&line), records));
    let sink = &behind_gateway(PublishTo::new("quakes").delivery_timeout(seconds(60)), 10, call).await;
    let publish = |key: u32| sleep(millis(250) * key).then(move |()| sink.publish(record(key)));
    // The smaller size still publishes for a whole delivery timeout after the outage.
    let results = future::join_all((0..scaled(400, 800)).map(publish)).await;
    assert_eq!(results.iter().filter(|result| result.is_err()).count(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_burst_that_meets_a_short_stall_is_retried_in_one_round() {
    let call = |second, _| (second > 0).then(|| sleep(seconds(3)));
    let sink = &behind_gateway(PublishTo::new("quakes").delivery_timeout(seconds(45)), 29, call).await;
    let publish = |key: u32| {
        let delay = seconds(key.saturating_sub(3_499).into());
        sleep(delay).then(move |()| sink.publish(Outgoing::new(key.to_string(), vec![0; 50])))
    };
    let results = future::join_all((0..3_520).map(publish)).await;
    assert_eq!(results.iter().filter(|result| result.is_err()).count(), 0);
}

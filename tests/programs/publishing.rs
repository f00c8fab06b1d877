//! Producers that meet a stray timeout or slow failures, or cancel a call.

use kinesis_stream::{MemoryLeaseStore, PublishSink, PublishTo, prelude::*};
use kinesis_stream_support::scaled;
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use self::Fate::{GatewayTimeout, Hangs, Refused, Takes, Unavailable};
use crate::{millis, seconds, service};

#[derive(Clone, Copy)]
enum Fate {
    /// In milliseconds.
    Takes(u64),
    Hangs,
    Refused,
    /// Kinesis itself fails the call, after six seconds.
    Unavailable,
    /// A gateway ends the call after ten seconds.
    GatewayTimeout,
}

fn to() -> PublishTo {
    PublishTo::new("quakes")
}

fn record(key: usize, bytes: usize) -> Outgoing {
    Outgoing::new(key.to_string(), vec![0; bytes])
}

/// `fate` takes the second in which a request is sent.
async fn sink(to: PublishTo, fate: impl Fn(u64) -> Fate + Send + Sync + 'static) -> PublishSink {
    let began = Instant::now();
    let client = service::client(began, move |_, request| {
        let stored = json!({ "ShardId": "shardId-000000000000", "SequenceNumber": "1" });
        let results = vec![stored; request["Records"].as_array().unwrap().len()];
        let (time, response) = match fate(began.elapsed().as_secs()) {
            Takes(time) => (time, (200, json!({ "FailedRecordCount": 0, "Records": results }))),
            Refused => (200, service::error(400, "ValidationException", "the record is malformed")),
            GatewayTimeout => (10_000, (504, json!({}))),
            Unavailable => (6_000, service::error(503, "ServiceUnavailable", "try again")),
            Hangs => return future::pending().boxed(),
        };
        sleep(millis(time)).map(|()| response).boxed()
    });
    service::broker(client, MemoryLeaseStore::new()).connect().await.unwrap().publisher().sink(to).unwrap()
}

/// Publishes so many records at once. Returns how many have failed, and the seconds until the last result.
async fn burst(sink: &PublishSink, records: usize, bytes: usize) -> (usize, u64) {
    let began = Instant::now();
    let results = future::join_all((0..records).map(|key| sink.publish(record(key, bytes)))).await;
    (results.iter().filter(|result| result.is_err()).count(), began.elapsed().as_secs())
}

/// A sink whose first call has timed out, and whose next hundred were quick. `later` decides from now on.
async fn after_stray_timeout(later: fn(u64) -> Fate) -> PublishSink {
    let began = Instant::now();
    let fate = move |second| match second {
        0 => Hangs,
        1..600 => Takes(50),
        _ => later(second - 600),
    };
    let sink = sink(to(), fate).await;
    for key in 0..100 {
        sink.publish(record(key, 100)).await.unwrap();
    }
    sleep_until(began + seconds(600)).await;
    sink
}

#[tokio::test(start_paused = true)]
async fn a_stray_timeout_does_not_slow_a_later_burst() {
    assert_eq!(burst(&after_stray_timeout(|_| Takes(6_000)).await, 2_000, 1_000).await, (0, 6));
    assert_eq!(burst(&after_stray_timeout(|_| Takes(1_000)).await, 2_000, 1_000).await, (0, 1));
}

#[tokio::test(start_paused = true)]
async fn after_a_stray_timeout_a_hung_call_does_not_delay_other_keys() {
    let mut sink = after_stray_timeout(|second| if second == 0 { Hangs } else { Takes(50) }).await;
    sink.feed(record(1, 50_000)).await.unwrap();
    sleep(seconds(1)).await;
    assert_eq!(burst(&sink, 1, 100).await, (0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_backlog_after_a_blackout_is_stored_in_time_although_responses_are_slow() {
    for (limit, call) in [(120, 6_000), (90, 6_000), (40, 3_000)].into_iter().step_by(scaled(2, 1)) {
        let fate = move |second| if second < 10 { Hangs } else { Takes(call) };
        let (failed, took) = burst(&sink(to().delivery_timeout(seconds(limit)), fate).await, 8_000, 1_000).await;
        assert!(failed == 0 && took <= 60, "{limit} s: {failed} have failed after {took} s");
    }
}

#[tokio::test(start_paused = true)]
async fn no_record_expires_in_a_queue_that_moves() {
    // The timeout must be at least the default of two minutes, or the wait for a request counts.
    let records: u16 = scaled(260, 600);
    let to = to().max_requests(1).request_records(1).delivery_timeout(seconds(u64::from(records) / 2));
    let sink = sink(to, |_| Takes(1_000)).await;
    assert_eq!(burst(&sink, records.into(), 10).await, (0, u64::from(records)));
}

/// Publishes four records a second for a minute. Returns how many have failed, and the seconds until the last result.
async fn steady(sink: &PublishSink, bytes: usize) -> (usize, u64) {
    let began = Instant::now();
    let publish = |key: u8| sleep(millis(250) * key.into()).then(move |()| sink.publish(record(key.into(), bytes)));
    let results = future::join_all((0..240).map(publish)).await;
    (results.iter().filter(|result| result.is_err()).count(), began.elapsed().as_secs())
}

#[tokio::test(start_paused = true)]
async fn a_service_catches_up_after_slow_failures_although_responses_stay_slow() {
    let fate = |second| if second < 40 { Unavailable } else { Takes(6_000) };
    let (failed, took) = steady(&sink(to(), fate).await, 100).await;
    assert!(failed == 0 && took <= 75, "{failed} have failed after {took} s");
}

#[tokio::test(start_paused = true)]
async fn a_service_catches_up_after_the_timeout_of_a_gateway_although_responses_stay_slow() {
    let fate = |second| if second == 10 { GatewayTimeout } else { Takes(6_000) };
    let (failed, took) = steady(&sink(to(), fate).await, 12_000).await;
    assert!(failed == 0 && took <= 75, "{failed} have failed after {took} s");
}

#[tokio::test(start_paused = true)]
async fn a_small_call_that_fails_slowly_twice_does_not_delay_other_keys() {
    let mut sink = sink(to(), |second| if second < 8 { Unavailable } else { Takes(50) }).await;
    sink.feed(record(1, 100)).await.unwrap();
    sleep(seconds(8)).await;
    assert_eq!(burst(&sink, 1, 100).await, (0, 0));
}

/// A sink, and a clone whose `send` was cancelled before its record failed.
async fn with_cancelled_send() -> (PublishSink, PublishSink) {
    let sink = sink(to(), |second| if second == 0 { Refused } else { Takes(20) }).await;
    let mut clone = sink.clone();
    timeout(millis(50), clone.send(record(0, 10))).await.unwrap_err();
    sleep(seconds(1)).await;
    (sink, clone)
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_send_does_not_keep_the_flushes_of_others_past_a_short_deadline() {
    let (mut sink, _clone) = with_cancelled_send().await;
    let mut failures = 0;
    for key in 1..=20 {
        sink.feed(record(key, 10)).await.unwrap();
        failures += usize::from(timeout(millis(500), sink.flush()).await.unwrap().is_err());
    }
    assert_eq!(failures, 1);
}

#[tokio::test(start_paused = true)]
async fn a_handle_gets_the_failure_of_its_cancelled_send_although_another_has_flushed_first() {
    let (mut sink, mut clone) = with_cancelled_send().await;
    assert!(sink.flush().await.is_err());
    sink.feed(record(1, 10)).await.unwrap();
    timeout(millis(1), clone.flush()).await.unwrap_err();
    clone.flush().await.unwrap_err();
    clone.flush().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_failure_of_a_cancelled_send_comes_with_the_next_record_of_its_handle() {
    let (mut sink, mut clone) = with_cancelled_send().await;
    _ = sink.flush().await;
    clone.feed(record(1, 10)).await.unwrap_err();
    clone.send(record(2, 10)).await.unwrap();
}

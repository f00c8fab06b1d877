//! The watermark of arrival times (B8).

use std::{collections::BTreeMap, time::UNIX_EPOCH};

use kinesis_stream_seeds::{sampled, scaled};
use tokio::time::{Duration, sleep};

use super::modes;
use crate::{
    AckSet, FailureKind, Subscription,
    simulation::{
        model::{
            harness::{Harness, horizon, millis, next, seconds},
            script::Rule,
            scripted_service::ServiceOp,
        },
        pipelines::windows::count_by_minute,
        sinks::database::during,
    },
};

// B8
#[tokio::test(start_paused = true)]
async fn the_minutes_of_a_backlog_with_a_hot_shard_are_counted_whole() {
    let minutes = scaled(20, 60);
    for (stream, splits) in sampled(3, modes().into_iter().flat_map(|stream| [(stream.clone(), false), (stream, true)]))
    {
        let (harness, mut expected) = (Harness::new(&["hot", "cold", "idle"]), BTreeMap::new());
        for minute in 0..minutes {
            if splits && minute == minutes / 2 {
                harness.kinesis.split("hot", ["left", "right"]);
            }
            harness.kinesis.put(if splits && minute >= minutes / 2 { "left" } else { "hot" }, 200);
            harness.kinesis.put("cold", 2);
            expected.insert(u64::try_from(harness.kinesis.millis()).unwrap() / 60_000, 202);
            sleep(seconds(60)).await;
        }
        let subscription = harness.instance("me").subscribe(stream.read_limit(70).max_in_flight(50)).await;
        let (mut counts, mut writes) = (BTreeMap::new(), 0);
        let add = async |minute, count| {
            *counts.entry(minute).or_default() += count;
            writes += 1;
        };
        let stats = subscription.stats_handle();
        during(count_by_minute(subscription, stats, add), sleep(seconds(90))).await;
        assert_eq!((counts, writes), (expected, minutes), "splits: {splits}");
        assert_eq!(harness.checkpoint("cold").await, format!("after cold{}", 2 * minutes - 1));
    }
}

/// How far the watermark is before the service's present.
fn age(harness: &Harness, subscription: &Subscription) -> Duration {
    let now = UNIX_EPOCH + millis(harness.kinesis.millis().try_into().unwrap());
    now.duration_since(subscription.stats().delivered_until.unwrap()).unwrap()
}

// B8
#[tokio::test(start_paused = true)]
async fn the_watermark_follows_an_idle_shard_and_waits_for_records_and_pauses() {
    for stream in modes() {
        let harness = Harness::new(&["a"]);
        let mut subscription = harness.instance("me").subscribe(stream).await;
        sleep(seconds(100)).await;
        assert!(age(&harness, &subscription) <= seconds(12));
        harness.kinesis.put("a", 1);
        sleep(seconds(100)).await;
        assert_eq!(age(&harness, &subscription), seconds(100), "read, and not delivered");
        next(&mut subscription).await.nack();
        sleep(seconds(100)).await;
        assert_eq!(age(&harness, &subscription), seconds(200), "given back");
        let _held = next(&mut subscription).await;
        assert!(age(&harness, &subscription) <= seconds(12));
        subscription.pauser().pause();
        sleep(seconds(100)).await;
        assert!(age(&harness, &subscription) >= seconds(100));
    }
}

// B8
#[tokio::test(start_paused = true)]
async fn the_watermark_stands_while_reads_are_throttled() {
    let harness = Harness::new(&["a"]);
    let me = harness.instance("me");
    let subscription = me.subscribe(horizon()).await;
    sleep(seconds(10)).await;
    me.service.fail(Rule::on(ServiceOp::GetRecords).always(), FailureKind::Throttled);
    sleep(seconds(100)).await;
    assert!(age(&harness, &subscription) >= seconds(100));
}

// A10, B8
#[tokio::test(start_paused = true)]
async fn no_watermark_passes_a_nacked_set_before_its_lease_is_released() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1);
    let mut subscription = harness.instance("me").subscribe(horizon()).await;
    let set = AckSet::from_iter([next(&mut subscription).await]);
    sleep(seconds(10)).await;
    assert!(subscription.stats().acked_until.is_some());
    set.nack_because("the upload has failed");
    let stats = subscription.stats();
    assert_eq!((stats.delivered_until, stats.acked_until), (None, None));
}

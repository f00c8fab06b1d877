//! A host whose monotonic clock runs 7 % fast, as under WSL 2: each listing sets its estimate of the service's clock.

use std::sync::Arc;

use futures::StreamExt;
use kinesis_stream_seeds::scaled;
use tokio::time::sleep;

use crate::{
    config::max_age::TooOld,
    position::KinesisPosition,
    simulation::model::{
        harness::{Harness, horizon, latest, millis, name, names, seconds, within},
        kinesis::EPOCH,
        script::{Fault, Rule},
        scripted_service::ServiceOp,
    },
};

/// A stream whose clock loses 70 ms in each second of the host's, and which gets a record in each of these seconds.
fn slow_stream() -> Harness {
    let harness = Harness::new(&["a"]);
    let kinesis = Arc::clone(&harness.kinesis);
    tokio::spawn(async move {
        loop {
            sleep(seconds(1)).await;
            kinesis.set_time(kinesis.millis() - 70);
            kinesis.put("a", 1);
        }
    });
    harness
}

// A8
#[tokio::test(start_paused = true)]
async fn max_age_skips_no_fresh_record_and_still_skips_old_ones() {
    let harness = slow_stream();
    let stream = horizon().max_age(seconds(10)).too_old(TooOld::Skip);
    let mut subscription = harness.instance("me").subscribe(stream).await;
    assert!(within(&mut subscription, seconds(360)).await.len() >= 358);
    assert_eq!(subscription.stats().shards[0].too_old, 0);
    sleep(seconds(30)).await;
    let fresh = within(&mut subscription, seconds(2)).await;
    // The limit and its slack are 11.8 s on the host, and the service's time comes in whole seconds.
    assert!(("a377"..="a379").contains(&name(&fresh[0])), "{:?}", names(&fresh));
}

// Z3
#[tokio::test(start_paused = true)]
async fn stop_at_ends_once_the_service_has_reached_that_time() {
    let harness = slow_stream();
    // The record `a149` arrives 150 times 930 ms after the start, and `a599` 600 times.
    let (stop, expected, limit) = scaled((139_600, "a149", 155_000), (558_100, "a599", 605_000));
    let stream = horizon().stop_at(KinesisPosition::timestamp(EPOCH + stop));
    let (mut subscription, mut last) = (harness.instance("me").subscribe(stream).await, String::new());
    while let Some(record) = subscription.next().await {
        let record = record.unwrap();
        name(&record).clone_into(&mut last);
        record.ack();
    }
    assert_eq!((last.as_str(), harness.millis() < limit), (expected, true));
}

// A6
#[tokio::test(start_paused = true)]
async fn a_seek_that_cannot_ask_for_the_time_counts_from_the_last_listing() {
    let harness = slow_stream();
    let me = harness.instance("me");
    let subscription = me.subscribe(latest()).await;
    sleep(millis(scaled(100_500, 600_500))).await;
    me.service.script.plan(Rule::on(ServiceOp::DescribeStreamSummary), Fault::Hang);
    subscription.seeker().seek(KinesisPosition::ago(seconds(60))).await.unwrap();
    let place = me.service.places("a").pop().unwrap();
    let asked: i64 = place.trim_matches(|letter: char| !letter.is_ascii_digit()).parse().unwrap();
    let ago = harness.kinesis.millis() - asked;
    assert!((59_000..=61_000).contains(&ago), "{ago} ms");
}

//! Reading up to the tip and no further (`stop_at_tip`).

use std::pin::pin;

use futures::{Stream, StreamExt, TryStreamExt};
use tokio::time::sleep;

use crate::{
    adapters::delivery_stream_ext::DeliveryStreamExt,
    delivery::Delivery,
    error::{
        KinesisError,
        service::{FailureKind, StoreError},
    },
    monitoring::status::stats::ShardState,
    position::KinesisPosition,
    simulation::model::{
        harness::{Harness, horizon, latest, name, next, range, reliable, seconds, take},
        script::{Fault, Rule},
        scripted_service::ServiceOp,
        scripted_table::TableOp,
    },
    subscription::Subscription,
};

/// The names of all records to the end of the stream, each settled on arrival.
async fn drain(subscription: &mut Subscription) -> Vec<String> {
    names_of_all(subscription).await
}

async fn names_of_all(records: impl Stream<Item = Result<Delivery, KinesisError>>) -> Vec<String> {
    let (mut names, mut records) = (Vec::new(), pin!(records));
    while let Some(delivery) = records.try_next().await.unwrap() {
        names.push(name(&delivery).to_owned());
        delivery.ack();
    }
    names
}

#[tokio::test(start_paused = true)]
async fn the_rest_of_a_shard_is_read_if_its_new_owner_dies() {
    let harness = Harness::new(&["a", "b"]);
    harness.kinesis.put("a", 3);
    let mut one = harness.instance("A").subscribe(horizon().stop_at_tip()).await;
    next(&mut one).await.ack();
    sleep(seconds(1)).await;
    let other = harness.instance("B");
    other.die(other.subscribe(horizon()).await);
    sleep(seconds(4)).await;
    assert_eq!(drain(&mut one).await, ["a1", "a2"]);
}

#[tokio::test(start_paused = true)]
async fn the_stream_ends_once_every_shard_is_read_to_its_tip() {
    let harness = Harness::new(&["a", "b", "c"]);
    harness.kinesis.put("a", 25);
    harness.kinesis.put("b", 3);
    let mut subscription = harness.instance("me").subscribe(horizon().stop_at_tip().read_limit(10)).await;
    let mut came = drain(&mut subscription).await;
    came.sort_by_key(|name| (name[..1].to_owned(), name[1..].parse::<usize>().unwrap()));
    assert_eq!(came, [range("a", 0..25), range("b", 0..3)].concat());
    assert!(harness.millis() < 3_000, "{}", harness.millis());
    assert!(subscription.close().await.is_clean());
    assert_eq!(harness.checkpoint("a").await, "after a24");
    assert_eq!((harness.owner("a").await, harness.owner("c").await), (String::new(), String::new()));
    // The next run reads the records that arrived since.
    harness.kinesis.put("c", 1);
    let mut subscription = harness.instance("me").subscribe(horizon().stop_at_tip()).await;
    assert_eq!(drain(&mut subscription).await, ["c0"]);
}

#[tokio::test(start_paused = true)]
async fn the_stream_ends_at_once_if_all_shards_are_empty() {
    let harness = Harness::new(&["a", "b"]);
    harness.kinesis.put("a", 5);
    let mut subscription = harness.instance("me").subscribe(latest().stop_at_tip()).await;
    assert!(drain(&mut subscription).await.is_empty());
    assert!(harness.millis() < 2_000, "{}", harness.millis());
}

// A7
#[tokio::test(start_paused = true)]
async fn returned_records_are_redelivered_before_the_end() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 2);
    let mut subscription = harness.instance("me").subscribe(horizon().stop_at_tip()).await;
    let (first, second) = (next(&mut subscription).await, next(&mut subscription).await);
    first.nack();
    second.ack();
    assert_eq!(drain(&mut subscription).await, ["a0"]);
    subscription.close().await;
    assert_eq!(harness.checkpoint("a").await, "after a1");
}

// L9
#[tokio::test(start_paused = true)]
async fn open_deliveries_can_still_be_settled_after_the_end() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 3);
    let mut subscription = harness.instance("me").subscribe(horizon().stop_at_tip()).await;
    let all: Vec<Delivery> = subscription.by_ref().try_collect().await.unwrap();
    assert_eq!(all.len(), 3);
    sleep(seconds(10)).await;
    all.into_iter().for_each(Delivery::ack);
    assert!(subscription.close().await.is_clean());
    assert_eq!(harness.checkpoint("a").await, "after a2");
}

// H1, H4
#[tokio::test(start_paused = true)]
async fn children_are_read_to_their_tips_too() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 2);
    harness.kinesis.split("a", ["b", "c"]);
    harness.kinesis.put("b", 1);
    harness.kinesis.put("c", 1);
    let mut subscription = harness.instance("me").subscribe(horizon().stop_at_tip()).await;
    assert_eq!(drain(&mut subscription).await, ["a0", "a1", "b0", "c0"]);
    subscription.close().await;
    assert_eq!(
        (harness.checkpoint("a").await.as_str(), harness.checkpoint("b").await.as_str()),
        ("SHARD_END", "after b0")
    );
}

// H2
#[tokio::test(start_paused = true)]
async fn the_tip_of_a_closed_shard_is_not_its_end() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 2);
    harness.kinesis.split("a", ["b", "c"]);
    harness.kinesis.end_with_an_empty_page();
    harness.kinesis.put("b", 1);
    let mut subscription = harness.instance("me").subscribe(horizon().stop_at_tip()).await;
    assert_eq!(drain(&mut subscription).await, ["a0", "a1", "b0"]);
}

#[tokio::test(start_paused = true)]
async fn a_shard_split_after_it_reached_its_tip_does_not_delay_the_end() {
    let harness = Harness::new(&["a", "b"]);
    harness.kinesis.put("a", 1);
    harness.kinesis.put("b", 1);
    let mut subscription = harness.instance("me").subscribe(horizon().stop_at_tip()).await;
    let all = take(&mut subscription, 1).await;
    sleep(seconds(5)).await;
    harness.kinesis.split("a", ["c", "d"]);
    harness.kinesis.put("c", 1);
    sleep(seconds(20)).await;
    all.into_iter().for_each(Delivery::ack);
    assert_eq!(drain(&mut subscription).await, ["b0"]);
}

// R10
#[tokio::test(start_paused = true)]
async fn the_end_waits_for_a_shard_with_failing_reads() {
    let harness = Harness::new(&["a", "b"]);
    harness.kinesis.put("a", 1);
    harness.kinesis.put("b", 1);
    let me = harness.instance("me");
    me.service.script.plan(Rule::on(ServiceOp::GetRecords).of("b").times(11), Fault::Fail(FailureKind::Other));
    let subscription = me.subscribe(reliable().stop_at_tip()).await;
    assert_eq!(names_of_all(subscription).await, ["a0", "b0"]);
}

// E5
#[tokio::test(start_paused = true)]
async fn the_end_waits_for_a_shard_whose_lease_could_not_be_taken_yet() {
    let harness = Harness::new(&["a", "b"]);
    harness.kinesis.put("a", 1);
    harness.kinesis.put("b", 1);
    let me = harness.instance("me");
    me.table.script.plan(Rule::on(TableOp::Take).of("b").times(3), Fault::Fail(StoreError::new("scripted")));
    let subscription = me.subscribe(reliable().stop_at_tip()).await;
    assert_eq!(names_of_all(subscription).await, ["a0", "b0"]);
}

// A6
#[tokio::test(start_paused = true)]
async fn after_a_seek_reading_continues_to_the_tip() {
    let harness = Harness::new(&["a", "b"]);
    harness.kinesis.put("a", 3);
    harness.kinesis.put("b", 1);
    let mut subscription = harness.instance("me").subscribe(horizon().stop_at_tip()).await;
    take(&mut subscription, 3).await.into_iter().for_each(Delivery::ack);
    let last = next(&mut subscription).await;
    sleep(seconds(5)).await;
    assert!(subscription.stats().shards.iter().all(|shard| shard.state == ShardState::AtTip));
    last.ack();
    subscription.seeker().seek(KinesisPosition::horizon()).await.unwrap();
    assert_eq!(drain(&mut subscription).await, ["a0", "a1", "a2", "b0"]);
}

// E5
#[tokio::test(start_paused = true)]
async fn the_end_waits_for_requested_shards_and_for_the_quiet_mark_of_a_service() {
    let harness = Harness::new(&["a", "b"]);
    harness.kinesis.put("a", 1);
    harness.kinesis.put("b", 1);
    let mut one = harness.instance("A").subscribe(horizon()).await;
    let other = async {
        let mut came = Vec::new();
        while let Some(delivery) = one.try_next().await.unwrap() {
            came.push(name(&delivery).to_owned());
            if came.len() == 1 {
                sleep(seconds(10)).await;
            }
            delivery.ack();
        }
    };
    let instance = harness.instance("B");
    let me = async {
        let mut two = instance.subscribe(horizon().stop_at_tip()).await;
        drain(&mut two).await
    };
    let came = tokio::select! {
        () = other => unreachable!("the subscription never ends"),
        came = me => came,
    };
    assert!(came.is_empty(), "{came:?}");
    assert!((120_000..140_000).contains(&harness.millis()), "{}", harness.millis());
}

// E5
#[tokio::test(start_paused = true)]
async fn shards_at_their_tip_make_room_for_others() {
    let harness = Harness::new(&["a", "b", "c"]);
    for shard in ["a", "b", "c"] {
        harness.kinesis.put(shard, 1);
    }
    let mut subscription = harness.instance("me").subscribe(horizon().stop_at_tip().max_leases(1)).await;
    assert_eq!(drain(&mut subscription).await, ["a0", "b0", "c0"]);
}

// R7
#[tokio::test(start_paused = true)]
async fn empty_pages_of_a_lagging_shard_are_read_at_the_allowed_rate() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.gap("a", (1..=30).rev().map(|minutes| minutes * 60_000));
    harness.kinesis.put("a", 1);
    let mut subscription = harness.instance("me").subscribe(horizon().stop_at_tip()).await;
    assert_eq!(drain(&mut subscription).await, ["a0"]);
    assert_eq!(harness.millis(), 6_000);
}

// A8
#[tokio::test(start_paused = true)]
async fn the_stream_ends_after_the_last_batch_is_processed_however_long_that_takes() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 3);
    let subscription = harness.instance("me").subscribe(horizon().stop_at_tip()).await;
    let process = subscription.batches(2).unwrap().process(1, async |_| {
        sleep(seconds(60)).await;
        Ok::<_, KinesisError>(())
    });
    process.await.unwrap();
    sleep(seconds(1)).await;
    assert_eq!(harness.checkpoint("a").await, "after a2");
}

// A7
#[tokio::test(start_paused = true)]
async fn a_record_that_a_handler_gives_back_late_is_redelivered_before_the_end() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 2);
    let subscription = harness.instance("me").subscribe(horizon().stop_at_tip()).await;
    let work = subscription.buffer_by_key(4, async |delivery: Delivery| {
        sleep(seconds(30)).await;
        let (name, attempt) = (name(&delivery).to_owned(), delivery.attempt());
        if attempt == 1 {
            delivery.nack();
        } else {
            delivery.ack();
        }
        Ok((name, attempt))
    });
    let mut calls: Vec<_> = work.try_collect().await.unwrap();
    calls.sort();
    assert_eq!(calls, [("a0".into(), 1), ("a0".into(), 2), ("a1".into(), 1), ("a1".into(), 2)]);
}

// E5
#[tokio::test(start_paused = true)]
async fn a_run_that_follows_a_crash_reads_the_rest_before_it_ends() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 3);
    let one = harness.instance("one");
    let mut first = one.subscribe(horizon().stop_at_tip()).await;
    next(&mut first).await.commit().await.unwrap();
    one.die(first);
    let mut again = harness.instance("two").subscribe(horizon().stop_at_tip()).await;
    assert_eq!(drain(&mut again).await, ["a1", "a2"]);
}

// L8
#[tokio::test(start_paused = true)]
async fn a_shard_that_is_done_does_not_fall_behind_while_others_are_read() {
    let harness = Harness::new(&["a", "b"]);
    harness.kinesis.put("a", 1);
    harness.kinesis.put("b", 100);
    let mut subscription = harness.instance("me").subscribe(horizon().stop_at_tip()).await;
    for _ in 0..50 {
        next(&mut subscription).await.ack();
        sleep(seconds(10)).await;
    }
    let a = subscription.stats().shards.remove(0);
    assert_eq!((a.state, a.behind), (ShardState::AtTip, Some(seconds(0))));
}

//! Moving a running subscription to another position (A3, A6).

use futures::{FutureExt, StreamExt};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::simulation::model::{
    kinesis::EPOCH,
    script::{Fault, Rule},
    scripted_service::ServiceOp,
};

use crate::{
    delivery::Delivery,
    error::{KinesisError, service::FailureKind},
    lease::Held,
    position::{Checkpoint, KinesisPosition},
    simulation::model::harness::{Harness, horizon, item, latest, millis, name, names, range, seconds, take, within},
    subscription::Subscription,
    types::commit::Commit,
};

mod failures;
mod resharding;

fn at(shard: &str, index: usize) -> KinesisPosition {
    KinesisPosition::sequence(shard, format!("{shard}{index}"))
}

/// The names of all records that arrive within this time. Settles each one as it arrives.
async fn drain(subscription: &mut Subscription, time: u64) -> Vec<String> {
    let until = Instant::now() + seconds(time);
    let mut names = Vec::new();
    while let Ok(item) = timeout_at(until, subscription.next()).await {
        let delivery = item.expect("the stream continues").unwrap();
        names.push(name(&delivery).to_owned());
        delivery.ack();
    }
    names
}

/// The next records. Skips errors.
async fn records(subscription: &mut Subscription, count: usize) -> Vec<Delivery> {
    let mut records = Vec::new();
    while records.len() < count {
        records.extend(item(subscription).await.expect("the stream continues"));
    }
    records
}

// A3, A6
#[tokio::test(start_paused = true)]
async fn a_seek_back_replays_every_shard_and_replaces_the_checkpoint_before_it_returns() {
    let harness = Harness::new(&["a", "b"]);
    harness.kinesis.put("a", 3);
    harness.kinesis.put("b", 2);
    let me = harness.instance("me");
    let mut subscription = me.subscribe(horizon()).await;
    assert_eq!(drain(&mut subscription, 3).await, ["a0", "a1", "a2", "b0", "b1"]);
    assert_eq!(harness.checkpoint("a").await, "after a2");
    // The seek runs in the consuming task, which does not poll the stream meanwhile.
    subscription.seeker().seek(KinesisPosition::horizon()).await.unwrap();
    assert_eq!(harness.checkpoint("a").await, "at a0");
    let again = take(&mut subscription, 5).await;
    assert_eq!(names(&again), ["a0", "a1", "a2", "b0", "b1"]);
    assert!(again.iter().all(|delivery| (delivery.epoch(), delivery.attempt()) == (1, 1)));
    let mut again = again.into_iter();
    assert_eq!(again.next().unwrap().commit().await.unwrap(), Commit::Stored);
    assert_eq!(harness.checkpoint("a").await, "after a0");
    assert_eq!(harness.checkpoint("b").await, "at b0");
}

// A6
#[tokio::test(start_paused = true)]
async fn deliveries_from_before_a_seek_are_superseded_and_not_redelivered() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 4);
    let me = harness.instance("me");
    let mut subscription = me.subscribe(horizon()).await;
    let mut old = take(&mut subscription, 3).await.into_iter();
    old.next().unwrap().nack();
    subscription.seeker().seek(at("a", 3)).await.unwrap();
    assert_eq!(old.next().unwrap().commit().await.unwrap(), Commit::Superseded);
    old.next().unwrap().nack();
    assert_eq!(drain(&mut subscription, 300).await, ["a3"]);
    assert_eq!(harness.checkpoint("a").await, "after a3");
}

// A6
#[tokio::test(start_paused = true)]
async fn a_seek_to_the_tip_skips_records_and_a_seek_to_a_time_starts_there() {
    let harness = Harness::new(&["a", "b"]);
    harness.kinesis.put("a", 2);
    sleep(seconds(10)).await;
    harness.kinesis.put("a", 2);
    harness.kinesis.put("b", 2);
    sleep(seconds(10)).await;
    let me = harness.instance("me");
    let mut subscription = me.subscribe(horizon()).await;
    let seeker = subscription.seeker();
    seeker.seek(KinesisPosition::latest()).await.unwrap();
    harness.kinesis.put("b", 1);
    assert_eq!(drain(&mut subscription, 30).await, ["b2"]);
    seeker.seek(KinesisPosition::timestamp(EPOCH + 5_000)).await.unwrap();
    assert_eq!(drain(&mut subscription, 30).await, ["a2", "a3", "b0", "b1", "b2"]);
}

// A6
#[tokio::test(start_paused = true)]
async fn a_seek_to_a_record_moves_only_its_shard() {
    let harness = Harness::new(&["a", "b"]);
    harness.kinesis.put("a", 5);
    harness.kinesis.put("b", 5);
    let me = harness.instance("me");
    let mut subscription = me.subscribe(horizon()).await;
    let (mut of_a, mut of_b) = (Vec::new(), Vec::new());
    for delivery in take(&mut subscription, 10).await {
        if delivery.shard().as_str() == "a" { of_a.push(delivery) } else { of_b.push(delivery) }
    }
    subscription.seeker().seek(at("a", 2)).await.unwrap();
    assert_eq!(of_b.pop().unwrap().commit().await.unwrap(), Commit::Deferred);
    assert_eq!(of_a.pop().unwrap().commit().await.unwrap(), Commit::Superseded);
    assert_eq!(drain(&mut subscription, 30).await, range("a", 2..5));
}

// A6, A5, R9
#[tokio::test(start_paused = true)]
async fn a_seek_moves_shards_that_are_at_their_bound_or_throttled_or_failing() {
    let harness = Harness::new(&["a", "b", "c"]);
    for shard in ["a", "b", "c"] {
        harness.kinesis.put(shard, 10);
    }
    let me = harness.instance("me");
    let mut subscription = me.subscribe(horizon().max_in_flight(2).poll_interval(seconds(60))).await;
    let held = take(&mut subscription, 6).await;
    assert!(subscription.next().now_or_never().is_none(), "all shards are at their bound");
    me.service.script.plan(Rule::on(ServiceOp::GetRecords).of("b").times(2), Fault::Fail(FailureKind::Throttled));
    me.service.script.plan(Rule::on(ServiceOp::GetRecords).of("c").times(2), Fault::Fail(FailureKind::Other));
    subscription.seeker().seek(KinesisPosition::horizon()).await.unwrap();
    let again = records(&mut subscription, 2).await;
    assert_eq!(names(&again), ["a0", "a1"]);
    // Shards whose reads fail now are moved as well, while their readers wait.
    subscription.seeker().seek(KinesisPosition::horizon()).await.unwrap();
    me.service.script.heal();
    let mut again = records(&mut subscription, 6).await;
    again.sort_by_key(|delivery| name(delivery).to_owned());
    assert_eq!(names(&again), ["a0", "a1", "b0", "b1", "c0", "c1"]);
    drop(held);
}

// A6, E5
#[tokio::test(start_paused = true)]
async fn a_seek_never_moves_shards_of_other_instances_even_after_a_hand_over() {
    let harness = Harness::new(&["a", "b"]);
    harness.kinesis.put("a", 2);
    harness.kinesis.put("b", 2);
    let a = harness.instance("A");
    let mut one = a.subscribe(horizon()).await;
    assert_eq!(drain(&mut one, 3).await, ["a0", "a1", "b0", "b1"]);
    let mut two = harness.instance("B").subscribe(horizon()).await;
    assert!(drain(&mut two, 10).await.is_empty());
    two.seeker().seek(KinesisPosition::horizon()).await.unwrap();
    assert_eq!(drain(&mut two, 10).await, ["a0", "a1"]);
    let gone = two.seeker().seek(at("b", 0)).await.unwrap_err();
    assert!(matches!(&gone, KinesisError::NotHeld { shard, .. } if shard.as_str() == "b"), "{gone}");
    assert!(one.close().await.is_clean());
    harness.kinesis.put("b", 1);
    assert_eq!(drain(&mut two, 30).await, ["b2"]);
}

// R5, A6
#[tokio::test(start_paused = true)]
async fn a_seek_of_one_shard_does_not_move_latest_for_the_others() {
    let harness = Harness::new(&["a", "b"]);
    harness.kinesis.put("a", 1);
    let mut subscription = harness.instance("me").subscribe(latest().max_leases(1)).await;
    sleep(seconds(5)).await;
    harness.kinesis.put("b", 1);
    sleep(seconds(5)).await;
    subscription.seeker().seek(at("a", 0)).await.unwrap();
    harness.kinesis.split("a", ["c", "d"]);
    assert_eq!(drain(&mut subscription, 60).await, ["a0", "b0"]);
}

// R6, A6
#[tokio::test(start_paused = true)]
async fn a_seek_survives_a_reader_that_gives_up() {
    let harness = Harness::new(&["a", "z"]);
    harness.kinesis.put("a", 3);
    let me = harness.instance("me");
    let mut subscription = me.subscribe(horizon().max_leases(1)).await;
    let mut others = harness.instance("other").subscribe(latest()).await;
    assert_eq!(drain(&mut subscription, 3).await.len(), 3);
    me.service.fail(Rule::on(ServiceOp::GetRecords).always(), FailureKind::Other);
    subscription.seeker().seek(KinesisPosition::horizon()).await.unwrap();
    assert_eq!(names(&within(&mut others, seconds(60)).await), ["a0", "a1", "a2"]);
}

// A6, E5
#[tokio::test(start_paused = true)]
async fn a_seek_right_after_a_hand_over_does_not_move_the_shard_later() {
    let harness = Harness::new(&["a", "b"]);
    let mut one = harness.instance("A").subscribe(horizon()).await;
    harness.until(4_000).await;
    let two = harness.instance("B").subscribe(horizon()).await;
    while harness.owner("a").await != "B" {
        sleep(millis(100)).await;
    }
    harness.kinesis.put("a", 2);
    sleep(seconds(1)).await;
    one.seeker().seek(KinesisPosition::timestamp(harness.kinesis.millis() - 500)).await.unwrap();
    two.close().await;
    assert_eq!(names(&within(&mut one, seconds(30)).await), ["a0", "a1"]);
}

// A6, H7
#[tokio::test(start_paused = true)]
async fn an_old_seek_replays_no_shard_that_another_instance_has_ended_since() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 3);
    let mut subscription = harness.instance("me").subscribe(horizon()).await;
    take(&mut subscription, 3).await.into_iter().for_each(Delivery::ack);
    subscription.seeker().seek(KinesisPosition::horizon()).await.unwrap();
    take(&mut subscription, 3).await.into_iter().for_each(Delivery::ack);
    harness.steal("a", "thief").await;
    let row = harness.row("a").await.unwrap();
    let held = Held::new(row.key.clone(), "thief", row.epoch);
    harness.table().checkpoint(&held, &Checkpoint::ShardEnd).await.unwrap();
    harness.table().release(&held).await.unwrap();
    let mut records = subscription.tolerant_with(|_| ());
    assert!(timeout(seconds(60), records.next()).await.is_err());
}

// A6, L5
#[tokio::test(start_paused = true)]
async fn a_seek_to_the_tip_before_the_first_listing_skips_no_shard_that_closes_meanwhile() {
    let harness = Harness::new(&["a"]);
    let me = harness.instance("me");
    me.service.fail(Rule::on(ServiceOp::ListShards).times(3), FailureKind::Other);
    let subscription = me.subscribe(latest()).await;
    subscription.seeker().seek(KinesisPosition::latest()).await.unwrap();
    harness.kinesis.put("a", 1);
    harness.kinesis.split("a", ["b", "c"]);
    let record = timeout(seconds(60), subscription.tolerant_with(|_| ()).next()).await.unwrap().unwrap().unwrap();
    assert_eq!(name(&record), "a0");
}

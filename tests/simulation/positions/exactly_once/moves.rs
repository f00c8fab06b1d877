//! What the lease row adds to the position of a sink: moves (Z1) and quiet stretches (R14).

use kinesis_stream_seeds::scaled;
use tokio::time::{Duration, sleep};

use super::{sink::Sink, write};
use crate::{
    Checkpoint, Held, KinesisError, Renewal, SequenceNumber, SinkPosition,
    delivery::Delivery,
    lease::MemoryLeaseStore,
    position::KinesisPosition,
    simulation::model::{
        harness::{Harness, error, horizon, names, next, range, seconds, take, within, works},
        kinesis::OnTrimmed,
    },
    subscription::descriptor::KinesisStream,
};

const DAY: Duration = Duration::from_hours(24);

/// Four records of shard `a`, all in the sink.
async fn filled() -> (Harness, Sink) {
    let (harness, sink) = (Harness::new(&["a"]), Sink::default());
    harness.kinesis.put("a", 4);
    let mut subscription = harness.instance("me").subscribe(sink.resumes(horizon())).await;
    write(&sink, &mut subscription, 4).await.into_iter().for_each(Delivery::ack);
    subscription.close().await;
    (harness, sink)
}

/// Does what `kinesis-stream reset` does.
async fn reset(harness: &Harness, to: Checkpoint) {
    harness.steal("a", "operator").await;
    let row = harness.row("a").await.unwrap();
    let held = Held::new(row.key, "operator", row.epoch);
    harness.table().renew_with(&held, &Renewal::moving_to(&held, to)).await.unwrap();
    harness.table().release(&held).await.unwrap();
}

/// What a new instance delivers. It settles nothing.
async fn delivered(harness: &Harness, stream: KinesisStream) -> Vec<String> {
    let instance = harness.instance("next");
    let mut subscription = instance.subscribe(stream).await;
    let records = within(&mut subscription, seconds(scaled(16, 30))).await;
    instance.die(subscription);
    sleep(seconds(11)).await;
    names(&records).into_iter().map(String::from).collect()
}

// Z1, A6
#[tokio::test(start_paused = true)]
async fn a_seek_holds_over_restarts_until_the_sink_has_a_newer_position() {
    let (harness, sink) = filled().await;
    let me = harness.instance("me");
    let subscription = me.subscribe(sink.resumes(horizon())).await;
    subscription.seeker().seek(KinesisPosition::sequence("a", "a1")).await.unwrap();
    me.die(subscription);
    for _ in 0..2 {
        assert_eq!(delivered(&harness, sink.resumes(horizon())).await, range("a", 1..4));
    }
    let other = harness.instance("other");
    let mut subscription = other.subscribe(sink.resumes(horizon())).await;
    let written = write(&sink, &mut subscription, 2).await;
    other.die(subscription);
    drop(written);
    assert_eq!(delivered(&harness, sink.resumes(horizon())).await, ["a3"]);
}

// Z1, A6: acknowledged records need not be in the sink yet
#[tokio::test(start_paused = true)]
async fn a_move_holds_at_its_place_although_the_checkpoint_has_advanced() {
    let (harness, sink) = filled().await;
    let mut subscription = harness.instance("me").subscribe(sink.resumes(horizon())).await;
    subscription.seeker().seek(KinesisPosition::sequence("a", "a1")).await.unwrap();
    take(&mut subscription, 2).await.into_iter().for_each(Delivery::ack);
    subscription.close().await;
    assert_eq!(delivered(&harness, sink.resumes(horizon())).await, range("a", 1..4));
}

// Z1, A6
#[tokio::test(start_paused = true)]
async fn a_seek_to_the_tip_holds_over_a_restart() {
    let (harness, sink) = filled().await;
    let mut subscription = harness.instance("me").subscribe(sink.resumes(horizon())).await;
    harness.kinesis.put("a", 2);
    subscription.seeker().seek(KinesisPosition::latest()).await.unwrap();
    harness.kinesis.put("a", 1);
    assert_eq!(names(&[next(&mut subscription).await]), ["a6"]);
    subscription.close().await;
    assert_eq!(delivered(&harness, sink.resumes(horizon())).await, ["a6"]);
}

// Z1, A6, H1
#[tokio::test(start_paused = true)]
async fn a_seek_holds_for_children_that_another_instance_opens() {
    let (harness, sink) = filled().await;
    harness.kinesis.split("a", ["b", "c"]);
    harness.kinesis.put("b", 1);
    let mut subscription = harness.instance("me").subscribe(sink.resumes(horizon())).await;
    write(&sink, &mut subscription, 1).await.into_iter().for_each(Delivery::ack);
    subscription.seeker().seek(KinesisPosition::horizon()).await.unwrap();
    subscription.close().await;
    let mut subscription = harness.instance("other").subscribe(sink.resumes(horizon())).await;
    write(&sink, &mut subscription, 4).await.into_iter().for_each(Delivery::ack);
    assert_eq!(names(&within(&mut subscription, seconds(30)).await), ["b0"]);
}

// Z1, Z2
#[tokio::test(start_paused = true)]
async fn a_reset_holds_also_in_a_new_lease_table() {
    let (harness, sink) = filled().await;
    for _ in 0..2 {
        reset(&harness, Checkpoint::Since(0)).await;
        let mut subscription = harness.instance("me").subscribe(sink.resumes(horizon())).await;
        assert_eq!(names(&write(&sink, &mut subscription, 4).await), range("a", 0..4));
        subscription.close().await;
    }
    let anew = harness.with_table(MemoryLeaseStore::new());
    reset(&anew, Checkpoint::At("a2".into())).await;
    assert_eq!(delivered(&anew, sink.resumes(horizon())).await, ["a2", "a3"]);
}

/// A sink that keeps sequence numbers alone, and holds this one.
fn without_epochs(number: &'static str) -> KinesisStream {
    let position = move |shard| SinkPosition::new(shard, SequenceNumber::from(number));
    horizon().resume_from(move |shard, _| std::future::ready(Ok::<_, KinesisError>(position(shard))))
}

// Z1
#[tokio::test(start_paused = true)]
async fn a_move_outranks_a_position_without_an_epoch_until_a_record_is_settled() {
    let (harness, _) = filled().await;
    reset(&harness, Checkpoint::Since(0)).await;
    let mut subscription = harness.instance("me").subscribe(without_epochs("a3")).await;
    take(&mut subscription, 2).await.into_iter().for_each(Delivery::ack);
    subscription.close().await;
    assert_eq!(delivered(&harness, without_epochs("a2")).await, ["a3"]);
}

// Z1
#[tokio::test(start_paused = true)]
async fn a_consumer_without_a_sink_ends_the_move() {
    let (harness, sink) = filled().await;
    reset(&harness, Checkpoint::Since(0)).await;
    let mut subscription = harness.instance("me").subscribe(horizon()).await;
    take(&mut subscription, 4).await.into_iter().for_each(Delivery::ack);
    subscription.close().await;
    assert_eq!(delivered(&harness, sink.resumes(horizon())).await, [""; 0]);
}

// Z1
#[tokio::test(start_paused = true)]
async fn the_row_shows_where_the_sink_resumes() {
    let (harness, sink) = filled().await;
    harness.kinesis.put("a", 2);
    let mut subscription = harness.instance("me").subscribe(sink.resumes(horizon())).await;
    drop(write(&sink, &mut subscription, 2).await);
    subscription.close().await;
    harness.instance("me").subscribe(sink.resumes(horizon())).await.close().await;
    assert_eq!(harness.checkpoint("a").await, "after a5");
}

/// Writes `a0`, lets `settle` have `a1`, and idles.
async fn idle(settle: impl FnOnce(&Sink, Delivery)) -> (Harness, Sink) {
    let (harness, sink) = (Harness::new(&["a"]), Sink::default());
    harness.kinesis.keeps(DAY, OnTrimmed::Reject);
    harness.kinesis.put("a", 2);
    let mut subscription =
        harness.instance("me").subscribe(sink.resumes(horizon().dead_letter("dead").sink_check(works))).await;
    write(&sink, &mut subscription, 1).await.into_iter().for_each(Delivery::ack);
    settle(&sink, next(&mut subscription).await);
    sleep(seconds(200)).await;
    subscription.close().await;
    (harness, sink)
}

fn store(sink: &Sink, record: Delivery) {
    sink.write(&record.sink_position(), Vec::new()).unwrap();
    record.ack();
}

// R14, Z1
#[tokio::test(start_paused = true)]
async fn an_idle_shard_opens_near_its_tip_although_the_position_of_the_sink_has_expired() {
    for settle in [store, |_: &Sink, record: Delivery| record.skip(), |_: &Sink, record: Delivery| record.reject("no")]
    {
        let (harness, sink) = idle(settle).await;
        harness.kinesis.trim("a", 2);
        // A run that is too short to find anything out passes the mark on.
        harness.instance("me").subscribe(sink.resumes(horizon())).await.close().await;
        harness.kinesis.put("a", 1);
        let me = harness.instance("me");
        assert_eq!(names(&[next(&mut me.subscribe(sink.resumes(horizon())).await).await]), ["a2"]);
        assert!(me.service.places("a")[0].starts_with("Timestamp("), "{:?}", me.service.places("a"));
    }
}

// R14, Z1
#[tokio::test(start_paused = true)]
async fn a_quiet_mark_skips_no_acknowledged_record_that_the_sink_lacks() {
    let (harness, sink) = idle(|_, record| record.ack()).await;
    assert_eq!(delivered(&harness, sink.resumes(horizon())).await, ["a1"]);
    let (harness, _) = idle(store).await;
    assert_eq!(delivered(&harness, Sink::default().resumes(horizon())).await, ["a0", "a1"]);
    let (harness, _) = idle(store).await;
    assert_eq!(delivered(&harness, without_epochs("a0")).await, ["a1"]);
}

// H7, Z1
#[tokio::test(start_paused = true)]
async fn a_lost_position_of_the_sink_is_reported_once() {
    let (harness, sink) = filled().await;
    harness.kinesis.keeps(DAY, OnTrimmed::Reject);
    harness.kinesis.put("a", 2);
    harness.kinesis.trim("a", 5);
    let mut subscription = harness.instance("me").subscribe(sink.resumes(horizon())).await;
    assert!(matches!(error(&mut subscription).await, KinesisError::CheckpointLost { .. }));
    subscription.close().await;
    assert_eq!(delivered(&harness, sink.resumes(horizon())).await, ["a5"]);
}

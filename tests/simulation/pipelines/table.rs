//! Steps before a table that stores the position with its rows (Z5, A12).

use std::future::ready;

use futures::TryStreamExt;
use kinesis_stream_seeds::scaled;
use tokio::time::sleep;

use super::steps::{
    EACH_ONCE, Item, Items, folds, in_chunks, index, into_table, items, kill_after, look_up, nack_once, parts, split,
    take_out, tally, to_end, write,
};
use crate::{
    Batch, DeliveryStreamExt, FailureKind, KinesisStream,
    simulation::{
        model::{
            harness::{Harness, horizon, millis, next, range, reliable, seconds, works},
            script::Rule,
            scripted_service::ServiceOp,
        },
        positions::exactly_once::sink::Sink,
        sinks::database::{dead, during},
    },
};

/// A bounded read of this many records, which resumes where an empty sink says.
async fn backlog(records: usize) -> (Items, Sink) {
    let (harness, sink) = (Harness::new(&["a"]), Sink::default());
    harness.kinesis.put("a", records);
    (items(harness.instance("me").subscribe(sink.resumes(horizon().stop_at_tip())).await), sink)
}

/// One record in 50 is overtaken by later ones.
fn reorder(items: Items) -> Items {
    look_up(items, 64, |item| millis(if index(item).is_multiple_of(50) { 300 } else { 0 }))
}

// Z5, A12
#[tokio::test(start_paused = true)]
async fn records_that_overtake_each_other_are_stored_once() {
    let (harness, sink) = (Harness::new(&["a"]), Sink::default());
    harness.kinesis.put("a", 2_400);
    let subscription = harness.instance("me").subscribe(sink.resumes(horizon().stop_at_tip())).await;
    let closer = subscription.closer();
    to_end(into_table(reorder(items(subscription)), 500, &sink)).await.unwrap();
    let is_complete = closer.close().await.is_complete();
    assert_eq!((tally(&sink.rows(), &range("a", 0..2_400)), is_complete), (EACH_ONCE, true));
}

// Z5, A12
#[tokio::test(start_paused = true)]
async fn records_that_a_step_gives_back_are_stored_once() {
    let (items, sink) = backlog(2_400).await;
    to_end(into_table(nack_once(items, |item| index(item) % 100 == 7), 500, &sink)).await.unwrap();
    assert_eq!(tally(&sink.rows(), &range("a", 0..2_400)), EACH_ONCE);
}

// Z5, A12, Z1
#[tokio::test(start_paused = true)]
async fn records_and_parts_that_a_step_gives_back_are_stored_once_across_restarts() {
    let mut tallies = Vec::new();
    for (splits, expected) in [(false, range("a", 0..2_500)), (true, parts(2_500, 2))] {
        let (harness, sink) = (Harness::new(&["a"]), Sink::default());
        for (owner, time) in [("one", 700), ("two", 2_000), ("three", 700), ("four", 3_000), ("five", 30_000)] {
            harness.kinesis.put("a", 500);
            let items = items(harness.instance(owner).subscribe(sink.resumes(horizon())).await);
            let items = nack_once(if splits { split(items, 2) } else { items }, |item| index(item) % 100 == 7);
            during(into_table(items, 500, &sink), sleep(millis(time))).await;
            sleep(seconds(1)).await;
        }
        tallies.push(tally(&sink.rows(), &expected));
    }
    assert_eq!(tallies, [EACH_ONCE; 2]);
}

// Z5, A9
#[tokio::test(start_paused = true)]
async fn a_record_with_more_parts_than_a_batch_holds_is_stored_whole() {
    let (items, sink) = backlog(2).await;
    to_end(into_table(split(items, 1_200), 500, &sink)).await.unwrap();
    assert_eq!(tally(&sink.rows(), &parts(2, 1_200)), EACH_ONCE);
}

// Z5, A11
#[tokio::test(start_paused = true)]
async fn batches_by_key_are_stored_once() {
    let (mut tallies, records) = (Vec::new(), scaled(1_200, 2_400));
    // One record in so many has the other key.
    for share in [2, 10] {
        let (items, sink) = backlog(records).await;
        let batches = items.batches(500).unwrap().group_by(2, move |item| index(item).is_multiple_of(share));
        to_end(batches.process(8, |batch| write(&sink, &batch)).in_order()).await.unwrap();
        tallies.push(tally(&sink.rows(), &range("a", 0..records)));
    }
    assert_eq!(tallies, [EACH_ONCE; 2]);
}

// Z5, A9, A10
#[tokio::test(start_paused = true)]
async fn a_fold_repeats_no_part_of_a_record_that_was_given_back() {
    let (items, sink) = backlog(10).await;
    let folds = folds(nack_once(split(items, 3), |item| item.payload() == "a5/1"), seconds(60));
    let stored = folds.try_for_each(|fold| {
        if !fold.acks.is_superseded() {
            let rows = fold.value.into_iter().map(|row| (fold.position.clone(), row)).collect();
            sink.write(&fold.position, rows).unwrap();
            fold.acks.ack();
        }
        ready(Ok(()))
    });
    to_end(stored).await.unwrap();
    assert_eq!(tally(&sink.rows(), &parts(10, 3)), EACH_ONCE);
}

// Z5, A12
#[tokio::test(start_paused = true)]
async fn buffer_by_shard_stores_records_that_overtook_each_other_once() {
    let (items, sink) = backlog(500).await;
    let stored = reorder(items).buffer_by_shard(8, |item| {
        sink.write(&item.sink_position(), vec![(item.sink_position(), item.payload().clone())]).unwrap();
        item.ack();
        ready(Ok(()))
    });
    to_end(stored.try_collect::<()>()).await.unwrap();
    assert_eq!(tally(&sink.rows(), &range("a", 0..500)), EACH_ONCE);
}

// Z4, A12
#[tokio::test(start_paused = true)]
async fn process_without_in_order_loses_no_record_that_was_overtaken() {
    let (items, sink) = backlog(2_400).await;
    to_end(reorder(items).batches(500).unwrap().process(8, |batch| write(&sink, &batch))).await.unwrap();
    assert_eq!(tally(&sink.rows(), &range("a", 0..2_400)).lost, 0);
}

// A12, A5
#[tokio::test(start_paused = true)]
async fn a_redelivery_that_waits_in_a_chunk_does_not_stop_a_shard_at_its_bound() {
    let (harness, sink) = (Harness::new(&["a"]), Sink::default());
    harness.kinesis.put("a", 2_000);
    let stream = sink.resumes(horizon().max_in_flight(200).stop_at_tip());
    let items = nack_once(items(harness.instance("me").subscribe(stream).await), |item| index(item) == 10);
    to_end(into_table(in_chunks(items), 50, &sink)).await.unwrap();
    assert_eq!(tally(&sink.rows(), &range("a", 0..2_000)), EACH_ONCE);
}

// Z5, A7
#[tokio::test(start_paused = true)]
async fn the_position_does_not_pass_a_rejected_record_before_its_dead_letter_is_written() {
    let (harness, sink) = (Harness::new(&["a"]), Sink::default());
    harness.kinesis.put("a", 10);
    let [first, second] = ["first", "second"].map(|owner| harness.instance(owner));
    first.service.fail(Rule::on(ServiceOp::PutRecord).always(), FailureKind::Throttled);
    for instance in [first, second] {
        let items = items(instance.subscribe(sink.resumes(reliable().dead_letter("dead").sink_check(works))).await);
        let items = take_out(items, |item| index(item) == 5, |item: Item| item.reject("malformed"));
        kill_after(30, &instance, into_table(items, 500, &sink)).await;
    }
    assert_eq!(tally(&sink.rows(), &[range("a", 0..5), range("a", 6..10)].concat()), EACH_ONCE);
    assert_eq!(Vec::from_iter(dead(&harness)), ["a5"]);
}

// Z4
#[tokio::test(start_paused = true)]
async fn a_batch_has_a_position_for_each_stream_although_their_shards_have_one_id() {
    let (mut subscriptions, mut records) = (Vec::new(), Vec::new());
    for stream in [horizon(), KinesisStream::reliable("t")] {
        let harness = Harness::new(&["a"]);
        let mut subscription = harness.instance("me").subscribe(stream).await;
        harness.kinesis.put("a", 1);
        records.push(next(&mut subscription).await);
        subscriptions.push(subscription);
    }
    assert_eq!(Batch::from_iter(records).sink_positions().len(), 2);
    drop(subscriptions);
}

//! Moves between the Kinesis Client Library (KCL) and this library, with the real KCL in processes of its own.
//!
//! `.ci/with-kcl` builds the KCL's workers and runs these tests. They need Java and Maven, so `cargo test` ignores
//! them. Every record has a text of its own, so `handled` can tell exactly where each program began and how far it
//! came.

use std::{
    collections::BTreeSet,
    future::ready,
    sync::{Arc, Mutex},
};

use futures::TryStreamExt;
use jiff::Timestamp;
use kinesis_stream::KinesisPosition;
use kinesis_stream_support::Op;
use tokio::time::{Duration, sleep};

mod handled;
mod site;
mod worker;

use self::{
    site::{Site, text},
    worker::{Event, Kcl, Worker},
};
use crate::wire::records;

/// The timeout of every wait. On an empty table, the KCL waits for up to 30 s before it begins.
const PATIENCE: Duration = Duration::from_secs(90);

const HORIZON: (&str, &str) = ("--initial-position", "TRIM_HORIZON");

macro_rules! with_each_version {
    ($($(#[$rules:meta])* $test:ident: $three:ident, $two:ident;)*) => {$(
        $(#[$rules])*
        #[tokio::test(flavor = "multi_thread")]
        #[ignore = "needs Java and Maven: run .ci/with-kcl"]
        async fn $three() {
            $test(Kcl::Three).await;
        }

        $(#[$rules])*
        #[tokio::test(flavor = "multi_thread")]
        #[ignore = "needs Java and Maven: run .ci/with-kcl"]
        async fn $two() {
            $test(Kcl::Two).await;
        }
    )*};
}

with_each_version! {
    from_the_kcl_and_back: from_kcl_3_and_back, from_kcl_2_and_back;
    to_the_kcl_and_back: to_kcl_3_and_back, to_kcl_2_and_back;
    without_a_checkpoint: from_kcl_3_without_a_checkpoint, from_kcl_2_without_a_checkpoint;
    several_streams: from_kcl_3_with_several_streams, from_kcl_2_with_several_streams;
    both_at_once: kcl_3_and_this_library_at_once, kcl_2_and_this_library_at_once;
    aggregates_across_keys: kcl_3_reads_aggregates_across_keys, kcl_2_reads_aggregates_across_keys;
    by_fan_out: kcl_3_reads_by_fan_out, kcl_2_reads_by_fan_out;
    between_remembered_acks: kcl_3_invalidates_remembered_acks, kcl_2_invalidates_remembered_acks;
}

// S4, R12, H1, H3: in the middle of an aggregated record, across a split and a merge, and after the end of a shard.
async fn from_the_kcl_and_back(kcl: Kcl) {
    let mut site = Site::new("from-kcl", 1).await;
    site.put(3).await;
    site.put_aggregated(6).await;
    site.put(2).await;

    // It checkpoints every second record: the fourth one, which is the first of the aggregate.
    let options = [HORIZON, ("--stop-after", "5"), ("--checkpoint-every", "2")];
    let mut worker = Worker::start(kcl, &site, &options);
    worker.handled(5).await;
    site.take_over_from(worker).await;
    assert_eq!(site.progress.open(), 7);
    site.handle(3).await;

    let [parent] = &site.shards().await[..] else { panic!("one shard") };
    let children = site.kinesis.split(&site.name, parent).await;
    site.put(8).await;
    let mut worker = Worker::start(kcl, &site, &[HORIZON, ("--stop-after", "8")]);
    worker.handled(8).await;
    let handled = site.take_over_from(worker).await;
    assert_eq!(handled.ended, std::slice::from_ref(parent));

    let [lower, upper] = &children;
    site.kinesis.merge(&site.name, lower, upper).await;
    site.put_aggregated(4).await;
    site.handle(6).await;

    let mut worker = Worker::start(kcl, &site, &[HORIZON]);
    worker.handled(site.progress.open()).await;
    site.take_over_from(worker).await;
    assert_eq!(site.progress.open(), 0);
}

// S4, R11: events in CBOR over HTTP/2, live and across a split.
async fn by_fan_out(kcl: Kcl) {
    let mut site = Site::new("fan-out", 1).await;
    site.put(3).await;
    site.put_aggregated(4).await;
    site.handle_from(KinesisPosition::horizon(), 5).await;

    let mut worker = Worker::start(kcl, &site, &[HORIZON, ("--retrieval", "fan-out"), ("--stop-after", "11")]);
    worker.handled(2).await;
    site.put(3).await;
    worker.handled(5).await;
    let [parent] = &site.shards().await[..] else { panic!("one shard") };
    site.kinesis.split(&site.name, parent).await;
    site.put(6).await;
    worker.handled(11).await;
    assert_eq!(site.take_over_from(worker).await.ended, std::slice::from_ref(parent));
    assert!(site.kinesis.faults().count(Op::SubscribeToShard) >= 2);
    site.put(3).await;
    site.handle(3).await;
}

// S4: rows that only this library wrote.
async fn to_the_kcl_and_back(kcl: Kcl) {
    let mut site = Site::new("to-kcl", 3).await;
    site.put(12).await;
    site.put_aggregated(5).await;
    site.handle_from(KinesisPosition::horizon(), 6).await;

    let mut worker = Worker::start(kcl, &site, &[HORIZON, ("--stop-after", "9")]);
    worker.handled(9).await;
    site.take_over_from(worker).await;
    site.put(3).await;
    site.handle(site.progress.open()).await;
}

// A17: the KCL writes older records again, with and without moving the checkpoint.
async fn between_remembered_acks(kcl: Kcl) {
    for (checkpoint_every, first) in [("1", 4), ("100", 2)] {
        let mut site = Site::new("acks", 1).await;
        site.put(10).await;
        let subscribe = || site.subscribe(|stream| stream.remember_acks().yield_handled_errors());
        let mut before = subscribe().await;
        for delivery in records(&mut before, 10).await {
            if !["r2", "r6"].contains(&text(&delivery).as_str()) {
                delivery.ack();
            }
        }
        before.close().await;

        let options = [HORIZON, ("--stop-after", "2"), ("--checkpoint-every", checkpoint_every)];
        let mut worker = Worker::start(kcl, &site, &options);
        worker.handled(2).await;
        worker.stop().await;

        let mut after = subscribe().await;
        let expected: Vec<_> = (first..10).map(|number| format!("r{number}")).collect();
        assert_eq!(records(&mut after, expected.len()).await.iter().map(text).collect::<Vec<_>>(), expected);
        after.close().await;
    }
}

// S4, R5: rows at LATEST and at AT_TIMESTAMP. The KCL writes down no time, so the user gives it.
async fn without_a_checkpoint(kcl: Kcl) {
    for position in ["LATEST", "AT_TIMESTAMP"] {
        let mut site = Site::new("no-checkpoint", 1).await;
        site.put(2).await;
        site.progress.skip();
        sleep(Duration::from_millis(50)).await;
        let began = KinesisPosition::timestamp(Timestamp::now().as_millisecond());
        let mut worker = Worker::start(kcl, &site, &[("--initial-position", position)]);
        worker.until("a shard", |events| events.iter().any(|event| matches!(event, Event::Open { .. }))).await;
        site.take_over_from(worker).await;
        site.put(3).await;
        site.handle_from(began, 3).await;
    }
}

// S2, S4: the keys of an application that reads several streams. It gives each stream by its ARN in all calls.
async fn several_streams(kcl: Kcl) {
    let mut site = Site::multi_stream("several", 1).await;
    site.put(6).await;
    let mut worker = Worker::start(kcl, &site, &[HORIZON, ("--stop-after", "2")]);
    worker.handled(2).await;
    site.take_over_from(worker).await;
    site.handle(2).await;
    let [parent] = &site.shards().await[..] else { panic!("one shard") };
    site.kinesis.split(&site.name, parent).await;
    site.put(4).await;
    // The rows of the children are made by this library.
    site.handle(4).await;
    let mut worker = Worker::start(kcl, &site, &[HORIZON]);
    worker.handled(site.progress.open()).await;
    site.take_over_from(worker).await;
    assert_eq!(site.progress.open(), 0);
}

// P5: the sink learns of a split and of a merge only from the shard in which its next aggregate lands.
async fn aggregates_across_keys(kcl: Kcl) {
    let mut site = Site::new("across-keys", 1).await;
    let sink = site.sink_across_keys();
    site.put_through(&sink, 60).await;
    // It begins before the split: on an empty table it lists shards with a filter, which the emulator ignores.
    let mut worker = Worker::start(kcl, &site, &[HORIZON]);
    worker.handled(60).await;

    let [parent] = &site.shards().await[..] else { panic!("one shard") };
    // A sink that was idle while the KCL started would list the shards first, and so not meet the split.
    site.put_through(&sink, 60).await;
    let [lower, upper] = &site.kinesis.split(&site.name, parent).await;
    site.put_through(&sink, 60).await;
    site.kinesis.merge(&site.name, lower, upper).await;
    site.put_through(&sink, 60).await;
    assert_eq!(sink.stats().retries, 60, "the aggregate that met the split was resent");

    // In each shard it handles exactly the records whose results name that shard: no gap, and no repeat.
    worker.handled(240).await;
    assert_eq!(site.take_over_from(worker).await.count(), 240);
    assert_eq!(site.progress.open(), 0);
}

// S4, E2: against the instructions, both run on one table. No record is lost.
async fn both_at_once(kcl: Kcl) {
    let mut site = Site::new("at-once", 4).await;
    site.put(40).await;
    let mut worker = Worker::start(kcl, &site, &[HORIZON]);
    worker.handled(40).await;

    let subscription = site.subscribe(|stream| stream).await;
    let (closer, ours) = (subscription.closer(), Arc::new(Mutex::new(BTreeSet::new())));
    let handled = Arc::clone(&ours);
    let reading = tokio::spawn(subscription.try_for_each(move |delivery| {
        handled.lock().unwrap().insert(text(&delivery));
        delivery.ack();
        ready(Ok(()))
    }));
    site.put_slowly(60).await;
    worker.handled(100).await;
    let is_lost = |event: &Event| matches!(event, Event::Lost { .. });
    assert!(!worker.events.iter().any(is_lost), "this library asks the KCL for no shard: {worker:?}");
    let mut theirs = worker.stop().await.texts();

    // This library takes the shards of the stopped worker, and then meets another one.
    site.put(20).await;
    site.all_handled(&theirs, &ours).await;
    let mut worker = Worker::start(kcl, &site, &[HORIZON]);
    worker.until("started", |events| events.contains(&Event::Started)).await;
    if kcl == Kcl::Two {
        worker.until("a shard", |events| events.iter().any(|event| matches!(event, Event::Open { .. }))).await;
    }
    site.put_slowly(60).await;
    theirs.extend(worker.stop().await.texts());
    site.put(20).await;
    site.all_handled(&theirs, &ours).await;
    closer.close().await;
    reading.await.unwrap().unwrap();
    println!("at once: {} records, {} by {kcl:?}, {} by this library", 200, theirs.len(), ours.lock().unwrap().len());
}

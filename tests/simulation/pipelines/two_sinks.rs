//! One record into two sinks (A9, Z5).

use std::{convert::Infallible, future::ready, mem, sync::Mutex};

use futures::{
    FutureExt, StreamExt, TryStreamExt,
    channel::mpsc,
    future::{BoxFuture, try_join},
};
use tokio::time::sleep;

use super::steps::{Bucket, EACH_ONCE, Item, Items, files, folds, into_table, items, run_for, tally, to_end};
use crate::{
    AckSet, DeliveryStreamExt, KinesisError,
    simulation::{
        model::harness::{Harness, horizon, range, seconds},
        positions::exactly_once::sink::Sink,
        sinks::database::during,
    },
    util::mutex::lock,
};

/// Makes two parts of each item. The second ones go through a channel.
fn tee(items: Items) -> (Items, Items) {
    let (sender, others) = mpsc::unbounded();
    let firsts = items.map_ok(move |item: Item| {
        let mut parts = item.split(|name| [name.clone(), name]);
        _ = sender.unbounded_send(parts.remove(1));
        parts.remove(0)
    });
    (firsts.boxed(), others.map(Ok).boxed())
}

// A9, A10, Z5
#[tokio::test(start_paused = true)]
async fn records_come_again_if_a_set_beside_the_archive_is_given_back() {
    let (harness, bucket, set) = (Harness::new(&["a"]), Bucket::default(), Mutex::new(AckSet::new()));
    harness.kinesis.put("a", 100);
    let archive = bucket.archive();
    let (firsts, others) = tee(items(harness.instance("me").subscribe(archive.resume(horizon())).await));
    let collect = others.map_ok(|item| lock(&set).insert(item)).try_collect::<()>();
    let take = || mem::take(&mut *lock(&set));
    let script = async {
        sleep(seconds(4)).await;
        take().nack();
        sleep(seconds(20)).await;
        let again = take();
        assert_eq!(again.len(), 100);
        again.ack();
        sleep(seconds(20)).await;
    };
    during(try_join(archive.write(firsts, files(1)), collect), script).await;
    assert_eq!(tally(&bucket.rows().await, &range("a", 0..100)), EACH_ONCE);
}

// A10, L10
#[tokio::test(start_paused = true)]
async fn a_lagging_shard_is_healthy_again_although_its_sets_are_settled_before_the_other_parts() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 100);
    let subscription = harness.instance("me").subscribe(horizon()).await;
    let stats = subscription.stats_handle();
    let (mut firsts, mut others) = tee(items(subscription));
    for round in 0..20 {
        let first = firsts.next().await.unwrap().unwrap();
        let set = AckSet::from_iter([others.next().await.unwrap().unwrap()]);
        if round < 2 {
            set.nack();
        } else {
            set.ack();
        }
        first.ack();
        sleep(seconds(1)).await;
        if round == 1 {
            assert!(stats.snapshot().sink_failure.is_some());
        }
    }
    assert_eq!(stats.snapshot().health().to_string(), "ok");
}

// Z5
#[tokio::test(start_paused = true)]
async fn two_tables_that_wait_for_each_other_end_the_subscription() {
    let (harness, one, other) = (Harness::new(&["a"]), Sink::default(), Sink::default());
    harness.kinesis.put("a", 100);
    _ = other.claim(&"a".into(), 1);
    let (firsts, others) = tee(items(harness.instance("me").subscribe(one.resumes(horizon().stop_at_tip())).await));
    let result = to_end(try_join(into_table(firsts, 500, &one), into_table(others, 500, &other))).await;
    let rows = (one.rows().len(), other.rows().len());
    assert!(matches!(result, Err(KinesisError::Invalid { .. })), "{result:?} with {rows:?} rows");
}

/// A sink that stores no position.
type Second = for<'a> fn(Items, &'a Mutex<Vec<String>>) -> BoxFuture<'a, Result<(), KinesisError>>;

/// Checks that the archive and a second sink both get every record, and that the checkpoint follows.
async fn beside_the_archive(second: Second) {
    let (harness, bucket, rows) = (Harness::new(&["a"]), Bucket::default(), Mutex::default());
    harness.kinesis.put("a", 100);
    let archive = bucket.archive();
    let (firsts, others) = tee(items(harness.instance("me").subscribe(archive.resume(horizon())).await));
    run_for(60, try_join(archive.write(firsts, files(1)), second(others, &rows))).await;
    assert_eq!(tally(&bucket.rows().await, &range("a", 0..100)), EACH_ONCE);
    assert_eq!(tally(&lock(&rows), &range("a", 0..100)), EACH_ONCE);
    assert_eq!(harness.checkpoint("a").await, "after a99");
}

// A9, A12
#[tokio::test(start_paused = true)]
async fn the_archive_and_a_handler_in_order_do_not_block_each_other() {
    beside_the_archive(|items, rows| {
        let process = items.batches(30).unwrap().process(8, move |batch| {
            lock(rows).extend(batch.payloads().cloned());
            ready(Ok::<_, Infallible>(()))
        });
        process.in_order().boxed()
    })
    .await;
}

// A9, A10, A12
#[tokio::test(start_paused = true)]
async fn the_archive_and_another_fold_do_not_block_each_other() {
    beside_the_archive(|items, rows| {
        let stored = folds(items, seconds(2)).try_for_each(move |fold| {
            lock(rows).extend(fold.value);
            fold.acks.ack();
            ready(Ok(()))
        });
        stored.boxed()
    })
    .await;
}

//! With `ack_on_drop()`, the end of a call acknowledges, and the drop of a pipeline does not (A2).

use std::{
    collections::BTreeSet,
    future::ready,
    sync::{Arc, Mutex},
};

use futures::{StreamExt, TryStreamExt, stream};
use kinesis_stream_seeds::{Rng, seeds};
use tokio::{
    task::coop::unconstrained,
    time::{sleep, timeout},
};

use super::steps::{Item, Items, in_chunks, index, items, look_up, to_end};
use crate::{
    ChunkStreamExt, DeliveryStreamExt, KinesisError,
    engine::state::lifecycle::CloseCause,
    simulation::model::harness::{CapturedLogs, Harness, horizon, millis, seconds},
    util::mutex::lock,
};

async fn slow(item: Item) -> Result<Item, KinesisError> {
    sleep(seconds(10)).await;
    Ok(item)
}

/// Steps that hold deliveries, and keep their source until they are dropped.
const HOLDERS: [fn(Items) -> Items; 6] = [
    |items| items.map_ok(slow).try_buffer_unordered(64).boxed(),
    |items| items.map_ok(slow).try_buffered(64).boxed(),
    |items| items.buffer_by_key(64, slow).boxed(),
    |items| items.and_then(slow).boxed(),
    in_chunks,
    |items| items.chunks_timeout(20, seconds(3)).flat_map(stream::iter).boxed(),
];

// A2
#[tokio::test(start_paused = true)]
async fn a_pipeline_that_is_dropped_during_a_close_acknowledges_nothing() {
    // A step with room has seen the end of the subscription, and a full one has not.
    for (records, is_bounded) in [(100, false), (10, false), (10, true)] {
        for (number, hold) in HOLDERS[..4].iter().enumerate() {
            let harness = Harness::new(&["a"]);
            harness.kinesis.put("a", records);
            let instance = harness.instance("me");
            let subscription = if is_bounded {
                instance.subscribe(horizon().ack_on_drop().stop_at_tip()).await
            } else {
                instance.subscribe(horizon().ack_on_drop()).await.close_on(sleep(seconds(1)))
            };
            let closer = subscription.closer();
            timeout(seconds(8), hold(items(subscription)).count()).await.unwrap_err();
            closer.close().await;
            assert_eq!(harness.checkpoint("a").await, "at a0", "step {number}, {records} records, {is_bounded}");
            assert!(harness.millis() < 10_500);
        }
    }
}

// A2
#[tokio::test(start_paused = true)]
async fn a_pipeline_that_is_dropped_just_after_the_end_of_its_bounded_read_acknowledges_nothing() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 10);
    let subscription = harness.instance("me").subscribe(horizon().ack_on_drop().stop_at_tip()).await;
    let context = Arc::clone(subscription.context());
    // The only chunk is not full, so it goes out at the end of the read.
    let mut calls = HOLDERS[0](items(subscription).chunks(500).flat_map(stream::iter).boxed());
    while context.lifecycle.is_running() {
        timeout(millis(2), calls.next()).await.unwrap_err();
    }
    timeout(millis(2), calls.next()).await.unwrap_err();
    drop(calls);
    context.close().await;
    assert_eq!(harness.checkpoint("a").await, "at a0");
}

// A2
#[tokio::test(start_paused = true)]
async fn slow_calls_acknowledge_by_drop_before_the_subscription_ends() {
    let chains: [fn(Items) -> Items; 5] = [
        |items| items,
        |items| items.chain(stream::empty()).boxed(),
        |items| stream::select_all([items]).chunks_timeout(64, seconds(3)).flat_map(stream::iter).boxed(),
        |items| look_up(items, 64, |_| seconds(6)),
        |items| look_up(items.chain(stream::empty()).boxed(), 64, |_| seconds(6)),
    ];
    for (is_bounded, call) in [(false, 0), (false, 6), (true, 0), (true, 6)] {
        for (number, chain) in chains.iter().enumerate() {
            let harness = Harness::new(&["a"]);
            harness.kinesis.put("a", 40);
            let instance = harness.instance("me");
            let subscription = if is_bounded {
                instance.subscribe(horizon().ack_on_drop().stop_at_tip()).await
            } else {
                instance.subscribe(horizon().ack_on_drop()).await.close_on(sleep(seconds(1)))
            };
            let closer = subscription.closer();
            let write = async |item: Result<Item, _>| {
                assert!(item.as_ref().is_ok_and(|item| item.payload().starts_with('a')));
                if call > 0 {
                    sleep(seconds(call)).await;
                }
                drop(item);
            };
            to_end(chain(items(subscription)).for_each_concurrent(64, write)).await;
            assert!(closer.close().await.is_clean());
            assert_eq!(harness.checkpoint("a").await, "after a39", "chain {number}, {call} s, {is_bounded}");
        }
    }
}

// A2
#[tokio::test(start_paused = true)]
async fn any_pipeline_that_is_dropped_at_any_time_has_acknowledged_only_what_it_wrote() {
    for seed in seeds(400) {
        let mut rng = Rng(seed);
        let harness = Harness::new(&["a"]);
        harness.kinesis.put_keys("a", &"klm".repeat(1 + rng.index(40)));
        let subscription = harness.instance("me").subscribe(horizon().ack_on_drop()).await;
        let closer = subscription.closer();
        let mut pipeline = items(subscription.close_on(sleep(millis(500 + rng.below(15_000)))));
        for _ in 0..=rng.below(3) {
            pipeline = rng.pick(&HOLDERS)(pipeline);
        }
        let written = Mutex::new(BTreeSet::new());
        let write = |item: Item| {
            lock(&written).insert(index(&item));
            ready(Ok(()))
        };
        _ = timeout(millis(500 + rng.below(19_000)), pipeline.try_for_each(write)).await;
        closer.close().await;
        let prefix = (0..1_000).take_while(|index| lock(&written).contains(index)).count();
        let checkpoint = harness.checkpoint("a").await;
        let covered = checkpoint.strip_prefix("after a").map_or(0, |last| last.parse::<usize>().unwrap() + 1);
        assert!(covered <= prefix, "seed {seed}: {checkpoint}, but only {prefix} are written");
    }
}

/// Closes two merged subscriptions, and drops their pipeline in the poll in which they end, or so many seconds later.
async fn drop_merged_pipeline(after: u64) {
    let logs = CapturedLogs::new();
    let harnesses = [Harness::new(&["a"]), Harness::new(&["a"])];
    let mut merged = stream::empty().boxed();
    let mut contexts = Vec::new();
    for harness in &harnesses {
        harness.kinesis.put("a", 10);
        let subscription = harness.instance("me").subscribe(horizon().ack_on_drop()).await;
        contexts.push(Arc::clone(subscription.context()));
        merged = stream::select(merged, items(subscription)).boxed();
    }
    let mut pipeline = HOLDERS[0](merged).count();
    timeout(seconds(1), &mut pipeline).await.unwrap_err();
    for context in &contexts {
        context.close_because(&CloseCause::Request);
    }
    assert!(futures::poll!(&mut pipeline).is_pending());
    if after > 0 {
        sleep(seconds(after)).await;
    }
    drop(pipeline);
    sleep(seconds(3)).await;
    for harness in &harnesses {
        assert_eq!(harness.checkpoint("a").await, "at a0", "after {after} s");
    }
    assert_eq!(logs.with("the last dropped records are not acknowledged").len(), 2);
}

// A2
#[tokio::test(start_paused = true)]
async fn a_dropped_pipeline_acknowledges_nothing_of_any_of_its_subscriptions() {
    for after in [0, 3] {
        drop_merged_pipeline(after).await;
        unconstrained(drop_merged_pipeline(after)).await;
    }
}

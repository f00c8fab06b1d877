//! A slow sink sets the pace (B1).

use futures::{TryStreamExt, future::join};
use kinesis_stream_seeds::{sampled, scaled};

use super::database::{Database, Shape, cases, during, produce};
use crate::simulation::model::harness::{Harness, horizon, millis, seconds};

// B1
#[tokio::test(start_paused = true)]
async fn batches_grow_while_the_sink_is_busy() {
    let (records, end) = scaled((1_200, 70_000), (9_600, 490_000));
    for (shape, stream) in cases(&[Shape::Halving, Shape::Mapped, Shape::InOrder, Shape::Batches, Shape::Chunks]) {
        let harness = Harness::new(&["a"]);
        let database = Database::taking(2_000);
        let subscription = harness.instance("me").subscribe(stream).await;
        let script = join(produce(&harness, "a", records, millis(500)), harness.until(end));
        during(database.fill(&harness, subscription, shape, 500), script).await;
        let delay = database.log().rows.iter().map(|row| row.delay).max().unwrap();
        assert!(delay < 10_000, "{delay} ms");
        database.log().assert_each_once(records);
    }
}

// B1, A5
#[tokio::test(start_paused = true)]
async fn a_call_that_hangs_leaves_the_records_in_kinesis() {
    let shapes = [Shape::Halving, Shape::Mapped, Shape::InOrder, Shape::Batches, Shape::Chunks, Shape::ByShard];
    // The small size is still twice as many bytes as may be held.
    let records: usize = scaled(400, 1_000);
    for (shape, stream) in cases(&shapes) {
        let harness = Harness::new(&["a"]);
        let database = Database { hung: 0..60_000, ..Database::default() };
        // The service chooses the size of a pushed event, so those records arrive at the rate that a shard accepts.
        let pause = if stream == horizon() { 0 } else { 40 };
        let subscription = harness.instance("me").subscribe(stream.max_buffered_bytes(4 << 20)).await;
        let stats = subscription.stats_handle();
        let script = async {
            for record in (0..).take(records) {
                harness.until(record * pause).await;
                harness.kinesis.put_bytes("a", 40 << 10);
            }
            harness.until(59_000).await;
            let held = stats.snapshot().bytes_held + stats.snapshot().bytes_kept;
            assert!(held <= 8 << 20, "{} MiB", held >> 20);
            harness.until(120_000).await;
        };
        during(database.fill(&harness, subscription, shape, 25), script).await;
        database.log().assert_each_once(records);
    }
}

// B1, A5
#[tokio::test(start_paused = true)]
async fn a_batch_goes_out_once_it_reaches_the_bound_in_bytes() {
    let harness = Harness::new(&["a"]);
    (0..300).for_each(|_| harness.kinesis.put_bytes("a", 40 << 10));
    let subscription = harness.instance("me").subscribe(horizon().max_buffered_bytes(4 << 20)).await;
    let batch = subscription.batches(500).unwrap().max_wait(seconds(600)).try_next().await.unwrap().unwrap();
    assert_eq!((batch.len(), harness.millis() < 5_000), (102, true));
}

// A5
#[tokio::test(start_paused = true)]
async fn the_bound_in_bytes_may_be_the_largest_number() {
    for (shape, stream) in cases(&[Shape::Halving, Shape::ByKey]) {
        let (harness, database) = (Harness::new(&["a"]), Database::taking(5));
        harness.kinesis.put("a", 10);
        let subscription = harness.instance("me").subscribe(stream.max_buffered_bytes(usize::MAX).stop_at_tip()).await;
        database.fill(&harness, subscription, shape, 5).await;
        database.log().assert_each_once(10);
    }
}

// B1, L9
#[tokio::test(start_paused = true)]
async fn a_deploy_waits_for_the_running_call_alone_and_repeats_nothing() {
    for (shape, stream) in cases(&[Shape::Halving, Shape::Mapped, Shape::InOrder, Shape::ByKey, Shape::ByShard]) {
        let harness = Harness::new(&["a"]);
        let mut database = Database::taking(1_300);
        (0..1_000).for_each(|_| harness.kinesis.put_keys("a", "klmnopqrst"));
        let subscription = harness.instance("me").subscribe(stream.clone()).await;
        let closer = subscription.closer();
        let close = async {
            harness.until(10_000).await;
            assert!(closer.close().await.is_clean());
            assert!(harness.millis() <= 11_300, "{}", harness.millis());
        };
        join(database.fill(&harness, subscription, shape, 200), close).await;
        database.latency = millis(0);
        let next = harness.instance("next").subscribe(stream.stop_at_tip()).await;
        database.fill(&harness, next, Shape::Halving, 1_000).await;
        database.log().assert_each_once(10_000);
    }
}

// B1, L9
#[tokio::test(start_paused = true)]
async fn closing_fills_the_gaps_between_keys_for_half_of_the_drain_time() {
    for (keys, checkpoint, closed_at) in
        [("kkklkk", "after a3", 3_000), ("kkkkkkkkkkkkkkkkkkkkkkkkkl", "after a10", 11_000)]
    {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put_keys("a", keys);
        let subscription = harness.instance("me").subscribe(horizon()).await;
        let closer = subscription.closer();
        let close = async {
            harness.until(500).await;
            assert!(closer.close().await.is_clean());
        };
        join(Database::taking(1_000).fill(&harness, subscription, Shape::ByKey, 1), close).await;
        assert_eq!((harness.checkpoint("a").await.as_str(), harness.millis()), (checkpoint, closed_at));
    }
}

// B1, E5
#[tokio::test(start_paused = true)]
async fn a_hand_over_under_a_slow_sink_repeats_nothing() {
    for (shape, stream) in cases(&Shape::PROCESS) {
        let (harness, database) = (Harness::new(&["a", "b"]), Database::taking(1_300));
        harness.kinesis.put("a", 1_000);
        harness.kinesis.put("b", 1_000);
        let subscription = harness.instance("me").subscribe(stream.clone()).await;
        let joins = async {
            harness.until(10_000).await;
            database.fill(&harness, harness.instance("other").subscribe(stream).await, shape, 20).await;
        };
        let script = async {
            harness.until(25_000).await;
            assert_eq!(harness.shares().await.len(), 2);
            harness.until(100_000).await;
        };
        during(join(database.fill(&harness, subscription, shape, 20), joins), script).await;
        database.log().assert_each_once(2_000);
    }
}

// A8
#[tokio::test(start_paused = true)]
async fn halving_slows_down_while_every_call_fails() {
    for (row, (shape, stream)) in cases(&Shape::PROCESS).enumerate() {
        for shards in sampled(2, [&["a"][..], &["a", "b", "c", "d"]].into_iter().cycle().skip(row).take(2)) {
            let (harness, database) = (Harness::new(shards), Database { down: 0..20_000, ..Database::taking(1) });
            for shard in shards {
                harness.kinesis.put(shard, 2_000 / shards.len());
            }
            let subscription = harness.instance("me").subscribe(stream.clone()).await;
            during(database.fill(&harness, subscription, shape, 500), harness.until(40_000)).await;
            assert!(database.log().calls.len() <= 400, "{} calls", database.log().calls.len());
            database.log().assert_each_once(2_000);
        }
    }
}

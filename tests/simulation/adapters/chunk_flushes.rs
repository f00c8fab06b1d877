//! The open chunk goes out when a shard is waiting for its records, and at no other time (B16).

use std::{cell::RefCell, convert::Infallible, future::pending, sync::Arc};

use futures::{FutureExt, StreamExt, TryStreamExt, future::LocalBoxFuture, stream};
use kinesis_stream_seeds::{sampled, scaled};
use tokio::time::{Duration, sleep};

use crate::{
    Batch, ChunkStreamExt, DeliveryStreamExt, HandlerError, KinesisError, TryChunkStreamExt,
    simulation::{
        model::harness::{Harness, horizon, millis, name, reliable, seconds, works},
        pipelines::steps::{Item, Items, index, items, look_up, to_end},
        sinks::database::during,
    },
};

/// What takes the chunks.
#[derive(Clone, Copy, Debug)]
enum Consumer {
    Loop,
    Concurrent,
    PlainChunks,
    ForEachChunk,
    ProcessChunks,
}

const CONSUMERS: [Consumer; 5] =
    [Consumer::Loop, Consumer::Concurrent, Consumer::PlainChunks, Consumer::ForEachChunk, Consumer::ProcessChunks];

/// A sink that takes 100 ms for each chunk, and nacks the rows for which `refuses` holds.
struct Table {
    sizes: RefCell<Vec<usize>>,
    rows: RefCell<Vec<String>>,
    refuses: fn(&Item) -> bool,
}

#[expect(clippy::future_not_send, reason = "the test runs on one thread")]
impl Table {
    fn new() -> Self {
        Self::refusing(|_| false)
    }

    fn refusing(refuses: fn(&Item) -> bool) -> Self {
        Self { sizes: RefCell::default(), rows: RefCell::default(), refuses }
    }

    /// Returns the indices of the refused rows.
    async fn insert(&self, chunk: &[Item]) -> Vec<usize> {
        sleep(millis(100)).await;
        self.sizes.borrow_mut().push(chunk.len());
        let accepted = chunk.iter().filter(|row| !(self.refuses)(row));
        self.rows.borrow_mut().extend(accepted.map(|row| row.payload().clone()));
        (0..chunk.len()).filter(|at| (self.refuses)(&chunk[*at])).collect()
    }

    async fn write(&self, chunk: Vec<Item>) -> Result<(), KinesisError> {
        self.insert(&chunk).await;
        let (refused, accepted): (Batch<String>, Batch<String>) = chunk.into_iter().partition(self.refuses);
        refused.nack();
        accepted.ack();
        Ok(())
    }

    fn consume(&self, consumer: Consumer, rows: Items, n: usize, timeout: Duration) -> LocalBoxFuture<'_, ()> {
        let write = move |chunk| self.write(chunk);
        let written = match consumer {
            Consumer::Loop => rows.try_chunks_timeout(n, timeout).try_for_each(write).boxed_local(),
            Consumer::Concurrent => {
                rows.try_chunks_timeout(n, timeout).map_ok(write).try_buffer_unordered(4).try_collect().boxed_local()
            }
            Consumer::PlainChunks => {
                rows.map(Result::unwrap).chunks_timeout(n, timeout).then(write).try_collect().boxed_local()
            }
            Consumer::ForEachChunk => rows.try_chunks_timeout(n, timeout).try_for_each_chunk(write).boxed_local(),
            Consumer::ProcessChunks => {
                let insert = move |rows: Arc<Batch<String>>| async move {
                    Ok::<_, Infallible>(self.insert(rows.deliveries()).await)
                };
                rows.try_chunks_timeout(n, timeout).process_chunks(insert).boxed_local()
            }
        };
        written.map(Result::unwrap).boxed_local()
    }

    fn chunks_smaller_than(&self, n: usize) -> usize {
        self.sizes.borrow().iter().filter(|size| **size < n).count()
    }
}

/// Puts `records` into each of the shards ten times a second.
async fn produce(harness: &Harness, shards: &[&str], records: usize, time: Duration) {
    for _ in 0..time.as_millis() / 100 {
        for shard in shards {
            harness.kinesis.put(shard, records);
        }
        sleep(millis(100)).await;
    }
}

// A5, B16
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_shard_at_max_in_flight_keeps_up_although_its_chunk_cannot_fill() {
    for consumer in CONSUMERS {
        // The bound, the records in each tenth of a second, and the most records that may be unwritten at the end.
        for (max_in_flight, records, most_behind) in [(500, 3, 550), (20, 3, 60)] {
            let harness = Harness::new(&["a", "quiet"]);
            let subscription = harness.instance("me").subscribe(reliable().max_in_flight(max_in_flight)).await;
            let table = Table::new();
            let rows = look_up(items(subscription), 64, |_| millis(40));
            let consumed = table.consume(consumer, rows, 100_000, seconds(60));
            during(consumed, produce(&harness, &["a"], records, seconds(120))).await;
            let behind = 1_200 * records - table.rows.borrow().len();
            assert!(behind <= most_behind, "{consumer:?}, a bound of {max_in_flight}: {behind} records behind");
        }
    }
}

// B16
#[tokio::test(start_paused = true)]
async fn a_page_that_ends_exactly_at_the_bound_flushes_the_chunk() {
    for consumer in CONSUMERS {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 20);
        let subscription = harness.instance("me").subscribe(reliable().max_in_flight(20)).await;
        let table = Table::new();
        during(table.consume(consumer, items(subscription), 1_000, seconds(300)), sleep(seconds(5))).await;
        assert_eq!(*table.sizes.borrow(), [20], "{consumer:?}");
    }
}

// B16
#[tokio::test(start_paused = true)]
async fn a_subscription_flushes_chunks_that_it_shares_with_another_subscription() {
    let (resharded, quiet) = (three_reshards(), Harness::new(&["z"]));
    let first = resharded.instance("me").subscribe(reliable()).await;
    let second = quiet.instance("me").subscribe(reliable()).await;
    let table = Table::new();
    let rows = stream::select(items(first), items(second)).boxed();
    during(table.consume(Consumer::Loop, rows, 5_000, seconds(300)), sleep(seconds(10))).await;
    // The rows of the two open shards wait for the timeout.
    assert_eq!(table.rows.borrow().len(), 120);
}

// B16
#[tokio::test(start_paused = true)]
async fn the_shards_that_a_slow_call_has_unblocked_fill_the_next_chunk() {
    const SHARDS: [&str; 4] = ["a", "b", "c", "d"];
    let harness = Harness::new(&SHARDS);
    for shard in SHARDS {
        harness.kinesis.put(shard, 1_000);
    }
    let subscription = harness.instance("me").subscribe(reliable().max_in_flight(100)).await;
    let table = Table::new();
    let chunks = look_up(items(subscription), 64, |_| millis(50)).try_chunks_timeout(300, seconds(60));
    let written = chunks.process_chunks(async |rows| {
        sleep(seconds(5)).await;
        Ok::<_, Infallible>(table.insert(rows.deliveries()).await)
    });
    during(written, sleep(seconds(35))).await;
    assert_eq!(*table.sizes.borrow(), [300; 6]);
}

/// Four generations of shards, with 30 records in each shard.
fn three_reshards() -> Harness {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 30);
    harness.kinesis.split("a", ["b", "c"]);
    harness.kinesis.put("b", 30);
    harness.kinesis.put("c", 30);
    harness.kinesis.merge(["b", "c"], "d");
    harness.kinesis.put("d", 30);
    harness.kinesis.split("d", ["e", "f"]);
    harness.kinesis.put("e", 30);
    harness.kinesis.put("f", 30);
    harness
}

// B16
#[tokio::test(start_paused = true)]
async fn a_job_across_reshards_does_not_wait_for_the_timeout_of_its_chunks() {
    let fails_once: fn(&Item) -> bool = |row| row.attempt() == 1 && index(row) == 7;
    for consumer in CONSUMERS {
        for (table, most_seconds) in [(Table::new(), 6), (Table::refusing(fails_once), 12)] {
            let harness = three_reshards();
            let subscription = harness.instance("me").subscribe(reliable().stop_at_tip()).await;
            let rows = look_up(items(subscription), 64, |_| millis(40));
            to_end(table.consume(consumer, rows, 5_000, seconds(300))).await;
            assert_eq!(table.rows.borrow().len(), 180, "{consumer:?}");
            assert!(harness.millis() <= most_seconds * 1_000, "{consumer:?}: {} ms", harness.millis());
        }
    }
}

// B16
#[tokio::test(start_paused = true)]
async fn the_only_shard_gets_past_a_bad_last_record_without_a_timeout_for_each_attempt() {
    for consumer in sampled(2, CONSUMERS) {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 30);
        harness.kinesis.split("a", ["b", "c"]);
        let subscription =
            harness.instance("me").subscribe(reliable().max_attempts(5).dead_letter("dead").sink_check(works)).await;
        let table = Table::refusing(|row| name(row) == "a29");
        // No later record succeeds, so the last attempt is repeated for two minutes (B3), while the flushes back off.
        let passed = async {
            for _ in 0..60 {
                sleep(seconds(10)).await;
                if scaled(harness.owner("b").await == "me" && !harness.kinesis.written().is_empty(), false) {
                    break;
                }
            }
        };
        during(table.consume(consumer, items(subscription), 5_000, seconds(3_600)), passed).await;
        assert_eq!((harness.kinesis.written().len(), harness.owner("b").await.as_str()), (1, "me"), "{consumer:?}");
    }
}

// B16
#[tokio::test(start_paused = true)]
async fn children_start_although_the_last_lookup_of_their_parent_is_slow_and_another_shard_is_busy() {
    for consumer in CONSUMERS {
        let harness = Harness::new(&["a", "z"]);
        harness.kinesis.put("a", 30);
        harness.kinesis.split("a", ["b", "c"]);
        harness.kinesis.put("b", 1);
        let subscription = harness.instance("me").subscribe(reliable()).await;
        let table = Table::new();
        let rows = look_up(items(subscription), 64, |row| if name(row) == "a29" { seconds(6) } else { millis(40) });
        let consumed = table.consume(consumer, rows, 5_000, seconds(300));
        during(consumed, produce(&harness, &["z"], 1, seconds(30))).await;
        assert_eq!(harness.owner("b").await, "me", "{consumer:?}");
    }
}

// B7, B16
#[tokio::test(start_paused = true)]
async fn a_hand_over_repeats_nothing_and_does_not_wait_for_the_drain() {
    for consumer in sampled(2, CONSUMERS) {
        let harness = Harness::new(&["a", "b"]);
        let table = Table::new();
        let consume = async |owner| {
            let subscription = harness.instance(owner).subscribe(reliable()).await;
            let rows = look_up(items(subscription), 64, |_| millis(40));
            table.consume(consumer, rows, 5_000, seconds(60)).await;
        };
        let deploy = async {
            sleep(seconds(10)).await;
            let check = async {
                sleep(seconds(15)).await;
                assert_eq!(harness.shares().await.len(), 2, "{consumer:?}");
                sleep(seconds(scaled(85, 120))).await;
            };
            during(consume("other"), check).await;
        };
        let script = async { tokio::join!(produce(&harness, &["a", "b"], 1, seconds(40)), deploy) };
        during(consume("me"), script).await;
        assert_eq!(table.rows.borrow().len(), 800, "{consumer:?}");
    }
}

// B16, L9
#[tokio::test(start_paused = true)]
async fn a_close_flushes_the_open_chunk_although_no_step_polls_the_subscription() {
    for consumer in CONSUMERS {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 20);
        let subscription = harness.instance("me").subscribe(reliable()).await.close_on(sleep(seconds(5)));
        let table = Table::new();
        let rows = look_up(items(subscription), 4, |row| if index(row) < 10 { millis(40) } else { seconds(3_600) });
        during(table.consume(consumer, rows, 500, Duration::MAX), sleep(seconds(6))).await;
        assert_eq!(*table.sizes.borrow(), [10], "{consumer:?}");
    }
}

// B16
#[tokio::test(start_paused = true)]
async fn chunks_wait_for_their_timeout_at_the_tip_of_a_quiet_stream() {
    for consumer in sampled(2, CONSUMERS) {
        let harness = Harness::new(&["a", "b"]);
        let subscription = harness.instance("me").subscribe(reliable()).await;
        let table = Table::new();
        let trickle = async {
            for _ in 0..20 {
                harness.kinesis.put("a", 1);
                sleep(seconds(7)).await;
            }
        };
        during(table.consume(consumer, items(subscription), 500, seconds(60)), trickle).await;
        assert_eq!(*table.sizes.borrow(), [9, 9], "{consumer:?}");
    }
}

// B16
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn chunks_fill_again_behind_a_parent_that_is_stuck_on_a_record() {
    for consumer in CONSUMERS {
        for does_hang in [false, true] {
            let harness = Harness::new(&["a", "z"]);
            harness.kinesis.put("a", 30);
            harness.kinesis.split("a", ["b", "c"]);
            let subscription = harness.instance("me").subscribe(reliable()).await;
            let table = Table::refusing(|row| name(row) == "a7");
            let lookup = move |row: Item| async move {
                if does_hang && name(&row) == "a7" {
                    pending::<()>().await;
                }
                Ok(row)
            };
            let rows = items(subscription).map_ok(lookup).try_buffer_unordered(64).boxed();
            let script = async {
                produce(&harness, &["z"], 1, seconds(20)).await;
                let at_first = table.chunks_smaller_than(100);
                produce(&harness, &["z"], 1, seconds(200)).await;
                (at_first, table.chunks_smaller_than(100))
            };
            let (at_first, in_all) = during(table.consume(consumer, rows, 100, seconds(60)), script).await;
            assert!(at_first <= 3 && in_all == at_first, "{consumer:?}, hangs: {does_hang}: {:?}", table.sizes);
            assert!(table.sizes.borrow().len() >= 20, "{consumer:?}");
        }
    }
}

// B16
#[tokio::test(start_paused = true)]
async fn chunks_stay_full_while_other_shards_can_fill_them_quickly() {
    const SHARDS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
    for consumer in CONSUMERS {
        let harness = Harness::new(&SHARDS);
        for shard in SHARDS {
            harness.kinesis.put(shard, scaled(2_000, 5_000));
        }
        let subscription = harness.instance("me").subscribe(reliable().max_in_flight(50)).await;
        let table = Table::new();
        let rows = look_up(items(subscription), 64, |_| millis(40));
        during(table.consume(consumer, rows, 300, seconds(60)), sleep(seconds(5))).await;
        assert_eq!(table.chunks_smaller_than(300), 0, "{consumer:?}: {:?}", table.sizes);
        assert!(table.sizes.borrow().len() >= 10, "{consumer:?}: {:?}", table.sizes);
    }
}

// B16
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn chunks_stay_large_while_a_slow_step_holds_most_records_of_a_waiting_shard() {
    // Whether the shard has ended, its bound, and the least size of a chunk that is not the last one.
    for (has_ended, max_in_flight, least) in [(true, 10_000, 100), (false, 200, 100), (false, 150, 70)] {
        for consumer in CONSUMERS {
            let harness = Harness::new(&["a"]);
            harness.kinesis.put("a", 450);
            if has_ended {
                harness.kinesis.split("a", ["b", "c"]);
            }
            let subscription = harness.instance("me").subscribe(reliable().max_in_flight(max_in_flight)).await;
            let table = Table::new();
            let rows = items(subscription).buffer_by_shard(8, |row| sleep(millis(300)).map(|()| Ok(row))).boxed();
            during(table.consume(consumer, rows, 100, seconds(60)), sleep(seconds(200))).await;
            assert_eq!(table.rows.borrow().len(), 450);
            assert!(table.chunks_smaller_than(least) <= 1, "{consumer:?}, {max_in_flight}: {:?}", table.sizes);
        }
    }
}

// B16
#[tokio::test(start_paused = true)]
async fn chunks_stay_full_while_running_writes_keep_their_shard_at_its_bound() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 2_000);
    let subscription = harness.instance("me").subscribe(reliable().max_in_flight(100)).await;
    let table = Table::new();
    let write = async |chunk| {
        sleep(seconds(5)).await;
        table.write(chunk).await
    };
    let chunks = items(subscription).try_chunks_timeout(60, seconds(60));
    during(chunks.try_for_each_concurrent(8, write), sleep(seconds(52))).await;
    assert_eq!(*table.sizes.borrow(), [60; 10]);
}

// B16
#[tokio::test(start_paused = true)]
async fn a_chunk_whose_items_stand_for_many_records_goes_out_too() {
    let harness = three_reshards();
    let subscription = harness.instance("me").subscribe(horizon().stop_at_tip()).await;
    let chunks = subscription.batches(10).unwrap().try_chunks_timeout(500, seconds(3_600));
    let written = chunks.try_for_each(async |batches| {
        batches.into_iter().for_each(Batch::ack);
        Ok(())
    });
    to_end(written).await.unwrap();
    assert!(harness.millis() <= 40_000, "{} ms", harness.millis());
}

// B2, B16
#[tokio::test(start_paused = true)]
async fn children_start_soon_after_an_outage_that_has_met_the_last_records_of_their_parent() {
    let harness = Harness::new(&["a", "z"]);
    harness.kinesis.put("a", 100);
    harness.kinesis.split("a", ["b", "c"]);
    let chunks = items(harness.instance("me").subscribe(horizon()).await).try_chunks_timeout(5_000, seconds(300));
    let written = chunks.process_chunks(async |_rows| match harness.millis() {
        ..20_000 => Err(HandlerError::unavailable("connection refused")),
        _ => Ok(()),
    });
    during(written, produce(&harness, &["z"], 1, seconds(35))).await;
    assert_eq!(harness.owner("b").await, "me");
}

// B16
#[tokio::test(start_paused = true)]
async fn the_results_of_acknowledged_records_fill_their_chunks_although_their_shard_is_at_its_bound() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1_000);
    let subscription = harness.instance("me").subscribe(reliable().max_in_flight(16)).await;
    let results = look_up(items(subscription), 64, |_| millis(500)).map(|row| row.unwrap().ack());
    let sizes: Vec<_> =
        to_end(results.chunks_timeout(300, seconds(60)).map(|chunk| chunk.len()).take(3).collect()).await;
    assert_eq!(sizes, [300; 3]);
}

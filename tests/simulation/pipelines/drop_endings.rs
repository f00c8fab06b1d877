//! Under `ack_on_drop()`, a drop counts only once the program has polled the subscription a second later (A2).

use std::{
    collections::BTreeSet,
    future::ready,
    sync::{Arc, Mutex},
};

use futures::{FutureExt, StreamExt, TryStreamExt, future::BoxFuture, sink};
use tokio::time::{sleep, timeout};

use super::{
    steps::{EACH_ONCE, Item, Items, Transactions, index, items, look_up, run_for, split, tally, to_end, write},
    targets::{Target, plain},
};
use crate::{
    Batch, Commit, DeliveryStreamExt, KinesisError, KinesisStream, Subscription, TryChunkStreamExt,
    simulation::{
        model::harness::{CapturedLogs, Harness, millis, name, names, range, reliable, seconds, take, within},
        positions::exactly_once::sink::Sink,
    },
    util::mutex::lock,
};

fn dropping() -> KinesisStream {
    reliable().ack_on_drop()
}

fn failure() -> KinesisError {
    KinesisError::invalid("table", "missing")
}

/// A table whose writes take 30 to 210 ms, and which may refuse one record.
#[derive(Clone, Default)]
struct Table {
    rows: Arc<Mutex<BTreeSet<String>>>,
    refuses: Option<&'static str>,
}

impl Table {
    async fn write<T>(self, item: crate::Delivery<T>) -> Result<(), KinesisError> {
        sleep(millis(30 * (1 + name(&item)[1..].parse::<u64>().unwrap() % 7))).await;
        if self.refuses == Some(name(&item)) {
            return Err(failure());
        }
        lock(&self.rows).insert(name(&item).to_owned());
        Ok(())
    }

    async fn write_all(self, chunk: Vec<crate::Delivery>) -> Result<(), KinesisError> {
        sleep(millis(400)).await;
        if chunk.iter().any(|item| self.refuses == Some(name(item))) {
            return Err(failure());
        }
        lock(&self.rows).extend(chunk.iter().map(|item| name(item).to_owned()));
        Ok(())
    }
}

type Program = fn(&mut Subscription, Table) -> BoxFuture<'_, Result<(), KinesisError>>;

/// Programs that acknowledge only by dropping. They borrow the subscription, which therefore outlives their records.
const PROGRAMS: [Program; 7] = [
    |records, table| {
        async move {
            while let Some(record) = records.try_next().await? {
                table.clone().write(record).await?;
            }
            Ok(())
        }
        .boxed()
    },
    |records, table| records.try_for_each_concurrent(8, move |record| table.clone().write(record)).boxed(),
    |records, table| {
        records.map_ok(move |record| table.clone().write(record)).try_buffer_unordered(8).try_collect().boxed()
    },
    |records, table| records.map_ok(move |record| table.clone().write(record)).try_buffered(8).try_collect().boxed(),
    |records, table| records.buffer_by_key(8, move |record| table.clone().write(record)).try_collect().boxed(),
    |records, table| {
        let write = |table: Table, record| table.clone().write(record).map(|written| written.map(|()| table));
        records.forward(sink::unfold(table, write)).boxed()
    },
    |records, table| {
        let chunks = records.try_chunks_timeout(16, millis(300));
        chunks.try_for_each_chunk(move |chunk| table.clone().write_all(chunk)).boxed()
    },
];

fn two_shards() -> Harness {
    let harness = Harness::new(&["a", "b"]);
    for shard in ["a", "b"] {
        harness.kinesis.put_keys(shard, &"klmnopqr".repeat(15));
    }
    harness
}

/// The records that a new start gets.
async fn left(harness: &Harness, stream: KinesisStream) -> BTreeSet<String> {
    let mut subscription = harness.instance("next").subscribe(stream).await;
    names(&within(&mut subscription, seconds(30)).await).into_iter().map(str::to_owned).collect()
}

// A2
#[tokio::test(start_paused = true)]
async fn neither_an_error_nor_a_cancellation_loses_a_record() {
    let streams: [fn() -> KinesisStream; 3] = [dropping, || dropping().remember_acks(), || dropping().stop_at_tip()];
    let endings = [(Some("a0"), 99_000), (Some("b77"), 99_000), (Some("a119"), 99_000), (None, 700), (None, 2_900)];
    for (number, program) in PROGRAMS.iter().enumerate() {
        for (stream, (refuses, cancel_at)) in streams.iter().flat_map(|stream| endings.map(|end| (stream, end))) {
            let (harness, table) = (two_shards(), Table { refuses, ..Table::default() });
            let mut subscription = harness.instance("me").subscribe(stream()).await;
            let ended = timeout(millis(cancel_at), program(&mut subscription, table.clone())).await;
            assert!(!matches!(ended, Ok(Ok(()))));
            // The process lives on for a while.
            sleep(seconds(3)).await;
            subscription.close().await;
            let left = left(&harness, reliable().remember_acks()).await;
            let all = ["a", "b"].into_iter().flat_map(|shard| range(shard, 0..120));
            let lost: Vec<_> = all.filter(|name| !lock(&table.rows).contains(name) && !left.contains(name)).collect();
            assert_eq!(lost, [""; 0], "program {number}, {refuses:?}, {cancel_at} ms, {:?}", stream());
        }
    }
}

// A2, B6, L9
#[tokio::test(start_paused = true)]
async fn a_graceful_close_and_the_end_of_a_job_repeat_no_record() {
    for (number, program) in PROGRAMS.iter().enumerate() {
        for is_job in [false, true] {
            let (harness, table, logs) = (two_shards(), Table::default(), CapturedLogs::new());
            let instance = harness.instance("me");
            let mut subscription = if is_job {
                instance.subscribe(dropping().stop_at_tip().drain_timeout(millis(500))).await
            } else {
                instance.subscribe(dropping()).await.close_on(sleep(millis(1_900)))
            };
            to_end(program(&mut subscription, table.clone())).await.unwrap();
            let report = subscription.close().await;
            assert!(report.is_clean() && report.is_complete() == is_job, "program {number}: {report}");
            assert!(is_job || harness.millis() < 4_000, "program {number}: {} ms", harness.millis());
            assert_eq!(logs.with(""), [""; 0], "program {number}");
            let (left, rows) = (left(&harness, reliable()).await, lock(&table.rows).clone());
            assert_eq!((rows.intersection(&left).count(), rows.len() + left.len()), (0, 240), "program {number}");
        }
    }
}

// A2
#[tokio::test(start_paused = true)]
async fn take_while_does_not_acknowledge_the_record_at_which_it_stops() {
    let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
    harness.kinesis.put("a", 10);
    let mut subscription = harness.instance("me").subscribe(dropping()).await;
    let before = (&mut subscription).try_take_while(|record| ready(Ok(name(record) != "a4")));
    before.map_ok(crate::Delivery::ack).try_collect::<()>().await.unwrap();
    let report = subscription.close().await;
    assert_eq!((harness.checkpoint("a").await.as_str(), report.acknowledged, report.left), ("after a3", 4, 6));
    assert_eq!(logs.with("call `ack`").len(), 1);
    assert!(harness.millis() < 2_500);
}

// A2, A5
#[tokio::test(start_paused = true)]
async fn the_wait_holds_back_no_capacity_no_key_and_no_record_of_a_closed_shard() {
    for max_in_flight in [1, 100] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put_keys("a", &"k".repeat(500));
        harness.kinesis.split("a", ["b", "c"]);
        harness.kinesis.put("b", 1);
        let subscription = harness.instance("me").subscribe(dropping().max_in_flight(max_in_flight)).await;
        let mut handled = items(subscription).buffer_by_key(8, |_| ready(Ok::<_, KinesisError>(())));
        assert_eq!((&mut handled).take(500).count().await, 500);
        assert!(harness.millis() < 500, "{} ms", harness.millis());
        handled.try_next().await.unwrap();
        assert!(harness.millis() < 2_000, "the child starts after {} ms", harness.millis());
    }
}

// A2, H1
#[tokio::test(start_paused = true)]
async fn the_end_of_a_shard_is_not_stored_before_its_last_drop_counts() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 3);
    harness.kinesis.split("a", ["b", "c"]);
    let mut subscription = harness.instance("me").subscribe(dropping()).await;
    drop(take(&mut subscription, 3).await);
    sleep(seconds(30)).await;
    assert_eq!(harness.checkpoint("a").await, "at a0");
    within(&mut subscription, millis(100)).await;
    assert_eq!(harness.checkpoint("a").await, "SHARD_END");
}

// A2, A3
#[tokio::test(start_paused = true)]
async fn a_drop_delays_only_the_checkpoints_that_would_pass_it() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 3);
    let mut subscription = harness.instance("me").subscribe(dropping()).await;
    let [first, second, third] = take(&mut subscription, 3).await.try_into().unwrap();
    drop(second);
    assert_eq!((first.commit().await.unwrap(), third.commit().await.unwrap()), (Commit::Stored, Commit::Deferred));
    within(&mut subscription, millis(990)).await;
    sleep(seconds(5)).await;
    assert_eq!(harness.checkpoint("a").await, "after a0");
    within(&mut subscription, millis(1_100)).await;
    assert_eq!(harness.checkpoint("a").await, "after a2");
}

// A2, A9
#[tokio::test(start_paused = true)]
async fn one_dropped_part_makes_its_record_wait() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1);
    let mut subscription = harness.instance("me").subscribe(dropping()).await;
    let mut parts = take(&mut subscription, 1).await.remove(0).split(|_| [0, 1]);
    drop(parts.remove(0));
    parts.remove(0).ack();
    sleep(seconds(5)).await;
    assert_eq!(harness.checkpoint("a").await, "at a0");
    within(&mut subscription, millis(1_100)).await;
    assert_eq!(harness.checkpoint("a").await, "after a0");
}

// A2, A17
#[tokio::test(start_paused = true)]
async fn drops_that_count_are_remembered_behind_an_unsettled_record() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 4);
    let mut subscription = harness.instance("me").subscribe(dropping().remember_acks()).await;
    let [first, second, third, fourth] = take(&mut subscription, 4).await.try_into().unwrap();
    drop((second, third));
    within(&mut subscription, seconds(3)).await;
    drop((fourth, subscription));
    sleep(seconds(1)).await;
    drop(first);
    assert_eq!(Vec::from_iter(left(&harness, reliable().remember_acks()).await), ["a0", "a3"]);
}

// A2, E6
#[tokio::test(start_paused = true)]
async fn a_hand_over_repeats_no_dropped_record() {
    let (harness, handled) = (Harness::new(&["a", "b"]), Mutex::new(Vec::new()));
    let serve = async |owner, after| {
        sleep(seconds(after)).await;
        let subscription = harness.instance(owner).subscribe(dropping()).await;
        items(subscription).for_each(async |item| lock(&handled).push(item.unwrap().payload().clone())).await;
    };
    let produce = async {
        for _ in 0..400 {
            harness.kinesis.put("a", 1);
            harness.kinesis.put("b", 1);
            sleep(millis(100)).await;
        }
    };
    run_for(45, futures::future::join3(serve("one", 0), serve("other", 5), produce)).await;
    assert_eq!((harness.takes().await, lock(&handled).len()), (3, 800));
}

// A2, B6
#[tokio::test(start_paused = true)]
async fn a_job_that_drops_its_records_after_the_end_fails_and_recommends_ack() {
    for acks in [false, true] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 10);
        let subscription = harness.instance("me").subscribe(dropping().stop_at_tip()).await;
        let context = Arc::clone(subscription.context());
        let records: Vec<_> = to_end(subscription.try_collect()).await.unwrap();
        records.into_iter().filter(|_| acks).for_each(crate::Delivery::ack);
        context.close().await;
        let error = context.outcome_at_shutdown().err().map(|error| error.to_string());
        assert_eq!(error.as_ref().map(|error| error.contains("call `ack`")), (!acks).then_some(true), "{error:?}");
        assert_eq!(harness.checkpoint("a").await, if acks { "after a9" } else { "at a0" });
    }
}

// A2, B6
#[tokio::test(start_paused = true)]
async fn a_step_after_take_fails_if_its_last_drops_cannot_count() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 10);
    let subscription = harness.instance("me").subscribe(dropping()).await;
    let odd = items(subscription).try_filter(|item| ready(index(item) % 2 == 1)).take(3);
    let error = to_end(odd.handle(4, async |_: &Item| anyhow::Ok(())).into_future()).await.unwrap_err();
    assert!(error.to_string().contains("call `ack`"), "{error}");
}

// A2, Z4
#[tokio::test(start_paused = true)]
async fn no_position_of_a_sink_passes_a_record_whose_lookup_has_failed() {
    let cases = [0, 1, 3].into_iter().flat_map(|parts| Target::all().into_iter().enumerate().zip([parts; 4]));
    for ((kind, target), parts) in cases {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 10);
        let rows = |items: Items| if parts == 0 { items } else { split(items, parts) };
        let look_up = async |item: Item| {
            let fails = ["a6", "a6/0"].contains(&item.payload().as_str());
            sleep(millis(if fails { 500 } else { 10 })).await;
            if fails { Err(failure()) } else { Ok(item) }
        };
        let failing = |items| rows(items).map_ok(look_up).try_buffer_unordered(64).boxed();
        target.serve(&harness, dropping(), || (), failing).await.unwrap_err();
        target.serve(&harness, dropping(), || (), rows).await.unwrap();
        let expected = if parts == 0 { range("a", 0..10) } else { super::steps::parts(10, parts) };
        assert_eq!(target.tally(&[expected]).await, EACH_ONCE, "{kind}, {parts} parts");
    }
}

// A2, Z4
#[tokio::test(start_paused = true)]
async fn a_filter_that_drops_before_a_sink_delays_it_by_a_second() {
    for (kind, target) in Target::all().into_iter().enumerate() {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 1_000);
        let even = |records| items(records).try_filter(|item| ready(index(item).is_multiple_of(2))).boxed();
        to_end(target.run(&harness, dropping().stop_at_tip(), even)).await.unwrap();
        let expected = range("a", 0..1_000).into_iter().step_by(2).collect();
        assert_eq!(target.tally(&[expected]).await, EACH_ONCE, "{kind}");
        // `run` waits for 5 s at its end.
        assert!(harness.millis() < 8_000, "{kind}: {} ms", harness.millis());
    }
}

/// Writes chunks with their positions, which do not wait for earlier records as those of `process` do.
async fn into_chunks(items: Items, kind: usize, sink: &Sink) -> Result<(), KinesisError> {
    if kind == 0 {
        return items.try_chunks_timeout(100, millis(500)).process_chunks(|chunk| write(sink, &chunk)).await;
    }
    let write = async |batch: Batch<String>| {
        _ = write(sink, &batch).await;
        Ok(())
    };
    if kind == 2 {
        return items.batches(100)?.try_for_each(write).await;
    }
    let chunks = items.try_chunks_timeout(100, millis(500));
    chunks.try_for_each_chunk(|chunk| write(Batch::from_iter(chunk))).await
}

// A2, Z4
#[tokio::test(start_paused = true)]
async fn no_position_of_a_chunk_passes_a_record_whose_lookup_has_failed_behind_a_resequencer() {
    for (kind, is_by_shard) in [(0, true), (0, false), (1, true), (1, false)] {
        let (harness, sink) = (Harness::new(&["a"]), Sink::default());
        harness.kinesis.put("a", 10);
        for fails in [true, false] {
            let look_up = move |item: Item| async move {
                let fails = fails && item.payload() == "a6";
                sleep(millis(if fails { 20 } else { 5 })).await;
                if fails { Err(failure()) } else { Ok(item) }
            };
            let subscription = harness.instance(&fails.to_string()).subscribe(sink.resumes(dropping())).await;
            let records = items(subscription.close_on(sleep(seconds(20))));
            let found = if is_by_shard {
                records.buffer_by_shard(8, look_up).boxed()
            } else {
                records.resequence().map_ok(look_up).try_buffer_unordered(8).boxed()
            };
            assert_eq!(to_end(into_chunks(found, kind, &sink)).await.is_err(), fails);
            sleep(seconds(5)).await;
        }
        assert_eq!(tally(&sink.rows(), &range("a", 0..10)).lost, 0, "{kind}, {is_by_shard}");
    }
}

/// Looks the items up in any order. A lookup that `fails` takes longer than the others.
fn failing_lookup(items: Items, fails: impl Fn(&Item) -> bool + Send + 'static) -> Items {
    let look_up = move |item| {
        let fails = fails(&item);
        sleep(millis(if fails { 200 } else { 5 })).map(move |()| if fails { Err(failure()) } else { Ok(item) })
    };
    items.map_ok(look_up).try_buffer_unordered(64).boxed()
}

// A2, Z4
#[tokio::test(start_paused = true)]
async fn the_position_of_a_failed_write_does_not_cover_a_drop_in_the_retry() {
    let (harness, sink) = (Harness::new(&["a"]), Sink::default());
    harness.kinesis.put("a", 10);
    let subscription = harness.instance("me").subscribe(sink.resumes(dropping())).await;
    let found = failing_lookup(items(subscription), |item| item.payload() == "a3" && item.attempt() > 1);
    let write_retry = |chunk: Vec<Item>| {
        let is_retry = chunk[0].attempt() > 1;
        let batch = Batch::from_iter(chunk);
        if is_retry {
            drop(write(&sink, &batch));
        } else {
            assert_eq!(batch.sink_positions().len(), 1);
            batch.nack();
        }
        ready(Ok::<_, KinesisError>(()))
    };
    to_end(found.try_chunks_timeout(100, millis(500)).try_for_each_chunk(write_retry)).await.unwrap_err();
    assert_eq!(sink.rows().len(), 9);
    sleep(seconds(5)).await;
    let subscription = harness.instance("next").subscribe(sink.resumes(dropping().stop_at_tip())).await;
    to_end(into_chunks(items(subscription), 1, &sink)).await.unwrap();
    assert_eq!(tally(&sink.rows(), &range("a", 0..10)).lost, 0);
}

// A2, Z4
#[tokio::test(start_paused = true)]
async fn a_lookup_that_reads_the_position_of_its_record_is_not_taken_for_the_sink() {
    let reading = |items: Items| {
        failing_lookup(items.resequence().boxed(), |item| {
            _ = item.sink_position();
            item.payload() == "a3"
        })
    };
    for (kind, target) in Target::all().into_iter().enumerate() {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 10);
        target.serve(&harness, dropping(), || (), reading).await.unwrap_err();
        target.serve(&harness, dropping(), || (), plain).await.unwrap();
        assert_eq!(target.tally(&[range("a", 0..10)]).await, EACH_ONCE, "{kind}");
    }
    for kind in 0..3 {
        let (harness, sink) = (Harness::new(&["a"]), Sink::default());
        harness.kinesis.put("a", 10);
        for fails in [true, false] {
            let subscription = harness.instance(&fails.to_string()).subscribe(sink.resumes(dropping())).await;
            let records = items(subscription.close_on(sleep(seconds(20))));
            let found = if fails { reading(records) } else { records };
            assert_eq!(to_end(into_chunks(found, kind, &sink)).await.is_err(), fails);
            sleep(seconds(5)).await;
        }
        assert_eq!(tally(&sink.rows(), &range("a", 0..10)).lost, 0, "chunks of kind {kind}");
    }
}

// A2, Z4
#[tokio::test(start_paused = true)]
async fn rows_that_are_written_beyond_their_position_do_not_keep_the_next_position_back() {
    for (kind, has_parts) in [(1, true), (1, false), (2, true)] {
        let (harness, sink) = (Harness::new(&["a"]), Sink::default());
        harness.kinesis.put("a", 1_000);
        for owner in ["me", "next"] {
            let records = items(harness.instance(owner).subscribe(sink.resumes(dropping().stop_at_tip())).await);
            let takes = |item: &Item| millis(if index(item).is_multiple_of(7) { 30 } else { 1 });
            let rows = if has_parts { split(records, 3) } else { look_up(records, 64, takes) };
            to_end(into_chunks(rows, kind, &sink)).await.unwrap();
            sleep(seconds(5)).await;
        }
        assert_eq!(sink.rows().len(), if has_parts { 3_000 } else { 1_000 }, "{kind}");
    }
}

// A2, Z4
#[tokio::test(start_paused = true)]
async fn a_batch_without_a_position_is_acknowledged_by_a_drop_only_if_it_was_read() {
    let endings: [(fn(Batch), usize); 3] = [
        (drop, 2),
        (|batch| assert_eq!(batch.payloads().count(), 2), 0),
        (|batch| batch.into_iter().for_each(drop), 0),
    ];
    for (end, redelivered) in endings {
        let (harness, sink) = (Harness::new(&["a"]), Sink::default());
        harness.kinesis.put("a", 3);
        let mut subscription = harness.instance("me").subscribe(sink.resumes(dropping())).await;
        let mut first = take(&mut subscription, 3).await;
        let batch = Batch::from_iter(first.split_off(1));
        assert!(batch.sink_positions().is_empty());
        end(batch);
        assert_eq!(within(&mut subscription, seconds(10)).await.len(), redelivered);
    }
}

// A2, B6
#[tokio::test(start_paused = true)]
async fn a_sink_after_take_fails_if_a_drop_keeps_its_rows_back() {
    for drops in [true, false] {
        for (kind, target) in Target::all().into_iter().enumerate() {
            let harness = Harness::new(&["a"]);
            harness.kinesis.put("a", 100);
            let keeps = |item: &Item| index(item).is_multiple_of(2);
            let first_five = |records| match items(records) {
                records if drops => records.try_filter(move |item| ready(keeps(item))).take(5).boxed(),
                records => records.filter_acking(keeps).take(5).boxed(),
            };
            let written = to_end(target.run(&harness, dropping(), first_five)).await;
            let lost = target.tally(&[range("a", 0..10).into_iter().step_by(2).collect()]).await.lost;
            assert_eq!((written.is_err(), lost > 0), (drops, drops), "{kind}: {written:?}");
        }
    }
}

// A2, Z4
#[tokio::test(start_paused = true)]
async fn no_record_of_a_shard_is_written_after_a_failed_write_of_the_one_before() {
    let (harness, sink) = (Harness::new(&["a"]), Sink::default());
    harness.kinesis.put("a", 10);
    let write = |item: Item| {
        let sink = &sink;
        async move {
            let position = item.sink_position();
            if item.payload() == "a3" {
                sleep(millis(20)).await;
                return Err(failure());
            }
            sink.write(&position, vec![(position.clone(), item.payload().clone())]).unwrap();
            Ok(())
        }
    };
    let subscription = harness.instance("me").subscribe(sink.resumes(dropping())).await;
    to_end(items(subscription).buffer_by_shard(8, write).try_collect::<()>()).await.unwrap_err();
    assert_eq!(sink.rows(), range("a", 0..3));
}

// A2, B6, Z4
#[tokio::test(start_paused = true)]
async fn a_job_fails_if_a_drop_keeps_the_last_position_of_its_chunks_back() {
    for (kind, drops) in [(0, true), (0, false), (1, true), (1, false)] {
        let (harness, sink, logs) = (Harness::new(&["a"]), Sink::default(), CapturedLogs::new());
        harness.kinesis.put("a", 300);
        let records = items(harness.instance("me").subscribe(sink.resumes(dropping().stop_at_tip())).await);
        let keeps = |item: &Item| index(item) % 10 != 3;
        let kept = if drops {
            records.try_filter(move |item| ready(keeps(item))).boxed()
        } else {
            records.filter_acking(keeps).boxed()
        };
        let error = to_end(into_chunks(kept, kind, &sink)).await.err().map(|error| error.to_string());
        assert_eq!(error.as_ref().map(|error| error.contains("`filter_acking`")), drops.then_some(true), "{error:?}");
        assert_eq!(logs.with("keeps the sink's position back").len(), usize::from(drops), "{kind}");
        assert_eq!(sink.rows().len(), 270);
    }
}

// A2, A5, Z4
#[tokio::test(start_paused = true)]
async fn a_record_that_is_dropped_after_its_position_was_taken_holds_no_capacity() {
    let (harness, sink) = (Harness::new(&["a"]), Sink::default());
    harness.kinesis.put("a", 100);
    let stream = sink.resumes(dropping().max_in_flight(1).stop_at_tip());
    let write = |item: Item| {
        sink.write(&item.sink_position(), vec![(item.sink_position(), item.payload().clone())]).unwrap();
        ready(Ok::<_, KinesisError>(()))
    };
    let written = items(harness.instance("me").subscribe(stream).await).buffer_by_shard(8, write);
    to_end(written.try_collect::<()>()).await.unwrap();
    assert_eq!(sink.rows().len(), 100);
    assert!(harness.millis() < 3_000, "{} ms", harness.millis());
}

// A2, L9
#[tokio::test(start_paused = true)]
async fn a_close_waits_for_the_poll_that_follows_a_long_call_for_another_shard() {
    let harness = Harness::new(&["a", "b"]);
    harness.kinesis.put("a", 1);
    harness.kinesis.put("b", 1);
    let mut subscription = harness.instance("me").subscribe(dropping()).await.close_on(sleep(seconds(1)));
    for _record in take(&mut subscription, 2).await {
        sleep(seconds(5)).await;
    }
    assert!(to_end(subscription.next()).await.is_none());
    assert!(harness.millis() < 12_000, "{} ms", harness.millis());
    assert_eq!(left(&harness, reliable()).await.len(), 0);
}

// A2, L9
#[tokio::test(start_paused = true)]
async fn a_program_that_writes_at_the_end_of_the_stream_gets_a_quarter_of_the_drain() {
    let harness = two_shards();
    let mut subscription = harness.instance("me").subscribe(dropping()).await.close_on(sleep(seconds(5)));
    let records: Vec<_> = to_end((&mut subscription).try_collect()).await.unwrap();
    sleep(seconds(4)).await;
    records.into_iter().for_each(crate::Delivery::ack);
    assert!(subscription.close().await.is_clean());
    assert_eq!(left(&harness, reliable()).await.len(), 0);
}

// A2, L9
#[tokio::test(start_paused = true)]
async fn a_close_does_not_wait_long_for_a_drop_before_a_sink_that_has_failed() {
    let (harness, table) = (Harness::new(&["a"]), Transactions::default());
    harness.kinesis.put("a", 3);
    let mut subscription = harness.instance("me").subscribe(table.resumes(dropping())).await;
    drop(take(&mut subscription, 3).await);
    subscription.close().await;
    assert!(harness.millis() < 3_000, "{} ms", harness.millis());
}

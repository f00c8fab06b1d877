//! However a program that acknowledges by dropping ends, it has acknowledged only what it wrote (A2).

use std::{
    collections::BTreeSet,
    future::ready,
    sync::{Arc, Mutex},
};

use futures::{FutureExt, StreamExt, TryStreamExt, future::BoxFuture, sink, stream};
use kinesis_stream_seeds::{sampled, scaled};
use tokio::time::{sleep, timeout};

use super::{
    steps::{EACH_ONCE, Item, Items, index, items, look_up, run_for, split, tally, to_end, write},
    targets::Target,
};
use crate::{
    Batch, ChunkStreamExt, Delivery, DeliveryStreamExt, KinesisError, KinesisStream, Subscription, TryChunkStreamExt,
    ack_on_drop,
    simulation::{
        model::harness::{
            CapturedLogs, Harness, in_drop_scope, millis, name, names, range, reliable, seconds, take, within,
        },
        positions::exactly_once::sink::Sink,
    },
    util::mutex::lock,
};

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
    fn write(self, item: Delivery) -> impl Future<Output = Result<(), KinesisError>> {
        ack_on_drop(self.insert(item))
    }

    fn write_all(self, chunk: Vec<Delivery>) -> impl Future<Output = Result<(), KinesisError>> {
        ack_on_drop(self.insert_all(chunk))
    }

    async fn insert(self, item: Delivery) -> Result<(), KinesisError> {
        sleep(millis(30 * (1 + name(&item)[1..].parse::<u64>().unwrap() % 7))).await;
        if self.refuses == Some(name(&item)) {
            return Err(failure());
        }
        lock(&self.rows).insert(name(&item).to_owned());
        Ok(())
    }

    async fn insert_all(self, chunk: Vec<Delivery>) -> Result<(), KinesisError> {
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
    names(&within(&mut subscription, seconds(scaled(15, 30))).await).into_iter().map(str::to_owned).collect()
}

async fn assert_nothing_is_lost(harness: &Harness, table: &Table, case: &str) {
    let left = left(harness, reliable().remember_acks()).await;
    let all = ["a", "b"].into_iter().flat_map(|shard| range(shard, 0..120));
    let lost: Vec<_> = all.filter(|name| !lock(&table.rows).contains(name) && !left.contains(name)).collect();
    assert_eq!(lost, [""; 0], "{case}");
}

// A2
#[tokio::test(start_paused = true)]
async fn an_error_that_waits_in_a_chunk_loses_no_record() {
    let (harness, table) = (two_shards(), Table::default());
    let look_up = async |record: Result<Delivery, KinesisError>| {
        let record = record?;
        if name(&record) == "b0" { Err(failure()) } else { Ok(record) }
    };
    let write = async |chunk: Vec<Result<Delivery, KinesisError>>| {
        for row in chunk {
            table.clone().write(row?).await?;
        }
        Ok::<_, KinesisError>(())
    };
    let records = harness.instance("me").subscribe(reliable()).await;
    let found = records.map(|record| ack_on_drop(look_up(record))).buffer_unordered(64);
    let written = found.chunks_timeout(500, seconds(3)).map(Ok).map_ok(write).try_buffered(2).try_collect::<()>();
    to_end(written).await.unwrap_err();
    assert!(lock(&table.rows).contains("a4"));
    assert_nothing_is_lost(&harness, &table, "").await;
}

// A2
#[tokio::test(start_paused = true)]
async fn an_error_in_an_ordered_buffer_a_task_or_a_timeout_loses_no_record() {
    for case in ["buffered", "task", "timeout"] {
        let (harness, table) = (two_shards(), Table { refuses: Some("b0"), ..Table::default() });
        let write = |record: Delivery| {
            let delay = match name(&record) {
                // The error waits behind this call, while later records fill the buffer.
                "a4" => 3_000,
                "b0" if case == "timeout" => 60_000,
                _ => 0,
            };
            let table = table.clone();
            let call = ack_on_drop(sleep(millis(delay)).then(|()| table.insert(record)));
            match case {
                "buffered" => call.boxed(),
                "task" => tokio::spawn(call).map(Result::unwrap).boxed(),
                _ => timeout(seconds(if delay > 3_000 { 1 } else { 5 }), call)
                    .map(|it| it.map_err(|_| failure())?)
                    .boxed(),
            }
        };
        let records = harness.instance("me").subscribe(reliable()).await;
        to_end(records.map_ok(write).try_buffered(1_000).try_collect::<()>()).await.unwrap_err();
        assert_nothing_is_lost(&harness, &table, case).await;
    }
}

// A2
#[tokio::test(start_paused = true)]
async fn a_service_that_swallows_its_errors_loses_no_record_in_an_outage() {
    let (harness, table) = (Harness::new(&["a"]), Table::default());
    let write = async |record: Delivery| {
        if (10_000..70_000).contains(&harness.millis()) { Err(failure()) } else { table.clone().insert(record).await }
    };
    let records = harness.instance("me").subscribe(reliable()).await.close_on(sleep(seconds(scaled(170, 300))));
    let service = records.map_ok(|record| ack_on_drop(write(record)).map(|_| Ok(()))).try_buffer_unordered(64);
    let produce = async {
        for _ in 0..900 {
            harness.kinesis.put("a", 1);
            sleep(millis(100)).await;
        }
    };
    tokio::join!(service.try_collect::<()>(), produce).0.unwrap();
    assert_eq!(lock(&table.rows).len(), 900);
    assert_eq!(left(&harness, reliable()).await.len(), 0);
}

// A2, B6
#[tokio::test(start_paused = true)]
async fn a_job_may_collect_its_records_write_them_and_drop_them() {
    for collects_inside in [false, true] {
        let (harness, table, logs) = (two_shards(), Table::default(), CapturedLogs::new());
        let records = harness.instance("me").subscribe(reliable().stop_at_tip()).await;
        let context = Arc::clone(records.context());
        if collects_inside {
            ack_on_drop(async { table.clone().insert_all(records.try_collect().await?).await }).await.unwrap();
        } else {
            table.clone().write_all(records.try_collect().await.unwrap()).await.unwrap();
        }
        context.close().await;
        context.outcome_at_shutdown().unwrap();
        assert_eq!((left(&harness, reliable()).await.len(), lock(&table.rows).len()), (0, 240));
        assert_eq!(logs.with("ack_on_drop"), [""; 0]);
    }
}

// A2
#[tokio::test(start_paused = true)]
async fn neither_an_error_nor_a_cancellation_loses_a_record() {
    let streams: [fn() -> KinesisStream; 3] = [reliable, || reliable().remember_acks(), || reliable().stop_at_tip()];
    let endings = [(Some("a0"), 99_000), (Some("b77"), 99_000), (Some("a119"), 99_000), (None, 700), (None, 2_900)];
    for (number, program) in PROGRAMS.iter().enumerate() {
        let cases = streams.iter().flat_map(|stream| endings.map(|end| (stream, end)));
        for (stream, (refuses, cancel_at)) in sampled(PROGRAMS.len(), cases.skip(scaled(number, 0))) {
            let (harness, table) = (two_shards(), Table { refuses, ..Table::default() });
            let mut subscription = harness.instance("me").subscribe(stream()).await;
            let ended = timeout(millis(cancel_at), program(&mut subscription, table.clone())).await;
            assert!(!matches!(ended, Ok(Ok(()))));
            // The process lives on for a while.
            sleep(seconds(3)).await;
            subscription.close().await;
            let case = format!("program {number}, {refuses:?}, {cancel_at} ms, {:?}", stream());
            assert_nothing_is_lost(&harness, &table, &case).await;
        }
    }
}

// A2, B6, L9
#[tokio::test(start_paused = true)]
async fn a_graceful_close_and_the_end_of_a_job_repeat_no_record() {
    for (number, program) in PROGRAMS.iter().enumerate() {
        for is_job in sampled(2, [false, true].into_iter().skip(scaled(number % 2, 0))) {
            let (harness, table, logs) = (two_shards(), Table::default(), CapturedLogs::new());
            let instance = harness.instance("me");
            let mut subscription = if is_job {
                instance.subscribe(reliable().stop_at_tip().drain_timeout(millis(500))).await
            } else {
                instance.subscribe(reliable()).await.close_on(sleep(millis(1_900)))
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

// A2, B6, L9
#[tokio::test(start_paused = true)]
async fn slow_calls_are_acknowledged_after_the_stream_has_ended() {
    let chains: [fn(Items) -> Items; 3] = [
        |items| items,
        |items| items.chunks_timeout(64, seconds(3)).flat_map(stream::iter).boxed(),
        |items| look_up(items, 64, |_| seconds(6)),
    ];
    for ((number, chain), is_job) in chains.iter().enumerate().flat_map(|chain| [(chain, true), (chain, false)]) {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 40);
        let instance = harness.instance("me");
        let subscription = if is_job {
            instance.subscribe(reliable().stop_at_tip()).await
        } else {
            instance.subscribe(reliable()).await.close_on(sleep(seconds(1)))
        };
        let closer = subscription.closer();
        let write = async |_item: Item| {
            sleep(seconds(6)).await;
            Ok(())
        };
        to_end(chain(items(subscription)).try_for_each_concurrent(64, |item| ack_on_drop(write(item)))).await.unwrap();
        let report = closer.close().await;
        assert!(report.is_clean() && report.is_complete() == is_job, "chain {number}: {report}");
        assert_eq!(harness.checkpoint("a").await, "after a39", "chain {number}, {is_job}");
    }
}

// A2, E6
#[tokio::test(start_paused = true)]
async fn a_hand_over_repeats_no_dropped_record() {
    let (harness, handled) = (Harness::new(&["a", "b"]), Mutex::new(Vec::new()));
    let serve = async |owner, after| {
        sleep(seconds(after)).await;
        let subscription = harness.instance(owner).subscribe(reliable()).await;
        let handle = async |item: Result<Item, _>| lock(&handled).push(item.unwrap().payload().clone());
        items(subscription).for_each(|item| in_drop_scope(handle(item))).await;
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
        target.serve(&harness, reliable(), || (), failing).await.unwrap_err();
        target.serve(&harness, reliable(), || (), rows).await.unwrap();
        let expected = if parts == 0 { range("a", 0..10) } else { super::steps::parts(10, parts) };
        assert_eq!(target.tally(&[expected]).await, EACH_ONCE, "{kind}, {parts} parts");
    }
}

/// Writes chunks with their positions, which do not wait for earlier records as those of `process` do.
async fn into_chunks(items: Items, kind: usize, sink: &Sink) -> Result<(), KinesisError> {
    if kind == 0 {
        return items.try_chunks_timeout(100, millis(500)).process_chunks(|chunk| write(sink, &chunk)).await;
    }
    let write = async |batch: Batch<String>| {
        in_drop_scope(async move { _ = write(sink, &batch).await }).await;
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
            let subscription = harness.instance(&fails.to_string()).subscribe(sink.resumes(reliable())).await;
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
    let subscription = harness.instance("me").subscribe(sink.resumes(reliable())).await;
    let found = failing_lookup(items(subscription), |item| item.payload() == "a3" && item.attempt() > 1);
    let write_retry = |chunk: Vec<Item>| {
        let is_retry = chunk[0].attempt() > 1;
        let batch = Batch::from_iter(chunk);
        if is_retry {
            in_drop_scope(async { drop((write(&sink, &batch), batch)) }).now_or_never().unwrap();
        } else {
            assert_eq!(batch.sink_positions().len(), 1);
            batch.nack();
        }
        ready(Ok::<_, KinesisError>(()))
    };
    to_end(found.try_chunks_timeout(100, millis(500)).try_for_each_chunk(write_retry)).await.unwrap_err();
    assert_eq!(sink.rows().len(), 9);
    sleep(seconds(5)).await;
    let subscription = harness.instance("next").subscribe(sink.resumes(reliable().stop_at_tip())).await;
    to_end(into_chunks(items(subscription), 1, &sink)).await.unwrap();
    assert_eq!(tally(&sink.rows(), &range("a", 0..10)).lost, 0);
}

// A2, Z4
#[tokio::test(start_paused = true)]
async fn a_lookup_that_reads_the_position_of_its_record_is_not_taken_for_the_sink() {
    let look_up = async |item: Item| {
        _ = item.sink_position();
        if item.payload() != "a3" {
            return Ok(item);
        }
        drop(item);
        sleep(seconds(2)).await;
        Err(failure())
    };
    let reading = |items: Items| {
        items.resequence().map_ok(move |item| ack_on_drop(look_up(item))).try_buffer_unordered(64).boxed()
    };
    for (kind, target) in Target::all().into_iter().enumerate() {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 10);
        target.serve(&harness, reliable(), || (), reading).await.unwrap_err();
        target.serve(&harness, reliable(), || (), |items| items).await.unwrap();
        assert_eq!(target.tally(&[range("a", 0..10)]).await, EACH_ONCE, "{kind}");
    }
    for kind in 0..3 {
        let (harness, sink) = (Harness::new(&["a"]), Sink::default());
        harness.kinesis.put("a", 10);
        for fails in [true, false] {
            let subscription = harness.instance(&fails.to_string()).subscribe(sink.resumes(reliable())).await;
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
            let records = items(harness.instance(owner).subscribe(sink.resumes(reliable().stop_at_tip())).await);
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
        let mut subscription = harness.instance("me").subscribe(sink.resumes(reliable())).await;
        let mut first = take(&mut subscription, 3).await;
        let batch = Batch::from_iter(first.split_off(1));
        assert!(batch.sink_positions().is_empty());
        in_drop_scope(async { end(batch) }).await;
        assert_eq!(within(&mut subscription, seconds(10)).await.len(), redelivered);
    }
}

// A2, Z4
#[tokio::test(start_paused = true)]
async fn no_record_of_a_shard_is_written_after_a_failed_write_of_the_one_before() {
    let (harness, sink) = (Harness::new(&["a"]), Sink::default());
    harness.kinesis.put("a", 10);
    let write = |item: Item| {
        let sink = &sink;
        ack_on_drop(async move {
            let position = item.sink_position();
            if item.payload() == "a3" {
                sleep(millis(20)).await;
                return Err(failure());
            }
            sink.write(&position, vec![(position.clone(), item.payload().clone())]).unwrap();
            Ok(())
        })
    };
    let subscription = harness.instance("me").subscribe(sink.resumes(reliable())).await;
    to_end(items(subscription).buffer_by_shard(8, write).try_collect::<()>()).await.unwrap_err();
    assert_eq!(sink.rows(), range("a", 0..3));
}

/// Leaves out `a6` in a scope that holds it for two seconds, and then ends with `result`.
fn leaving_out(items: Items, result: fn() -> Result<(), KinesisError>) -> Items {
    let keep = move |item: Item| {
        ack_on_drop(async move {
            if item.payload() != "a6" {
                return Ok(Some(item));
            }
            drop(item);
            sleep(seconds(2)).await;
            result().map(|()| None)
        })
    };
    items.map_ok(keep).try_buffer_unordered(8).try_filter_map(|kept| ready(Ok(kept))).boxed()
}

// A2, Z4
#[tokio::test(start_paused = true)]
async fn no_position_passes_a_record_that_a_scope_holds() {
    let fails = || Err(failure());
    for (kind, target) in Target::all().into_iter().enumerate() {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 10);
        target.serve(&harness, reliable(), || (), |items| leaving_out(items, fails)).await.unwrap_err();
        assert!(target.tally(&[range("a", 0..10)]).await.lost >= 4, "{kind}");
        target.serve(&harness, reliable(), || (), |items| leaving_out(items, || Ok(()))).await.unwrap();
        assert_eq!(target.tally(&[range("a", 0..6), range("a", 7..10)]).await, EACH_ONCE, "{kind}");
    }
    for (kind, is_resequenced) in [0, 1, 2].into_iter().flat_map(|kind| [(kind, false), (kind, true)]) {
        let (harness, sink) = (Harness::new(&["a"]), Sink::default());
        harness.kinesis.put("a", 10);
        for is_first in [true, false] {
            let subscription = harness.instance(&is_first.to_string()).subscribe(sink.resumes(reliable())).await;
            let records = items(subscription.close_on(sleep(seconds(20))));
            let records = if is_resequenced { records.resequence().boxed() } else { records };
            let rows = if is_first { leaving_out(records, fails) } else { records };
            assert_eq!(to_end(into_chunks(rows, kind, &sink)).await.is_err(), is_first);
            sleep(seconds(5)).await;
        }
        assert_eq!(tally(&sink.rows(), &range("a", 0..10)).lost, 0, "chunks of kind {kind}, {is_resequenced}");
    }
}

//! A close has one deadline, whatever hangs or is slow (L9, B9).

use std::{
    convert::Infallible,
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use futures::{FutureExt, StreamExt, TryStreamExt, channel::mpsc, future::join, stream};
use kinesis_stream_seeds::scaled;
use tokio::time::{Duration, Instant, sleep};

use super::steps::{Bucket, EACH_ONCE, Item, Items, Transactions, files, index, items, look_up, tally, to_end};
use crate::{
    Delivery, DeliveryStreamExt, FailureKind, HandlerError, KinesisError, KinesisStream,
    simulation::{
        model::{
            harness::{CapturedLogs, Harness, horizon, millis, range, seconds, works},
            script::{Fault, Rule},
            scripted_service::ServiceOp,
            scripted_table::TableOp,
        },
        sinks::database::during,
    },
    sinks::archive::Archive,
    subscription::{signals::ShutdownListener, start::start},
    testing,
};

/// The default `drain_timeout` plus 5 s, in milliseconds.
const DEADLINE: u128 = 25_000;

/// Hangs for the tenth record of a shard.
async fn hang(item: &Item) -> Result<(), Infallible> {
    if index(item) == 9 {
        pending::<()>().await;
    }
    Ok(())
}

async fn hang_in_batch(items: &[Item]) -> Result<(), Infallible> {
    for item in items {
        hang(item).await?;
    }
    Ok(())
}

fn shard_names(count: usize) -> Vec<String> {
    (0..count).map(|shard| format!("s{shard:04}-")).collect()
}

fn harness_of(shards: &[String], records: usize) -> Harness {
    let harness = Harness::new(&shards.iter().map(String::as_str).collect::<Vec<_>>());
    for shard in shards {
        harness.kinesis.put(shard, records);
    }
    harness
}

// L9
#[tokio::test(start_paused = true)]
async fn a_close_keeps_its_deadline_while_the_lease_store_is_unreachable() {
    for (drain, hangs) in [(20, false), (20, true), (2, false), (2, true)] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 10);
        let instance = harness.instance("me");
        let records = instance.subscribe(horizon().drain_timeout(seconds(drain))).await;
        if hangs {
            instance.table.script.plan(Rule::everything(), Fault::Hang);
        } else {
            instance.table.fail(Rule::everything());
        }
        let handled = records
            .close_on(sleep(millis(100)))
            .handle(16, async |_| sleep(millis(500)).map(Ok::<_, Infallible>).await);
        let error = to_end(handled).await.unwrap_err();
        assert!(matches!(error, KinesisError::Store { action: "closing", .. }), "{error}");
        assert!(harness.millis() <= u128::from(drain + 5) * 1_000, "{} ms", harness.millis());
    }
}

// L9
#[tokio::test(start_paused = true)]
async fn a_close_keeps_its_deadline_while_takes_hang() {
    let harness = Harness::new(&["a"]);
    let instance = harness.instance("me");
    instance.table.script.plan(Rule::on(TableOp::Take).always(), Fault::Hang);
    let context =
        instance.context(horizon().renew_interval(seconds(30)).lease_ttl(seconds(90)).drain_timeout(seconds(1)));
    let started = start(Arc::clone(&context)).map(|started| started.map(|records| (records, harness.millis())));
    let (started, _) = join(started, sleep(seconds(2)).then(|()| context.close())).await;
    assert_eq!((started.unwrap().1, harness.millis()), (2_000, 2_000 + 1_000 + 4_500));
}

// L9
#[tokio::test(start_paused = true)]
async fn a_slow_lease_store_gets_the_checkpoints_of_1000_shards_before_the_deadline() {
    let harness = harness_of(&shard_names(1_000), 1);
    let instance = harness.instance("me");
    let stream = horizon().drain_timeout(Duration::ZERO).checkpoint_interval(seconds(60)).lease_ttl(seconds(60));
    let mut records = instance.subscribe(stream).await;
    records.by_ref().take(1_000).for_each(async |record| record.unwrap().ack()).await;
    instance.table.script.plan(Rule::everything(), Fault::Delay(millis(500)));
    let begun = harness.millis();
    assert_eq!(records.close().await.unsaved, []);
    assert!(harness.millis() - begun <= 5_000, "{} ms", harness.millis() - begun);
}

// L9, Z5
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn an_archive_of_1000_shards_keeps_the_deadline_and_the_next_start_writes_the_rest() {
    // Both sizes exceed the requests that an archive makes at once, so some shards are left.
    let (shards, bucket) = (shard_names(scaled(550, 1_000)), Bucket::default());
    let harness = harness_of(&shards, 1);
    let archive = bucket.slow_archive(seconds(1));
    let records = harness.instance("me").subscribe(archive.resume(horizon())).await;
    let records = records.close_on(sleep(seconds(40)));
    let begun = harness.millis() + 40_000;
    to_end(archive.write(items(records), files(600))).await.unwrap();
    assert!(harness.millis() - begun <= DEADLINE, "{} ms", harness.millis() - begun);
    assert!((1..shards.len()).contains(&bucket.rows().await.len()));

    let archive = bucket.archive();
    let records = harness.instance("next").subscribe(archive.resume(horizon().stop_at_tip())).await;
    to_end(archive.write(items(records), files(600))).await.unwrap();
    let expected: Vec<_> = shards.iter().flat_map(|shard| range(shard, 0..1)).collect();
    assert_eq!(tally(&bucket.rows().await, &expected), EACH_ONCE);
}

/// Where a call hangs.
#[derive(Clone, Copy, Debug)]
enum Hung {
    Process,
    Transaction,
    BufferByKey,
    MapRetrying,
    BeforeProcess,
    BeforeTransactions,
    BeforeArchive,
    BeforeBufferByKey,
    BeforeMapRetrying,
}

impl Hung {
    const ALL: [Self; 9] = [
        Self::Process,
        Self::Transaction,
        Self::BufferByKey,
        Self::MapRetrying,
        Self::BeforeProcess,
        Self::BeforeTransactions,
        Self::BeforeArchive,
        Self::BeforeBufferByKey,
        Self::BeforeMapRetrying,
    ];

    async fn run(self, subscribe: impl AsyncFnOnce(KinesisStream) -> Items) -> Result<(), KinesisError> {
        let (table, archive) = (Transactions::default(), Bucket::default().archive());
        let stream = match self {
            Self::Transaction | Self::BeforeTransactions => table.resumes(horizon()),
            Self::BeforeArchive => archive.resume(horizon()),
            _ => horizon(),
        };
        self.consume(subscribe(stream).await, table, archive).await
    }

    async fn consume(self, items: Items, table: Transactions, archive: Archive) -> Result<(), KinesisError> {
        let hour = Duration::from_hours(1);
        let looked_up = |items| look_up(items, 4, move |_| hour);
        match self {
            Self::Process => items.batches(5)?.process(1, async |batch| hang_in_batch(batch.deliveries()).await).await,
            Self::Transaction => {
                let sink = table.sink.timeout(hour)?;
                sink.write(items, async |_, rows| hang_in_batch(rows).await.map_err(|never| match never {})).await
            }
            Self::BufferByKey => {
                let acked = items.buffer_by_key(1, async |item| Ok(hang(&item).await.map(|()| item.ack())));
                acked.try_for_each(async |_| Ok(())).await
            }
            Self::MapRetrying => items.map_retrying(1, hang).timeout(hour).map_ok(Delivery::ack).try_collect().await,
            Self::BeforeProcess => looked_up(items).batches(5)?.process(1, async |_| Ok::<_, Infallible>(())).await,
            Self::BeforeTransactions => table.write(looked_up(items), |_| Ok(())).await,
            Self::BeforeArchive => archive.write(looked_up(items), files(60)).await,
            Self::BeforeBufferByKey => {
                looked_up(items).buffer_by_key(1, async |item| Ok(item)).map_ok(Delivery::ack).try_collect().await
            }
            Self::BeforeMapRetrying => looked_up(items).map_retrying(1, hang).map_ok(Delivery::ack).try_collect().await,
        }
    }
}

// L9
#[tokio::test(start_paused = true)]
async fn each_sink_and_step_of_the_library_cancels_a_call_that_outlasts_the_drain() {
    let mut late = Vec::new();
    for hung in Hung::ALL {
        let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
        harness.kinesis.put("a", 20);
        let subscribe =
            async |stream| items(harness.instance("me").subscribe(stream).await.close_on(sleep(seconds(5))));
        match tokio::time::timeout(seconds(30), Box::pin(hung.run(subscribe))).await {
            Ok(result) => {
                result.unwrap();
                assert_eq!((harness.millis() / 1_000, harness.owner("a").await.as_str()), (25, ""), "{hung:?}");
                assert_eq!(logs.with("the drain ran out").len(), 1, "{hung:?}");
            }
            Err(_) => late.push(hung),
        }
    }
    assert!(late.is_empty(), "{late:?}");
}

// L9
#[tokio::test(start_paused = true)]
async fn a_signal_ends_a_hung_pipeline_whose_subscription_has_failed_before() {
    for hung in [Hung::BeforeProcess, Hung::BeforeTransactions, Hung::BeforeArchive, Hung::BeforeMapRetrying] {
        let (harness, listener) = (Harness::new(&["a"]), ShutdownListener::new());
        harness.kinesis.put("a", 20);
        let subscribe = async |stream| {
            let records = harness.instance("me").subscribe(stream).await;
            listener.register(records.context());
            items(records)
        };
        let events = async {
            harness.until(3_000).await;
            harness.kinesis.delete();
            harness.until(120_000).await;
            listener.on_signal();
        };
        _ = join(to_end(hung.run(subscribe)), events).await;
        assert_eq!(harness.millis() / 1_000, 140, "{hung:?}");
    }
}

// L9
#[tokio::test(start_paused = true)]
async fn a_second_signal_ends_work_that_follows_an_ack() {
    let (harness, listener) = (Harness::new(&["a"]), ShutdownListener::new());
    harness.kinesis.put("a", 1);
    let records = harness.instance("me").subscribe(horizon()).await;
    listener.register(records.context());
    let notified = items(records).buffer_by_key(2, async |item| {
        item.ack();
        pending().await
    });
    let send = async {
        for second in [1, 3] {
            harness.until(second * 1_000).await;
            listener.on_signal();
        }
    };
    join(to_end(notified.try_collect::<()>()), send).await.0.unwrap();
    assert_eq!(harness.millis(), 3_000);
}

// L9
#[tokio::test(start_paused = true)]
async fn the_close_of_one_merged_subscription_leaves_a_quiet_one_running() {
    for has_step in [false, true] {
        let (one, other) = (Harness::new(&["a"]), Harness::new(&["b"]));
        one.kinesis.put("a", 10);
        let closed = items(one.instance("me").subscribe(horizon()).await.close_on(sleep(seconds(5))));
        let mut merged = stream::select(closed, items(other.instance("me").subscribe(horizon()).await)).boxed();
        if has_step {
            let look_up = async |item: &Item| hang(item).await.map(|()| item.payload().clone());
            merged = merged.map_retrying(8, look_up).timeout(Duration::from_hours(1)).boxed();
        }
        let later = async {
            one.until(60_000).await;
            other.kinesis.put("b", 5);
            one.until(70_000).await;
        };
        during(merged.handle(8, hang), later).await;
        assert_eq!(other.checkpoint("b").await, "after b4");
    }
}

// B9
#[tokio::test(start_paused = true)]
async fn handle_returns_at_once_for_the_deliveries_of_a_test() {
    let (began, (delivery, _verdict)) = (Instant::now(), testing::delivery("quake").build());
    let deliveries = stream::iter([Ok::<_, KinesisError>(delivery)]);
    to_end(deliveries.handle(1, async |_| Ok::<_, Infallible>(()))).await.unwrap();
    assert!(began.elapsed() < seconds(1));
}

// L9
#[tokio::test(start_paused = true)]
async fn work_that_follows_an_ack_has_the_whole_drain() {
    let (harness, done) = (Harness::new(&["a"]), AtomicUsize::new(0));
    harness.kinesis.put_keys("a", "kl");
    let records = harness.instance("me").subscribe(horizon()).await.close_on(sleep(seconds(1)));
    let notified = items(records).buffer_by_key(2, async |item| {
        item.ack();
        sleep(seconds(15)).await;
        Ok(done.fetch_add(1, Relaxed))
    });
    to_end(notified.try_for_each(async |_| Ok(()))).await.unwrap();
    assert_eq!(done.into_inner(), 2);
}

// L9
#[tokio::test(start_paused = true)]
async fn a_sink_behind_a_channel_outlives_a_subscription_that_closes_or_is_dropped() {
    let (harness, rows) = (Harness::new(&["a"]), AtomicUsize::new(0));
    let (sender, receiver) = mpsc::unbounded::<Result<Item, KinesisError>>();
    let written = receiver.batches(10).unwrap().process(1, async |batch| {
        // The calls for the first subscription outlast its drain.
        sleep(seconds(if harness.millis() < 1_000 { 30 } else { 3 })).await;
        rows.fetch_add(batch.len(), Relaxed);
        Ok::<_, Infallible>(())
    });
    let supervisor = async {
        for is_dropped in [false, true, false] {
            harness.kinesis.put("a", 5);
            let records = harness.instance("me").subscribe(horizon()).await;
            let records = if is_dropped {
                items(records).take_until(sleep(seconds(1))).boxed()
            } else {
                items(records.close_on(sleep(seconds(1))))
            };
            records.map(Ok).forward(sender.clone()).await.unwrap();
            sleep(seconds(60)).await;
        }
    };
    during(written, supervisor).await;
    assert_eq!((rows.into_inner(), harness.checkpoint("a").await.as_str()), (5 + 10 + 10, "after a9"));
}

// B9
#[tokio::test(start_paused = true)]
async fn handle_closes_when_its_input_ends_although_a_call_hangs() {
    for (slots, input) in [(1, "take_until"), (8, "take_until"), (8, "take"), (8, "map_retrying")] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 20);
        let records = items(harness.instance("me").subscribe(horizon()).await);
        let records = match input {
            "take" => stream::once(sleep(seconds(5))).filter_map(async |()| None).chain(records.take(20)).boxed(),
            "take_until" => records.take_until(sleep(seconds(5))).boxed(),
            _ => {
                let look_up = async |item: &Item| hang(item).await.map(|()| item.payload().clone());
                records.take_until(sleep(seconds(5))).map_retrying(8, look_up).boxed()
            }
        };
        // `take` marks a job, whose hung record is an error, and `take_until` the stop of a service (B6).
        assert_eq!(to_end(records.handle(slots, hang)).await.is_err(), input == "take");
        let left = (harness.millis() / 1_000, harness.checkpoint("a").await, harness.owner("a").await);
        assert!(left.0 <= 25 && (left.1.as_str(), left.2.as_str()) == ("after a8", ""), "{input}: {left:?}");
    }
}

// B9
#[tokio::test(start_paused = true)]
async fn handle_finishes_all_that_take_or_take_until_has_let_through() {
    for (is_taken, expected) in [(true, 500), (false, 1_000)] {
        let (harness, handled) = (Harness::new(&["a"]), AtomicUsize::new(0));
        harness.kinesis.put_keys("a", &"k".repeat(1_000));
        let records = harness.instance("me").subscribe(horizon()).await;
        let records = if is_taken { records.take(500).boxed() } else { records.take_until(sleep(seconds(1))).boxed() };
        let calls = records.handle(8, async |_| {
            sleep(millis(200)).await;
            handled.fetch_add(1, Relaxed);
            Ok::<_, Infallible>(())
        });
        to_end(calls.in_key_order()).await.unwrap();
        let handled = handled.into_inner();
        assert_eq!(handled, expected);
        assert_eq!(harness.checkpoint("a").await, format!("after a{}", handled - 1));
    }
}

// L9
#[tokio::test(start_paused = true)]
async fn process_gives_up_a_call_that_hangs_after_its_input_has_ended_and_finishes_slow_ones_after_take() {
    let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
    harness.kinesis.put("a", 20);
    let records = items(harness.instance("me").subscribe(horizon()).await).take_until(sleep(seconds(5)));
    to_end(records.batches(5).unwrap().process(1, async |batch| hang_in_batch(batch.deliveries()).await))
        .await
        .unwrap();
    assert_eq!((harness.millis() / 1_000, logs.with("the drain ran out").len()), (25, 1));

    let (harness, rows) = (Harness::new(&["a"]), AtomicUsize::new(0));
    harness.kinesis.put("a", 20);
    let records = items(harness.instance("me").subscribe(horizon()).await).take(20);
    let written = records.batches(5).unwrap().process(2, async |batch| {
        sleep(seconds(30)).await;
        rows.fetch_add(batch.len(), Relaxed);
        Ok::<_, Infallible>(())
    });
    to_end(written).await.unwrap();
    assert_eq!(rows.into_inner(), 20);
}

// L9, A7
#[tokio::test(start_paused = true)]
async fn a_drain_that_runs_out_for_a_dead_letter_names_its_destination() {
    for hangs in [false, true] {
        let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
        harness.kinesis.put("a", 1);
        let instance = harness.instance("me");
        if hangs {
            instance.service.script.plan(Rule::on(ServiceOp::PutRecord).always(), Fault::Hang);
        } else {
            instance.service.fail(Rule::on(ServiceOp::PutRecord).always(), FailureKind::Unreachable);
        }
        let records = instance
            .subscribe(horizon().dead_letter("quakes-dead").sink_check(works))
            .await
            .close_on(sleep(seconds(1)));
        to_end(records.handle(8, async |_| Err(HandlerError::reject("malformed")))).await.unwrap();
        let lines = logs.with("the drain ran out");
        assert!(matches!(&lines[..], [line] if line.contains("quakes-dead") && !line.contains("leaving")), "{lines:?}");
    }
}

// E3
#[tokio::test(start_paused = true)]
async fn a_start_after_a_kill_says_that_it_waits_for_the_old_leases() {
    let (harness, logs) = (Harness::new(&["a", "b"]), CapturedLogs::at(tracing::Level::INFO));
    let old = harness.instance("old");
    old.die(old.subscribe(horizon()).await);
    assert_eq!(logs.with("expire"), [""; 0]);
    let _records = harness.instance("new").subscribe(horizon()).await;
    let said = logs.with("expire");
    assert!(matches!(&said[..], [line] if line.contains("shards=2") && line.contains("10s")), "{said:?}");
    sleep(seconds(60)).await;
    assert_eq!((logs.with("waits for").len(), harness.owner("a").await.as_str()), (1, "new"));
}

// L9
#[tokio::test(start_paused = true)]
async fn a_signal_ends_a_sink_although_a_step_hangs_for_a_record_that_a_seek_has_superseded() {
    let (harness, archive, listener) = (Harness::new(&["a"]), Bucket::default().archive(), ShutdownListener::new());
    harness.kinesis.put("a", 1);
    let context = harness.instance("me").context(archive.resume(horizon()));
    listener.register(&context);
    let records = start(context).await.unwrap();
    let seeker = records.seeker();
    let script = async {
        sleep(seconds(5)).await;
        seeker.seek(crate::KinesisPosition::latest()).await.unwrap();
        listener.on_signal();
        harness.millis()
    };
    let (written, begun) =
        join(to_end(archive.write(look_up(items(records), 8, |_| seconds(900)), files(1))), script).await;
    written.unwrap();
    assert!(harness.millis() - begun <= DEADLINE, "{} ms", harness.millis() - begun);
}

// L9, B1
#[tokio::test(start_paused = true)]
async fn a_closing_step_starts_no_record_behind_those_that_it_has_given_back() {
    let (harness, handled) = (Harness::new(&["a"]), AtomicUsize::new(0));
    harness.kinesis.put("a", 6);
    let records = harness.instance("me").subscribe(horizon()).await.close_on(sleep(millis(500)));
    let looked_up = look_up(items(records), 64, |item| seconds(if index(item) == 5 { 3 } else { 0 }));
    let notified = looked_up.handle(2, async |_| {
        handled.fetch_add(1, Relaxed);
        sleep(seconds(1)).map(Ok::<_, Infallible>).await
    });
    to_end(notified).await.unwrap();
    let rest = harness.instance("next").subscribe(horizon().stop_at_tip()).await;
    assert_eq!(handled.into_inner() + rest.map_ok(Delivery::ack).count().await, 6);
}

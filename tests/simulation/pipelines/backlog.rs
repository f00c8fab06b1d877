//! Catching up within the quotas of a shard: how fast, and with how much memory (A5, R7).

use std::{
    cell::Cell,
    future::ready,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt, future::LocalBoxFuture};
use kinesis_stream_seeds::{sampled, scaled};
use object_store::{
    memory::InMemory,
    throttle::{ThrottleConfig, ThrottledStore},
};
use tokio::time::{Duration, sleep};

use crate::{
    BatchFailures, DatabaseSink, Delivery, DeliveryStreamExt, FailureKind, FanOut, KinesisError, KinesisStream,
    StatsHandle,
    adapters::chunks::ChunkStreamExt,
    commit_all,
    simulation::{
        model::{
            counted_listings::CountedListings,
            harness::{CapturedLogs, Harness, Instance, horizon, latest, millis, seconds},
            quotas::{BYTES_PER_SECOND, Quotas},
            script::{Fault, Rule},
            scripted_service::ServiceOp,
        },
        positions::exactly_once::sink::Sink,
        sinks::database::during,
    },
    sinks::archive::{Archive, EncodeError, Encoder, Files},
};

const MIB: usize = 1 << 20;

/// The default of `max_buffered_bytes`, and the largest page.
const BOUND: usize = 64 * MIB;
const PAGE: usize = 10 * MIB;

type Pipeline = (StatsHandle, LocalBoxFuture<'static, Result<(), KinesisError>>);

/// An instance on a stream in which each shard lags by so many records of this size.
fn backlog(shards: usize, records: usize, bytes: usize) -> Instance {
    backlog_of(shards, &[(records, bytes)])
}

/// A backlog that takes more than 400 MiB unless a bound holds.
fn beyond_400_mib() -> Instance {
    let (shards, records, bytes) = scaled((50, 300, 50_000), (100, 1_500, 10_000));
    backlog(shards, records, bytes)
}

/// A backlog with several runs of records, each with their number and size.
fn backlog_of(shards: usize, runs: &[(usize, usize)]) -> Instance {
    let names: Vec<String> = (0..shards).map(|n| format!("{n:04}-")).collect();
    let harness = Harness::new(&names.iter().map(String::as_str).collect::<Vec<_>>());
    for &(records, bytes) in runs {
        let data = Bytes::from(vec![b'.'; bytes]);
        for shard in &names {
            (0..records).for_each(|_| harness.kinesis.put_data(shard, data.clone()));
        }
    }
    let me = harness.instance("me");
    me.service.apply_quotas();
    me
}

/// A file of zeros that is as large as its records. The test never touches its memory.
struct Blank(usize);

impl Encoder<Bytes> for Blank {
    fn extension(&self) -> &'static str {
        "bin"
    }

    fn add(&mut self, item: &Delivery) -> Result<usize, EncodeError> {
        self.0 += item.payload().len();
        Ok(item.payload().len())
    }

    fn finish(self) -> Result<Vec<u8>, EncodeError> {
        Ok(vec![0; self.0])
    }
}

fn files() -> Files<Bytes, Blank> {
    Files::new(|| Blank(0))
}

/// The archive, on a store whose puts take this long once the shards are claimed.
async fn archive(me: &Instance, stream: KinesisStream, files: Files<Bytes, Blank>, delay: Duration) -> Pipeline {
    let store = Arc::new(ThrottledStore::new(InMemory::new(), ThrottleConfig::default()));
    let archive = Archive::new(Arc::clone(&store) as Arc<_>, "");
    let records = me.subscribe(archive.resume(stream)).await;
    store.config_mut(|config| config.wait_put_per_call = delay);
    (records.stats_handle(), async move { archive.write(records, files).await }.boxed_local())
}

/// The pipeline of the example `postgres`, with inserts that take this long.
async fn database(me: &Instance, delay: Duration) -> Pipeline {
    let sink = DatabaseSink::new(Sink::default());
    let records = me.subscribe(sink.resume(horizon())).await;
    let stats = records.stats_handle();
    let written = async move {
        let items = records.map_retrying(64, async |_| Ok::<_, KinesisError>(()));
        sink.write(items, async move |_, _| sleep(delay).map(Ok).await).await
    };
    (stats, written.boxed_local())
}

/// A pipeline like that of the README, which also commits each chunk.
async fn quickstart(me: &Instance) -> Pipeline {
    let records = me.subscribe(horizon()).await;
    let stats = records.stats_handle();
    let chunks = records.map(ready).buffer_unordered(64).chunks_timeout(500, millis(50));
    let commit = async |chunk: Vec<_>| commit_all(chunk.into_iter().collect::<Result<Vec<_>, _>>()?).await.map(drop);
    (stats, chunks.map(Ok).try_for_each(commit).boxed_local())
}

/// Batches of 1,000, which make the reads as large, into a sink that takes this long.
async fn batches(me: &Instance, delay: Duration) -> Pipeline {
    let records = me.subscribe(horizon()).await;
    let stats = records.stats_handle();
    let write = move |_| sleep(delay).map(|()| Ok::<_, KinesisError>(BatchFailures::none()));
    (stats, async move { records.batches_by_shard(1_000)?.process(8, write).await }.boxed_local())
}

/// The most bytes that the library has counted.
#[derive(Clone, Copy, Debug, Default)]
struct Peak {
    unread: usize,
    all: usize,
}

#[expect(clippy::future_not_send, reason = "a simulation runs on one thread")]
async fn peak((stats, pipeline): Pipeline, time: Duration) -> Peak {
    let sample = async {
        let mut peak = Peak::default();
        for _ in 0..200 {
            sleep(time / 200).await;
            let stats = stats.snapshot();
            peak.unread = peak.unread.max(stats.bytes_held);
            peak.all = peak.all.max(stats.bytes_held + stats.bytes_kept + stats.archive_bytes);
        }
        peak
    };
    during(pipeline.map(Result::unwrap), sample).await
}

// A5
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn an_archive_catches_up_within_400_mib_and_a_lower_bound_takes_less() {
    let run = async |files, delay, time| {
        let me = beyond_400_mib();
        peak(archive(&me, horizon(), files, delay).await, seconds(time)).await
    };
    let fast = run(files(), millis(100), 6).await;
    let slow = run(files(), seconds(1), 12).await;
    let hung = run(files(), seconds(3_600), scaled(60, 300)).await;
    let lower = run(files().max_total_bytes(128 * MIB), seconds(1), 12).await;
    let peaks = [fast, slow, hung, lower];
    assert!(peaks.iter().all(|peak| peak.all < 400 * MIB && peak.unread <= 2 * BOUND), "{peaks:?}");
    assert!(lower.all < slow.all, "{peaks:?}");
}

// A5
#[tokio::test(start_paused = true)]
async fn batches_and_transactions_catch_up_within_400_mib_however_slow_their_sink_is() {
    let mut peaks = Vec::new();
    let sinks = [(seconds(1), seconds(8)), (seconds(3_600), seconds(scaled(20, 600)))];
    for (delay, time) in sinks.into_iter().skip(scaled(1, 0)) {
        // A database on which even one record keeps timing out ends the pipeline with `Lasting`, after two minutes.
        peaks.push(peak(database(&beyond_400_mib(), delay).await, time.min(seconds(120))).await);
        peaks.push(peak(batches(&beyond_400_mib(), delay).await, time).await);
    }
    assert!(peaks.iter().all(|peak| peak.all < 400 * MIB), "{peaks:?}");
}

// A5, R11
#[tokio::test(start_paused = true)]
async fn the_pages_of_stalled_shards_stay_near_the_bound_and_a_warning_says_why_others_wait() {
    // A poll is cut so small that no read waits for long. An event of enhanced fan-out cannot be cut.
    let (fan_out, logs) = (horizon().fan_out(FanOut::registered("backlog")), CapturedLogs::new());
    for (stream, warnings) in sampled(2, [(horizon(), 0), (horizon().read_limit(100), 0), (fan_out, 1)]) {
        let me = backlog(if warnings == 0 { scaled(25, 100) } else { 100 }, 300, 100_000);
        let records = me.subscribe(stream.max_in_flight(1)).await;
        let stats = records.stats_handle();
        let keep_all = records.try_collect::<Vec<_>>().map(|kept| kept.map(drop));
        let peak = peak((stats, keep_all.boxed_local()), seconds(scaled(100, 280))).await;
        assert!(peak.unread <= 2 * BOUND + 4 * PAGE, "{peak:?}");
        assert_eq!(logs.with("reads wait for room").len(), warnings);
    }
}

// A5
#[tokio::test(start_paused = true)]
async fn a_shard_keeps_its_pace_while_the_pages_of_stalled_shards_exceed_the_bound() {
    let me = backlog(12, 200, 100_000);
    let records = me.subscribe(horizon().read_limit(10).max_in_flight(1).max_buffered_bytes(4 * MIB)).await;
    let (mut stalled, acked) = (Vec::new(), Cell::new(0));
    let settle = |record: Delivery| {
        if record.shard().as_str() == "0011-" {
            acked.set(acked.get() + 1);
            record.ack();
        } else {
            stalled.push(record);
        }
        ready(Ok(()))
    };
    // The 20 MB of the shard take ten seconds.
    during(records.try_for_each(settle), sleep(seconds(40))).await;
    assert_eq!((acked.get(), stalled.len()), (200, 11));
}

// A5, R7
#[tokio::test(start_paused = true)]
async fn many_stalled_shards_with_large_pages_do_not_starve_the_others() {
    let me = backlog(30, 2_500, 10_000);
    let records = me.subscribe(horizon().read_limit(1_000).max_in_flight(100)).await;
    let (stats, mut stalled, acked) = (records.stats_handle(), Vec::new(), Cell::new(0));
    let settle = |record: Delivery| {
        if record.shard().as_str() >= "0027-" {
            acked.set(acked.get() + 1);
            record.ack();
        } else {
            stalled.push(record);
        }
        ready(Ok(()))
    };
    during(records.try_for_each(settle), sleep(seconds(60))).await;
    assert_eq!((acked.get(), stalled.len()), (3 * 2_500, 27 * 100));
    assert!(stats.snapshot().bytes_held < 2 * BOUND);
}

// A5
#[tokio::test(start_paused = true)]
async fn records_of_100_shards_that_lag_may_become_100_times_larger_within_twice_the_bound() {
    let shards = scaled(20, 100);
    let me = backlog_of(shards, &[(1_500, 1_000), (300, 100_000)]);
    let records = me.subscribe(horizon()).await;
    let (stats, large) = (records.stats_handle(), Arc::new(AtomicUsize::new(0)));
    let count = Arc::clone(&large);
    let consume = records.try_for_each(move |record| {
        let count = Arc::clone(&count);
        async move {
            if record.payload().len() > 1_000 {
                count.fetch_add(1, Relaxed);
                sleep(millis(1)).await;
            }
            record.ack();
            Ok(())
        }
    });
    let peak = peak((stats, consume.boxed_local()), seconds(scaled(30, 80))).await;
    assert!(peak.unread <= 2 * BOUND && large.load(Relaxed) == shards * 300, "{peak:?}, {large:?}");
}

// A5
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn records_that_become_larger_in_all_shards_at_once_take_at_most_twice_the_bound() {
    let me = backlog_of(100, &[(1_100, 100), (1_500, 10_000)]);
    // Every shard has read its small records by the time that the first large page arrives.
    me.service.script.plan(Rule::on(ServiceOp::GetRecords).after(100), Fault::Delay(seconds(4)));
    let records = me.subscribe(horizon().max_in_flight(1_200)).await;
    let stats = records.stats_handle();
    let keep_all = records.try_collect::<Vec<_>>().map(|kept| kept.map(drop));
    let peak = peak((stats, keep_all.boxed_local()), seconds(10)).await;
    assert!((BOUND..2 * BOUND).contains(&peak.unread), "{peak:?}");
}

// R7
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn small_records_are_read_at_the_quota_of_their_shard_without_a_throttle() {
    let mut shares = Vec::new();
    for (bytes, records, least) in sampled(3, [(100, 60_000, 85), (300, 20_000, 85), (1_000, 10_000, 95)]) {
        for sink in sampled(2, ["quickstart", "database", "archive"]) {
            // An archive settles nothing for a minute, so its backlog is longer than the bounds on deliveries.
            let me = backlog(1, if sink == "archive" { 2 * records } else { records }, bytes);
            let (_, pipeline) = match sink {
                "quickstart" => quickstart(&me).await,
                "database" => database(&me, millis(20)).await,
                _ => archive(&me, horizon(), files(), millis(100)).await,
            };
            during(pipeline, sleep(seconds(30))).await;
            let usage = me.service.quotas().usage();
            let [(first, _), .., (last, _)] = usage.pages[..] else { panic!("{usage:?}") };
            let read: u64 = usage.pages.iter().rev().skip(1).map(|(_, bytes)| bytes).sum();
            let percent = u128::from(read) * 100_000 / ((last - first).as_millis() * u128::from(BYTES_PER_SECOND));
            shares.push((sink, bytes, percent, percent >= least && usage.throttled == 0));
        }
    }
    println!("sink, bytes of a record, percent of the quota: {shares:?}");
    assert!(shares.iter().all(|(.., is_reached)| *is_reached), "{shares:?}");
}

// R7
#[tokio::test(start_paused = true)]
async fn a_limit_that_the_user_gave_is_sent_and_a_shard_that_keeps_up_asks_for_1000() {
    let limits = async |stream: KinesisStream, batch: Option<usize>| {
        let me = backlog(1, 12_000, 10);
        let records = me.subscribe(stream).await;
        let settled = match batch {
            Some(size) => records.batches(size).unwrap().map_ok(crate::Batch::ack).try_collect::<()>().boxed(),
            None => records.map_ok(Delivery::ack).try_collect::<()>().boxed(),
        };
        during(settled, sleep(seconds(5))).await;
        let mut limits = me.service.limits("0000-");
        limits.dedup();
        limits
    };
    assert_eq!(limits(horizon(), None).await, [1_000, 10_000, 1_000]);
    assert_eq!(limits(horizon().read_limit(1_000), None).await, [1_000]);
    assert_eq!(limits(horizon(), Some(2_000)).await.last(), Some(&2_000));
    assert!(!limits(horizon(), Some(1_000)).await.contains(&10_000));
}

// A5
#[tokio::test(start_paused = true)]
async fn at_most_200_reads_are_under_way() {
    let me = backlog(600, 0, 0);
    let records = me.subscribe(latest().max_buffered_bytes(usize::MAX / 2)).await;
    sleep(seconds(5)).await;
    assert_eq!(me.service.quotas().usage().most_under_way, 200);
    drop(records);
}

/// The MiB a second that a pipeline settles from its 10th second on.
#[expect(clippy::future_not_send, reason = "a simulation runs on one thread")]
async fn rate((stats, pipeline): Pipeline, record: usize) -> usize {
    let acked = || stats.snapshot().shards.iter().map(|shard| shard.acked).sum::<u64>();
    let time = scaled(15, 40);
    let measure = async {
        sleep(seconds(10)).await;
        let before = acked();
        sleep(seconds(time)).await;
        usize::try_from((acked() - before) / time).unwrap() * record / MIB
    };
    during(pipeline.map(Result::unwrap), measure).await
}

// A5, B10
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_sink_writes_a_backlog_of_1000_shards_nearly_as_fast_as_one_of_100() {
    let (record, mut rates) = (scaled(200_000, 10_000), Vec::new());
    for sink in sampled(3, ["database", "process", "archive"]) {
        let of = async |shards, mib: usize| {
            let me = backlog(shards, mib * MIB / record, record);
            let pipeline = match sink {
                "database" => database_without_steps(&me, millis(50)).await,
                "process" => batches_of_usual_reads(&me, millis(50)).await,
                _ => archive_with_calls_of(&me, millis(100)).await,
            };
            rate(pipeline, record).await
        };
        rates.push((sink, of(100, scaled(60, 110)).await, of(scaled(400, 1_000), 20).await));
    }
    println!("MiB a second with few and with many shards: {rates:?}");
    assert!(rates.iter().all(|(_, few, many)| *few >= 50 && many * 100 >= few * 80), "{rates:?}");
}

async fn database_without_steps(me: &Instance, delay: Duration) -> Pipeline {
    let sink = DatabaseSink::new(Sink::default());
    let records = me.subscribe(sink.resume(horizon())).await;
    let stats = records.stats_handle();
    let written = async move { sink.write(records, async move |_, _| sleep(delay).map(Ok).await).await };
    (stats, written.boxed_local())
}

async fn batches_of_usual_reads(me: &Instance, delay: Duration) -> Pipeline {
    let records = me.subscribe(horizon()).await;
    let stats = records.stats_handle();
    let write = move |_| sleep(delay).map(Ok::<_, KinesisError>);
    (stats, async move { records.batches(1_000)?.keep_read_limit().process(8, write).await }.boxed_local())
}

/// The archive, on a store on which each call of a commit takes this long.
async fn archive_with_calls_of(me: &Instance, time: Duration) -> Pipeline {
    let store = Arc::new(ThrottledStore::new(InMemory::new(), ThrottleConfig::default()));
    let archive = Archive::new(Arc::clone(&store) as Arc<_>, "");
    let records = me.subscribe(archive.resume(horizon())).await;
    store.config_mut(|config| {
        config.wait_put_per_call = time;
        config.wait_get_per_call = time;
        config.wait_delete_per_call = time;
    });
    (records.stats_handle(), async move { archive.write(records, files()).await }.boxed_local())
}

// B10
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn shards_that_wait_for_their_turn_all_get_it_although_others_hang_and_a_quiet_shard_does_not_wait() {
    let (shards, puts) = scaled((150, 8), (400, 30));
    let names: Vec<String> = (0..shards).map(|n| format!("{n:04}-")).collect();
    let harness = Harness::new(&names.iter().map(String::as_str).collect::<Vec<_>>());
    let data = Bytes::from(vec![b'.'; 100_000]);
    for shard in &names[1..] {
        (0..100).for_each(|_| harness.kinesis.put_data(shard, data.clone()));
    }
    let me = harness.instance("me");
    me.service.apply_quotas();
    let records = me.subscribe(horizon()).await;
    let stats = records.stats_handle();
    let written = records.batches(1_000).unwrap().keep_read_limit().process(32, async |batch| {
        let hangs = ("0001-".."0021-").contains(&batch.deliveries()[0].shard().as_str());
        sleep(if hangs { seconds(3_600) } else { millis(200) }).await;
        Ok::<_, KinesisError>(())
    });
    let watch = async {
        for put in 1..=puts {
            harness.kinesis.put("0000-", 1);
            sleep(seconds(10)).await;
            assert_eq!(stats.snapshot().shards[0].acked, put);
        }
    };
    during(written, watch).await;
    assert_eq!(stats.snapshot().shards.iter().filter(|shard| shard.acked == 100).count(), shards - 1 - 20);
}

// B10, R9
#[tokio::test(start_paused = true)]
async fn a_shard_that_was_throttled_before_it_waits_for_its_turn_raises_no_alarm() {
    let (names, logs): (Vec<String>, _) = ((0..150).map(|n| format!("{n:04}-")).collect(), CapturedLogs::new());
    let harness = Harness::new(&names.iter().map(String::as_str).collect::<Vec<_>>());
    let data = Bytes::from(vec![b'.'; 100_000]);
    for shard in &names {
        (0..scaled(250, 400)).for_each(|_| harness.kinesis.put_data(shard, data.clone()));
    }
    let me = harness.instance("me");
    me.service.fail(Rule::on(ServiceOp::GetRecords).after(300).always().lasts(seconds(12)), FailureKind::Throttled);
    let records = me.subscribe(horizon().max_buffered_bytes(20 * MIB)).await;
    let write = |_| sleep(seconds(1)).map(Ok::<_, KinesisError>);
    during(records.batches(1_000).unwrap().keep_read_limit().process(8, write), sleep(seconds(90))).await;
    assert_eq!(logs.with("no answer for long"), [""; 0]);
}

// R7, A5
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_shard_that_lags_among_1000_idle_ones_reaches_its_quota() {
    let names: Vec<String> = (0..1_000).map(|n| format!("{n:04}-")).collect();
    let harness = Harness::new(&names.iter().map(String::as_str).collect::<Vec<_>>());
    let data = Bytes::from(vec![b'.'; 10_000]);
    (0..7_000).for_each(|_| harness.kinesis.put_data("0500-", data.clone()));
    let me = harness.instance("me");
    me.service.share_quotas(&Arc::new(Quotas::with_round_trip(millis(100))));
    let records = me.subscribe(horizon()).await;
    let stats = records.stats_handle();
    let read = || stats.snapshot().shards[500].bytes;
    let measure = async {
        sleep(seconds(5)).await;
        let before = read();
        sleep(seconds(20)).await;
        (read() - before) * 100 / (20 * BYTES_PER_SECOND)
    };
    let percent = during(records.map_ok(Delivery::ack).try_collect::<()>(), measure).await;
    assert!(percent >= 85, "{percent} %");
}

// Z5
#[tokio::test(start_paused = true)]
async fn the_first_start_of_an_archive_lists_a_few_entries_for_each_shard() {
    let shards = scaled(120, 400);
    let (me, store) = (backlog(shards, 0, 0), Arc::new(CountedListings::default()));
    let archive = Archive::new(Arc::clone(&store) as Arc<_>, "");
    let records = me.subscribe(archive.resume(latest())).await;
    during(archive.write(records, files()), sleep(seconds(10))).await;
    assert!(store.entries() <= shards * 30, "{}", store.entries());
}

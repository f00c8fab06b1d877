//! A stop meets a hand-over, a split, a store that is down, or a step that hangs (B9, L9, E5).

use std::{
    convert::Infallible,
    sync::{Arc, Mutex},
};

use futures::{FutureExt, StreamExt, future::LocalBoxFuture, stream};
use tokio::time::{sleep, timeout};

use super::open_inputs::{ENDINGS, records, retrying, written};
use crate::{
    DeliveryStreamExt, KinesisError, KinesisStream, Subscription, TryChunkStreamExt,
    simulation::{
        model::{
            harness::{Harness, Instance, millis, name, range, reliable, seconds, within},
            script::{Fault, Rule},
            scripted_table::TableOp,
        },
        pipelines::steps::{Bucket, EACH_ONCE, Item, Items, files, index, items, look_up, split, tally, to_end},
    },
    util::mutex::lock,
};

/// A sink that takes 8 s for each of the `slow` items, and then fails them if it `fails`.
struct SlowSink {
    slow: &'static [&'static str],
    fails: bool,
    rows: Mutex<Vec<String>>,
}

impl SlowSink {
    fn new(slow: &'static [&'static str]) -> Self {
        Self { slow, fails: false, rows: Mutex::default() }
    }

    async fn write(&self, rows: &[Item]) -> anyhow::Result<()> {
        for row in rows {
            if self.slow.contains(&row.payload().as_str()) {
                sleep(seconds(8)).await;
                anyhow::ensure!(!self.fails, "failed");
            }
            lock(&self.rows).push(row.payload().clone());
        }
        Ok(())
    }

    /// Writes the items under this ending, in batches of this size.
    fn run(&self, ending: &str, rows: Items, size: usize) -> LocalBoxFuture<'_, Result<(), KinesisError>> {
        match ending {
            "handle" => rows.handle(8, async move |row| self.write(std::slice::from_ref(row)).await).boxed_local(),
            "process" => {
                let batches = rows.batches(size).unwrap();
                batches.process(8, move |batch| async move { self.write(batch.deliveries()).await }).boxed_local()
            }
            _ => {
                let chunks = rows.try_chunks_timeout(size, millis(50));
                chunks.process_chunks(move |chunk| async move { self.write(chunk.deliveries()).await }).boxed_local()
            }
        }
    }

    /// Returns what this sink has written, and what the `next` instance reads.
    async fn and_rest(&self, mut next: Subscription) -> Vec<String> {
        let rest = within(&mut next, seconds(40)).await;
        let mut rows = lock(&self.rows).clone();
        rows.extend(rest.iter().map(|record| name(record).to_owned()));
        rows
    }
}

#[derive(Clone, Copy, Debug)]
enum Stop {
    Close,
    TakeUntil,
}

impl Stop {
    const BOTH: [Self; 2] = [Self::Close, Self::TakeUntil];

    /// Returns the items of a subscription that is stopped after so many milliseconds.
    fn after(self, time: u64, subscription: Subscription) -> Items {
        match self {
            Self::Close => items(subscription.close_on(sleep(millis(time)))),
            Self::TakeUntil => items(subscription).take_until(sleep(millis(time))).boxed(),
        }
    }
}

/// A store that answers at once would hide a return that comes before the last write.
fn with_slow_store(harness: &Harness) -> Instance {
    let instance = harness.instance("old");
    instance.table.script.plan(Rule::on(TableOp::Checkpoint).always(), Fault::Delay(millis(20)));
    instance
}

fn cut_off_store(instance: &Instance) {
    instance.table.script.plan_first(Rule::everything(), Fault::Hang);
}

fn two_shards() -> Harness {
    let harness = Harness::new(&["a", "b"]);
    harness.kinesis.put("a", 3);
    harness.kinesis.put("b", 3);
    harness
}

/// Starts a second instance after a second, and returns its subscription at 5.9 s, when `old` is handing a shard over.
fn ask_for_shard<'a>(
    harness: &'a Harness,
    old: &Subscription,
    stream: KinesisStream,
) -> LocalBoxFuture<'a, Subscription> {
    let context = Arc::clone(old.context());
    let ask = async move {
        harness.until(1_000).await;
        let new = harness.instance("new").subscribe(stream).await;
        harness.until(5_900).await;
        assert!(context.pipeline.waiting_shards.has_draining(), "no hand-over is in progress");
        new
    };
    ask.boxed_local()
}

// B9, E5
#[tokio::test(start_paused = true)]
async fn a_stop_during_a_hand_over_stores_the_checkpoints_of_both_shards() {
    for ending in ENDINGS {
        for stop in Stop::BOTH {
            let (harness, sink) = (two_shards(), SlowSink::new(&["a1", "b1"]));
            let old = with_slow_store(&harness);
            let subscription = old.subscribe(reliable()).await;
            let asked = ask_for_shard(&harness, &subscription, reliable());
            let (result, new) = futures::join!(to_end(sink.run(ending, stop.after(6_000, subscription), 10)), asked);
            cut_off_store(&old);
            result.unwrap();
            let checkpoints = [harness.checkpoint("a").await, harness.checkpoint("b").await];
            assert_eq!(checkpoints, ["after a2", "after b2"], "{ending}, {stop:?}");
            assert!(!harness.shares().await.contains_key("old"), "{ending}, {stop:?}");
            harness.kinesis.put("a", 1);
            harness.kinesis.put("b", 1);
            let all = [range("a", 0..4), range("b", 0..4)].concat();
            assert_eq!(tally(&sink.and_rest(new).await, &all), EACH_ONCE, "{ending}, {stop:?}");
        }
    }
}

// B9, H1
#[tokio::test(start_paused = true)]
async fn a_stop_right_after_a_split_stores_the_checkpoints_and_loses_no_record() {
    for ending in ENDINGS {
        // The parent's last call runs, its end is being stored, or the children have started.
        for (stop, time) in [(Stop::Close, 2_000), (Stop::TakeUntil, 2_000), (Stop::Close, 8_010), (Stop::Close, 9_000)]
        {
            let (harness, sink) = (Harness::new(&["a"]), SlowSink::new(&["a1"]));
            harness.kinesis.put("a", 2);
            let old = with_slow_store(&harness);
            let rows = stop.after(time, old.subscribe(reliable()).await);
            let reshard = async {
                harness.until(1_000).await;
                harness.kinesis.split("a", ["c", "d"]);
                harness.kinesis.put("c", 2);
                harness.kinesis.put("d", 2);
            };
            let (result, ()) = futures::join!(to_end(sink.run(ending, rows, 10)), reshard);
            cut_off_store(&old);
            result.unwrap();
            let (case, parent) = (format!("{ending}, {stop:?} at {time}"), harness.checkpoint("a").await);
            assert!(matches!(parent.as_str(), "after a1" | "SHARD_END"), "{case}: {parent}");
            let new = harness.instance("new").subscribe(reliable()).await;
            let all = [range("a", 0..2), range("c", 0..2), range("d", 0..2)].concat();
            assert_eq!(tally(&sink.and_rest(new).await, &all), EACH_ONCE, "{case}");
        }
    }
}

// B9, L9
#[tokio::test(start_paused = true)]
async fn a_close_during_a_hand_over_keeps_its_deadline_if_the_store_is_down() {
    for ending in ENDINGS {
        let (harness, sink) = (two_shards(), SlowSink::new(&["a1", "b1"]));
        let old = harness.instance("old");
        let subscription = old.subscribe(reliable()).await;
        let asked = ask_for_shard(&harness, &subscription, reliable()).inspect(|_| cut_off_store(&old));
        let rows = Stop::Close.after(6_000, subscription);
        let (result, _new) = futures::join!(to_end(sink.run(ending, rows, 10)), asked);
        assert!(matches!(result, Err(KinesisError::Store { .. })), "{ending}: {result:?}");
        assert!(harness.millis() < 32_000, "{ending}: {} ms", harness.millis());
    }
}

// B9, Z5
#[tokio::test(start_paused = true)]
async fn an_archive_that_stops_during_a_hand_over_commits_all_and_reports_a_store_that_is_down() {
    for (stop, is_down) in [(Stop::Close, false), (Stop::TakeUntil, false), (Stop::Close, true)] {
        let (harness, bucket) = (two_shards(), Bucket::default());
        let (old, archive) = (with_slow_store(&harness), bucket.archive());
        let subscription = old.subscribe(archive.resume(reliable())).await;
        let asked = ask_for_shard(&harness, &subscription, bucket.archive().resume(reliable())).inspect(|_| {
            if is_down {
                cut_off_store(&old);
            }
        });
        let rows = look_up(stop.after(6_000, subscription), 8, |item| seconds(if index(item) == 1 { 8 } else { 0 }));
        let (result, _new) = futures::join!(to_end(archive.write(rows, files(60))), asked);
        if is_down {
            assert!(matches!(result, Err(KinesisError::Store { .. })), "{result:?}");
            assert!(harness.millis() < 32_000, "{} ms", harness.millis());
        } else {
            result.unwrap();
            let checkpoints = [harness.checkpoint("a").await, harness.checkpoint("b").await];
            assert_eq!(checkpoints, ["after a2", "after b2"], "{stop:?}");
        }
        let all = [range("a", 0..3), range("b", 0..3)].concat();
        assert_eq!(tally(&bucket.rows().await, &all), EACH_ONCE, "{stop:?}, {is_down}");
    }
}

/// Fails the only attempt of the `last` item during a close. Returns the number of dead letters and the checkpoint at
/// the moment at which each ending returns.
#[expect(clippy::future_not_send, reason = "the endings are boxed without `Send`")]
async fn after_last_attempt(steps: fn(Items) -> Items, last: &'static [&'static str]) -> Vec<String> {
    let mut found = Vec::new();
    for ending in ENDINGS {
        let (harness, sink) = (Harness::new(&["a"]), SlowSink { fails: true, ..SlowSink::new(last) });
        harness.kinesis.put("a", 3);
        let check = || sleep(millis(500)).map(Ok::<_, Infallible>);
        let stream = reliable().dead_letter("dead").max_attempts(1).sink_check(check);
        let subscription = with_slow_store(&harness).subscribe(stream).await;
        to_end(sink.run(ending, steps(Stop::Close.after(2_000, subscription)), 1)).await.unwrap();
        let checkpoint = harness.checkpoint("a").await;
        found.push(format!("{}, {checkpoint}", harness.kinesis.written().len()));
    }
    found
}

// A7, B9
#[tokio::test(start_paused = true)]
async fn a_close_waits_for_the_check_of_a_record() {
    assert_eq!(Box::pin(after_last_attempt(|rows| rows, &["a2"])).await, ["1, after a2"; 3]);
}

// A7, A9, B9
#[tokio::test(start_paused = true)]
async fn a_close_waits_for_the_check_of_a_part() {
    assert_eq!(Box::pin(after_last_attempt(|rows| split(rows, 2), &["a2/1"])).await, ["1, after a2"; 3]);
}

/// Returns how many items each ending writes, or `None` if it does not end.
#[expect(clippy::future_not_send, reason = "the endings are boxed without `Send`")]
async fn counts(rows: impl AsyncFn() -> Items) -> Vec<Option<usize>> {
    let mut counts = Vec::new();
    for ending in ENDINGS {
        let input = Box::pin(rows()).await;
        counts.push(Box::pin(written(ending, input, 0)).await.as_ref().map(Vec::len));
    }
    counts
}

/// Two records of a shard behind a stop after a second, and a lookup that takes `time(index)` seconds.
async fn looked_up(shard: &str, time: fn(usize) -> u64) -> Items {
    retrying(records(shard, 2, reliable()).await.take_until(sleep(seconds(1))).boxed(), time)
}

fn hangs_always(_: usize) -> u64 {
    1_000
}

fn hangs_from_second(index: usize) -> u64 {
    if index == 0 { 0 } else { 1_000 }
}

// B9
#[tokio::test(start_paused = true)]
async fn a_stop_ends_a_lookup_before_a_split_that_hangs_from_the_second_record() {
    assert_eq!(counts(async || split(looked_up("a", hangs_from_second).await, 2)).await, [Some(2); 3]);
}

// B9
#[tokio::test(start_paused = true)]
async fn a_stop_ends_a_lookup_before_a_split_that_hangs_from_the_first_record() {
    assert_eq!(counts(async || split(looked_up("a", hangs_always).await, 2)).await, [Some(0); 3]);
}

async fn beside_healthy_stream(time: fn(usize) -> u64) -> Items {
    stream::select(looked_up("a", |_| 0).await, looked_up("b", time).await).boxed()
}

// B9
#[tokio::test(start_paused = true)]
async fn a_stop_ends_the_lookup_of_one_of_two_streams_that_hangs_from_the_second_record() {
    assert_eq!(counts(async || beside_healthy_stream(hangs_from_second).await).await, [Some(3); 3]);
}

// B9
#[tokio::test(start_paused = true)]
async fn a_stop_ends_the_lookup_of_one_of_two_streams_that_hangs_from_the_first_record() {
    assert_eq!(counts(async || beside_healthy_stream(hangs_always).await).await, [Some(2); 3]);
}

/// A lookup that hangs for `a2`, and then one with a timeout of 60 s, which takes `first` seconds for `a0` and 30 s for
/// `a1`.
async fn two_lookups(first: u64) -> Items {
    let rows = records("a", 3, reliable()).await.take_until(sleep(seconds(1))).boxed();
    let find = async move |item: &Item| {
        sleep(seconds(if index(item) == 0 { first } else { 30 })).await;
        Ok::<_, Infallible>(item.payload().clone())
    };
    retrying(rows, |index| if index == 2 { 1_000 } else { 0 }).map_retrying(8, find).timeout(seconds(60)).boxed()
}

// B9
#[tokio::test(start_paused = true)]
async fn a_hung_lookup_spares_the_calls_of_a_later_one_that_has_passed_an_item_on() {
    assert_eq!(counts(async || two_lookups(0).await).await, [Some(2); 3]);
}

// B9
#[tokio::test(start_paused = true)]
async fn a_hung_lookup_spares_the_first_calls_of_a_later_one() {
    assert_eq!(counts(async || two_lookups(30).await).await, [Some(2); 3]);
}

/// Returns how many items an archive behind a stop and a lookup writes, or `None` if it does not end.
async fn archived(time: fn(usize) -> u64) -> Option<usize> {
    let (harness, bucket) = (Harness::new(&["a"]), Bucket::default());
    harness.kinesis.put("a", 2);
    let archive = bucket.archive();
    let subscription = harness.instance("me").subscribe(archive.resume(reliable())).await;
    let rows = retrying(Stop::TakeUntil.after(1_000, subscription), time);
    timeout(seconds(100), Box::pin(archive.write(rows, files(60)))).await.ok()?.unwrap();
    Some(bucket.rows().await.len())
}

// B9, Z5
#[tokio::test(start_paused = true)]
async fn a_stop_ends_a_lookup_before_an_archive_that_hangs_from_the_second_record() {
    assert_eq!(Box::pin(archived(hangs_from_second)).await, Some(1));
}

// B9, Z5
#[tokio::test(start_paused = true)]
async fn a_stop_ends_a_lookup_before_an_archive_that_hangs_from_the_first_record() {
    assert_eq!(Box::pin(archived(hangs_always)).await, Some(0));
}

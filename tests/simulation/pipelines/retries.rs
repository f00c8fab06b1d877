//! A retry belongs to the part or the set that failed (A9, A10), and an error spares what precedes it (A8).

use std::{convert::Infallible, future::ready, sync::Mutex};

use bytes::Bytes;
use futures::{FutureExt, StreamExt, future::join};
use kinesis_stream_seeds::Rng;
use tokio::time::{sleep, timeout};

use super::steps::{Bucket, EACH_ONCE, Item, files, folds, items, parts, split, take_out, tally, to_end};
use crate::{
    DeliveryStreamExt, ErrorClass,
    simulation::{
        model::harness::{Harness, horizon, range, seconds, works},
        sinks::database::{during, produce},
    },
    util::mutex::lock,
};

// A9, A8
#[tokio::test(start_paused = true)]
async fn process_repeats_only_the_parts_that_failed() {
    let (harness, mut rng, mut rows) = (Harness::new(&["a"]), Rng(1), Vec::new());
    harness.kinesis.put("a", 4);
    let items = split(items(harness.instance("me").subscribe(horizon().stop_at_tip()).await), 500);
    let process = items.batches(500).unwrap().process(8, |batch| {
        let (refused, taken): (Vec<_>, Vec<_>) = (0..batch.len()).partition(|_| rng.one_in(50));
        rows.extend(taken.into_iter().map(|index| batch.deliveries()[index].payload().clone()));
        ready(Ok::<_, Infallible>(refused))
    });
    let has_ended = matches!(timeout(seconds(120), process).await, Ok(Ok(())));
    assert_eq!((has_ended, tally(&rows, &parts(4, 500))), (true, EACH_ONCE));
}

// A9, B1
#[tokio::test(start_paused = true)]
async fn a_part_that_waits_for_its_retry_is_given_back_at_a_close() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 4);
    let stream = horizon().retry_backoff(seconds(60)..=seconds(60));
    let subscription = harness.instance("me").subscribe(stream).await;
    let closer = subscription.closer();
    let process = split(items(subscription), 3).batches(500).unwrap().process(8, |batch| {
        ready(Ok::<_, Infallible>(Vec::from_iter(batch.payloads().position(|part| part == "a2/1"))))
    });
    let (ended, report) = join(to_end(process), sleep(seconds(5)).then(|()| closer.close())).await;
    ended.unwrap();
    assert_eq!((report.given_back.len(), harness.checkpoint("a").await.as_str()), (1, "after a1"));
}

/// What happened while uploads failed. Times are seconds since the start.
#[derive(Debug, Default)]
struct Outage {
    /// The failed uploads of shard `a`.
    failures: Vec<u128>,
    errors: Vec<(u128, ErrorClass)>,
    /// The health at each second, with the number of failures until then.
    health: Vec<(usize, &'static str)>,
    dead_letters: usize,
}

/// Uploads folds of 3 s of the shards `a` and `b` for this many seconds. Those of the shards in `failing` fail, and
/// record `a5` is rejected.
async fn uploads_fail(failing: &[&str], time: usize) -> Outage {
    let (harness, outage) = (Harness::new(&["a", "b"]), Mutex::new(Outage::default()));
    harness.kinesis.put("a", 10);
    let subscription = harness.instance("me").subscribe(horizon().dead_letter("dead").sink_check(works)).await;
    let stats = subscription.stats_handle();
    let items = take_out(items(subscription), |item| item.payload() == "a5", |item: Item| item.reject("malformed"));
    let uploads = folds(items, seconds(3)).for_each(|file| {
        let now = harness.millis() / 1_000;
        match file {
            Ok(file) if failing.contains(&file.position.shard().as_str()) => {
                lock(&outage).failures.extend((file.position.shard().as_str() == "a").then_some(now));
                file.acks.nack_because("the upload failed");
            }
            Ok(file) => file.acks.ack(),
            Err(error) => lock(&outage).errors.push((now, error.class())),
        }
        ready(())
    });
    let samples = async {
        for _ in 0..time {
            sleep(seconds(1)).await;
            let mut outage = lock(&outage);
            let sample = (outage.failures.len(), stats.snapshot().health().as_str());
            outage.health.push(sample);
        }
    };
    during(uploads, join(produce(&harness, "b", time * 5, seconds(2)), samples)).await;
    Outage { dead_letters: harness.kinesis.written().len(), ..outage.into_inner().unwrap() }
}

// A10, A7
#[tokio::test(start_paused = true)]
async fn a_set_that_keeps_failing_is_retried_at_once_and_then_after_growing_pauses() {
    let failures = uploads_fail(&["a"], 340).await.failures;
    // Each fold takes 3 s, and taking the lease again up to 4 s more.
    let pauses: Vec<_> = failures.windows(2).map(|pair| pair[1] - pair[0] - 3).take(10).collect();
    let least = [0, 1, 2, 4, 8, 16, 32, 60, 60, 60];
    assert_eq!(pauses.len(), least.len(), "{failures:?}");
    assert!(pauses.iter().zip(least).all(|(pause, least)| (least..=least + 4).contains(pause)), "{pauses:?}");
}

// A10, L8
#[tokio::test(start_paused = true)]
async fn a_shard_is_stalled_from_the_second_failure_of_its_set_although_another_commits() {
    let health = uploads_fail(&["a"], 100).await.health;
    let wrong = health.iter().filter(|(failures, health)| *health != if *failures < 2 { "ok" } else { "stalled" });
    let wrong: Vec<_> = wrong.collect();
    assert!(wrong.is_empty(), "{} of 100 samples, such as {:?}", wrong.len(), wrong[0]);
    assert_eq!(health[99].1, "stalled");
}

// A10, A7
#[tokio::test(start_paused = true)]
async fn a_record_among_those_of_a_failing_set_becomes_one_dead_letter() {
    assert_eq!(uploads_fail(&["a"], 60).await.dead_letters, 1);
}

// A10, X2
#[tokio::test(start_paused = true)]
async fn a_set_that_fails_while_another_shard_commits_is_a_lasting_failure_after_patience() {
    let errors = uploads_fail(&["a"], 200).await.errors;
    // The first failure is at 3 s, and the next one after `patience` may be a pause away.
    assert!(matches!(errors[..], [(123..=190, ErrorClass::Lasting), ..]), "{errors:?}");
}

// A10, X2
#[tokio::test(start_paused = true)]
async fn sets_that_fail_in_all_shards_are_an_outage_that_ends_no_pipeline() {
    let Outage { errors, health, failures, .. } = uploads_fail(&["a", "b"], 200).await;
    assert_eq!((errors, health[199].1), (Vec::new(), "stalled"));
    assert!(failures.len() < 12, "{} failures", failures.len());
}

/// A stream of 100 records and a malformed one.
fn with_malformed_record() -> Harness {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 100);
    harness.kinesis.put_data("a", vec![0xff]);
    harness
}

fn lines(text: &Bytes) -> Result<Vec<String>, std::str::Utf8Error> {
    str::from_utf8(text).map(|text| text.lines().map(String::from).collect())
}

// A8, X2: the first recipe of `docs/pipelines.md`
#[tokio::test(start_paused = true)]
async fn process_writes_what_precedes_a_record_that_ends_the_pipeline() {
    let (harness, mut rows) = (with_malformed_record(), Vec::new());
    let logs = harness.instance("me").subscribe(horizon()).await;
    let lines = logs.split_each(lines).filter_acking(|line| !line.payload().starts_with("DEBUG"));
    let batches = lines.batches(500).unwrap().max_weight(1 << 20, |line| line.payload().len());
    let process = batches.group_by(100, |line| line.partition_key().map(String::from)).process(8, |batch| {
        rows.extend(batch.payloads().cloned());
        ready(Ok::<_, Infallible>(()))
    });
    let class = to_end(process).await.unwrap_err().class();
    assert_eq!((class, tally(&rows, &range("a", 0..100))), (ErrorClass::Record, EACH_ONCE));
}

// A10, X2
#[tokio::test(start_paused = true)]
async fn the_archive_commits_what_precedes_a_record_that_ends_the_pipeline() {
    let (harness, bucket) = (with_malformed_record(), Bucket::default());
    let archive = bucket.archive();
    let logs = harness.instance("me").subscribe(archive.resume(horizon())).await;
    let class = to_end(archive.write(logs.split_each(lines), files(60))).await.unwrap_err().class();
    assert_eq!((class, tally(&bucket.rows().await, &range("a", 0..100))), (ErrorClass::Record, EACH_ONCE));
}

//! A shard never waits in silence, and work that advances raises no alarm (L10).

use std::{
    collections::BTreeMap,
    convert::Infallible,
    future::ready,
    slice,
    sync::{Arc, Mutex},
};

use futures::{StreamExt, TryStreamExt, future::join, stream};
use kinesis_stream_seeds::{sampled, scaled};
use tokio::time::{Duration, sleep};
use tracing::Level;

use super::steps::{
    Bucket, EACH_ONCE, Item, Items, Transactions, files, folds, index, into_table, items, look_up, run_for, split,
    take_out, tally, to_end, write,
};
use crate::{
    Batch, BatchFailures, DeliveryStreamExt, FailureKind, HandlerError, KinesisError, KinesisStream, StatsHandle,
    TryChunkStreamExt,
    simulation::{
        model::{
            harness::{CapturedLogs, Harness, horizon, millis, next, range, reliable, seconds, works},
            script::{self, Rule},
            scripted_service::ServiceOp,
        },
        positions::exactly_once::sink::Sink,
        sinks::database::{dead, during, produce},
    },
    sinks::database::recovery::FaultKind,
    util::mutex::lock,
};

/// Subscribes to a stream with this many records in each shard.
async fn subscribe(harness: &Harness, shards: &[&str], records: usize, stream: KinesisStream) -> (Items, StatsHandle) {
    for shard in shards {
        harness.kinesis.put(shard, records);
    }
    let subscription = harness.instance("me").subscribe(stream).await;
    let stats = subscription.stats_handle();
    (items(subscription), stats)
}

/// The health at each of the next seconds.
async fn health_for(time: usize, stats: &StatsHandle) -> Vec<String> {
    let mut samples = Vec::new();
    for _ in 0..time {
        sleep(seconds(1)).await;
        samples.push(stats.snapshot().health().to_string());
    }
    samples
}

/// Checks that health is stalled, with these words, from the 30th sample on.
#[track_caller]
fn assert_stalled(samples: &[String], words: &str) {
    let wrong = samples[29..].iter().find(|health| !(health.starts_with("stalled") && health.contains(words)));
    assert_eq!(wrong, None);
}

#[track_caller]
fn assert_never_stalled(samples: &[String], logs: &CapturedLogs) {
    assert_eq!((samples.iter().find(|health| *health != "ok"), logs.with("WARN")), (None, Vec::new()));
}

#[track_caller]
fn assert_one_line(logs: &CapturedLogs, message: &str, words: &[&str]) {
    let lines: Vec<_> = logs.with(message).into_iter().filter(|line| !line.contains(" more)")).collect();
    assert!(lines.len() == 1 && words.iter().all(|word| lines[0].contains(word)), "{:#?}", logs.with(""));
}

// L10, Z6
#[tokio::test(start_paused = true)]
async fn an_error_of_the_insert_is_logged_at_once_and_stalls_the_health() {
    let (harness, logs, table) = (Harness::new(&["a"]), CapturedLogs::new(), Transactions::default());
    let (items, stats) = subscribe(&harness, &["a"], 300, table.resumes(horizon())).await;
    let insert =
        |row: &Item| if index(row) == 5 { Err(FaultKind::Unknown.with_reason("not a number")) } else { Ok(()) };
    let script = async {
        let samples = health_for(1, &stats).await;
        assert_one_line(&logs, "an attempt failed", &["shard=a", "not a number"]);
        [samples, health_for(scaled(149, 599), &stats).await].concat()
    };
    assert_stalled(&during(table.write(items, insert), script).await, "not a number");
    assert_one_line(&logs, "the shard is stalled", &["shard=a", "sequence_number=a5", "not a number"]);
    assert_eq!(table.rows(), range("a", 0..5));
}

// L10, Z5
#[tokio::test(start_paused = true)]
async fn a_chunk_that_keeps_the_last_records_of_a_shard_is_named() {
    let (harness, logs, table) = (Harness::new(&["a"]), CapturedLogs::new(), Transactions::default());
    let (items, stats) = subscribe(&harness, &["a"], 100, table.resumes(horizon().patience(seconds(10)))).await;
    harness.kinesis.split("a", ["b", "c"]);
    harness.kinesis.put("b", 1_000);
    let items = items.try_chunks(64).map_err(|error| error.1).map_ok(|chunk| stream::iter(chunk).map(Ok)).try_flatten();
    let samples = during(table.write(items.boxed(), |_| Ok(())), health_for(200, &stats)).await;
    assert_stalled(&samples, "record a64 of shard a");
    assert_one_line(&logs, "the shard is stalled", &["shard=a", "`try_chunks`"]);
}

// L10, A7
#[tokio::test(start_paused = true)]
async fn a_sink_waits_for_a_dead_letter_beyond_the_patience_and_says_so() {
    let (harness, logs, table) = (Harness::new(&["a"]), CapturedLogs::new(), Transactions::default());
    let instance = harness.instance("me");
    harness.kinesis.put("a", 100);
    harness.kinesis.split("a", ["b", "c"]);
    instance.service.script.plan(Rule::on(ServiceOp::PutRecord).always(), script::Fault::Hang);
    let subscription = instance.subscribe(table.resumes(horizon().dead_letter("dead").patience(seconds(10)))).await;
    let stats = subscription.stats_handle();
    let insert = |row: &Item| if index(row) == 5 { Err(FaultKind::BadRow.with_reason("too long")) } else { Ok(()) };
    assert_stalled(&during(table.write(items(subscription), insert), health_for(200, &stats)).await, "dead letter");
    assert_one_line(&logs, "the shard is stalled", &["shard=a", "sequence_number=a5", "dead letter"]);
}

// L10, A7
#[tokio::test(start_paused = true)]
async fn the_stall_names_the_dead_letter_stream_and_ends_when_that_is_back() {
    let (harness, table) = (Harness::new(&["a"]), Transactions::default());
    let instance = harness.instance("me");
    harness.kinesis.put("a", 100);
    instance.service.fail(Rule::on(ServiceOp::PutRecord).always(), FailureKind::Unreachable);
    let subscription = instance.subscribe(table.resumes(reliable().dead_letter("orders-dead"))).await;
    let stats = subscription.stats_handle();
    let insert = |row: &Item| if index(row) == 5 { Err(FaultKind::BadRow.with_reason("too long")) } else { Ok(()) };
    let script = async {
        assert_stalled(&health_for(200, &stats).await, "orders-dead");
        instance.service.script.heal();
        assert_eq!(health_for(70, &stats).await[69], "ok");
    };
    during(table.write(items(subscription), insert), script).await;
    assert_eq!((table.rows().len(), Vec::from_iter(dead(&harness))), (99, vec!["a5".to_owned()]));
}

/// Uploads folds of 3 s, of which those of shard `a` fail.
async fn upload(items: Items) -> Result<(), KinesisError> {
    let settle = |fold: crate::adapters::Folded<_>| match fold.position.shard().as_str() {
        "a" => fold.acks.nack_because("the upload failed"),
        _ => fold.acks.ack(),
    };
    folds(items, seconds(3)).map_ok(settle).try_collect().await
}

// L10, B3
#[tokio::test(start_paused = true)]
async fn a_young_breaker_does_not_hide_a_fold_that_always_fails() {
    let harness = Harness::new(&["a", "b"]);
    let (items, stats) = subscribe(&harness, &["a"], 20, horizon()).await;
    let script = join(produce(&harness, "b", 1_100, seconds(1)), health_for(110, &stats));
    let ((), samples) = during(upload(items), script).await;
    assert_eq!(samples[11..].iter().find(|health| !health.contains("shard a: the upload failed")), None);
}

// L10, A10
#[tokio::test(start_paused = true)]
async fn a_failure_is_reported_while_its_lease_changes_hands_and_not_after_the_checkpoint_has_moved() {
    let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
    let (items, stats) = subscribe(&harness, &["a"], 20, horizon()).await;
    let script = async {
        // After the first failure, other instances take the lease in turn, and none stores a checkpoint.
        harness.until(3_500).await;
        let takes = async {
            for owner in ["second", "third"].into_iter().cycle().take(20) {
                harness.steal("a", owner).await;
                sleep(seconds(5)).await;
            }
        };
        assert_stalled(&join(takes, health_for(100, &stats)).await.1, "the upload failed");
        assert_one_line(&logs, "the shard is stalled", &["shard=a", "the upload failed"]);
        let mut healed = harness.instance("third").subscribe(horizon()).await;
        next(&mut healed).await.commit().await.unwrap();
        assert_eq!(health_for(10, &stats).await[9], "ok");
    };
    during(upload(items), script).await;
}

// L10
#[tokio::test(start_paused = true)]
async fn a_record_that_keeps_failing_is_found_behind_a_slow_one_and_among_successes() {
    let verdicts: [fn(Item); 4] =
        [Item::nack, drop, |item| item.nack_after(seconds(2)), |item| item.unavailable("no such customer")];
    let time = scaled(45, 120);
    for verdict in verdicts {
        let harness = Harness::new(&["a"]);
        let (items, stats) = subscribe(&harness, &["a"], 10, horizon()).await;
        let items = look_up(items, 64, |item| seconds(if index(item) == 0 { 200 } else { 0 }));
        let acks = take_out(items, |item| index(item) == 5, verdict).map_ok(Item::ack).try_collect::<()>();
        let script = join(produce(&harness, "a", 10 * time, seconds(1)), health_for(time, &stats));
        let ((), samples) = during(acks, script).await;
        assert_eq!(samples[29..].iter().find(|health| !health.starts_with("stalled")), None);
    }
}

// L10, A7
#[tokio::test(start_paused = true)]
async fn records_that_spend_their_attempts_one_after_another_are_one_stall() {
    let (harness, logs, table) = (Harness::new(&["a"]), CapturedLogs::at(Level::INFO), Transactions::default());
    let stream = table.resumes(horizon().max_attempts(5).dead_letter("dead"));
    let (items, stats) = subscribe(&harness, &["a"], 8, stream).await;
    let written = table.write(items, |_| Err(FaultKind::Unknown.with_reason("not a number")));
    assert_stalled(&during(written, health_for(100, &stats)).await, "not a number");
    assert_one_line(&logs, "stalled", &["WARN", "not a number"]);
}

// L10
#[tokio::test(start_paused = true)]
async fn an_exactly_once_handler_or_upload_that_hangs_is_a_stall() {
    for is_fold in [false, true] {
        let (harness, sink) = (Harness::new(&["a"]), Sink::default());
        let (items, stats) = subscribe(&harness, &["a"], 10, sink.resumes(horizon())).await;
        let hang = || std::future::pending::<Result<(), KinesisError>>();
        let pipeline = async {
            if is_fold {
                folds(items, seconds(2)).try_for_each(async |_fold| hang().await).await
            } else {
                items.batches(10)?.process(1, |_| hang()).in_order().await
            }
        };
        let samples = during(pipeline, health_for(60, &stats)).await;
        assert_stalled(&samples, if is_fold { "the fold with the record" } else { "has not answered" });
    }
}

// L10
#[tokio::test(start_paused = true)]
async fn neither_fold_nor_sink_is_blamed_for_a_record_in_a_step() {
    for is_resequenced in [false, true] {
        let (harness, logs, sink) = (Harness::new(&["a"]), CapturedLogs::new(), Sink::default());
        let (items, stats) = subscribe(&harness, &["a"], 1, sink.resumes(horizon())).await;
        // Either no record reaches the fold, or the fold begins before the one that hangs.
        let items = if is_resequenced { items.resequence().boxed() } else { items };
        let hangs = move |item: &Item| seconds(if is_resequenced || index(item) == 1 { 100 } else { 0 });
        let written = folds(look_up(items, 8, hangs), seconds(5)).try_for_each(async |_| Ok(()));
        let script = async {
            sleep(seconds(2)).await;
            harness.kinesis.put("a", 2);
            health_for(60, &stats).await
        };
        assert!(during(written, script).await[59].starts_with("stalled"));
        assert_one_line(&logs, "the shard is stalled", &["a step"]);
    }
}

// L10, B1
#[tokio::test(start_paused = true)]
async fn shards_that_queue_for_a_slow_exactly_once_sink_raise_no_alarm() {
    let shards = ["a", "b", "c", "d", "e", "f", "g", "h"];
    let (harness, logs, sink) = (Harness::new(&shards), CapturedLogs::new(), Sink::default());
    let (items, stats) = subscribe(&harness, &shards, 30, sink.resumes(horizon())).await;
    let slow_write = async |batch: std::sync::Arc<_>| {
        sleep(seconds(10)).await;
        write(&sink, &batch).await
    };
    let samples = during(items.batches(10).unwrap().process(1, slow_write).in_order(), health_for(250, &stats)).await;
    assert_never_stalled(&samples, &logs);
    assert_eq!(sink.rows().len(), 240);
}

// L10
#[tokio::test(start_paused = true)]
async fn a_batch_a_chunk_or_an_archive_within_its_wait_raises_no_alarm() {
    // A record without such a wait is a stall after five minutes.
    let (wait, watched) = scaled((seconds(320), 340), (Duration::from_mins(10), 650));
    for adapter in sampled(2, ["batches", "chunks", "archive"]) {
        let (harness, logs, sink) = (Harness::new(&["a"]), CapturedLogs::new(), Sink::default());
        let archive = Bucket::default().archive();
        let stream = if adapter == "archive" { archive.resume(horizon()) } else { sink.resumes(horizon()) };
        let (items, stats) = subscribe(&harness, &["a"], 10, stream).await;
        let pipeline = async {
            match adapter {
                "batches" => {
                    items.batches(500)?.max_wait(wait).process(1, |batch| write(&sink, &batch)).in_order().await
                }
                "chunks" => {
                    let chunks = items.try_chunks_timeout(500, wait).map_ok(|chunk| stream::iter(chunk).map(Ok));
                    into_table(chunks.try_flatten().boxed(), 10, &sink).await
                }
                _ => archive.write(items, files(wait.as_secs())).await,
            }
        };
        assert_never_stalled(&during(pipeline, health_for(watched, &stats)).await, &logs);
        assert_eq!(harness.checkpoint("a").await, "after a9", "{adapter}");
    }
}

// L10, B4
#[tokio::test(start_paused = true)]
async fn a_pause_of_the_user_does_not_count() {
    let (harness, logs, sink) = (Harness::new(&["a"]), CapturedLogs::new(), Sink::default());
    harness.kinesis.put("a", 10);
    let subscription = harness.instance("me").subscribe(sink.resumes(horizon())).await;
    let (stats, pauser) = (subscription.stats_handle(), subscription.pauser());
    let items = look_up(items(subscription), 64, |_| seconds(130));
    let script = async {
        sleep(seconds(1)).await;
        pauser.pause();
        sleep(seconds(120)).await;
        pauser.resume();
        health_for(60, &stats).await
    };
    assert_never_stalled(&during(into_table(items, 10, &sink), script).await, &logs);
    assert_eq!(tally(&sink.rows(), &range("a", 0..10)), EACH_ONCE);
}

// L10, A7, A8
#[tokio::test(start_paused = true)]
async fn a_reason_has_the_causes_of_its_error_in_the_log_and_in_the_dead_letter() {
    for way in ["delivery", "batch", "handler"] {
        let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
        let (items, _) =
            subscribe(&harness, &["a"], 2, horizon().max_attempts(1).dead_letter("dead").sink_check(works)).await;
        let error = || anyhow::anyhow!("connection refused").context("cannot notify");
        // The second record shows that the sink works (B3).
        let is_good = |item: &Item| item.payload() == "a1";
        if way == "batch" {
            let settle = |batch: Batch<String>| {
                if batch.iter().all(is_good) { batch.ack() } else { batch.nack_because(error()) }
            };
            run_for(5, items.batches(1).unwrap().map_ok(settle).try_collect::<()>()).await;
        } else if way == "handler" {
            let write =
                |batch: Arc<Batch<String>>| ready(if batch.iter().all(is_good) { Ok(()) } else { Err(error()) });
            run_for(5, items.batches(1).unwrap().process(1, write)).await;
        } else {
            let settle = |item: Item| if is_good(&item) { item.ack() } else { item.nack_because(error()) };
            run_for(5, items.map_ok(settle).try_collect::<()>()).await;
        }
        let put = harness.kinesis.written().remove(0);
        assert_eq!(crate::DeadLetter::parse(&put.key, put.data).unwrap().reason(), "cannot notify: connection refused");
        assert_one_line(&logs, "an attempt failed", &["shard=a", "cannot notify: connection refused"]);
    }
}

// L10, A8
#[tokio::test(start_paused = true)]
async fn attempts_that_fail_before_a_success_are_logged_once_and_then_counted() {
    let (harness, logs, mut calls) = (Harness::new(&["a"]), CapturedLogs::new(), 0);
    let (items, stats) = subscribe(&harness, &["a"], 100, horizon()).await;
    // Every second batch fails once, and then both halves succeed, so that no record is ever nacked.
    let process = items.batches(10).unwrap().process(1, |_| {
        calls += 1;
        ready(if calls % 4 == 1 { Err("deadlock") } else { Ok(()) })
    });
    assert!(during(process, health_for(40, &stats)).await.iter().all(|health| health == "ok"));
    assert_one_line(&logs, "an attempt failed", &["shard=a", "deadlock"]);
    assert_eq!(logs.with("an attempt failed (4 more)").len(), 1);
}

// L10, B2
#[tokio::test(start_paused = true)]
async fn a_second_outage_with_another_cause_is_logged_in_full() {
    let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
    let (items, _) = subscribe(&harness, &["a"], 0, horizon()).await;
    let process = items.batches(10).unwrap().process(1, |_| {
        ready(Ok::<_, Infallible>(match harness.millis() / 1_000 {
            0..10 => BatchFailures::unavailable("connection refused"),
            18..63 => BatchFailures::unavailable("the disk is full"),
            _ => BatchFailures::none(),
        }))
    });
    during(process, produce(&harness, "a", 700, seconds(1))).await;
    let lines = logs.with("the sink is unavailable");
    let full = |reason| lines.iter().filter(|line| line.contains(&format!("reason=\"{reason}\""))).count();
    assert_eq!((full("connection refused"), full("the disk is full"), logs.with("kind=None").len()), (1, 1, 0));
    assert_one_line(&logs, "the shard is stalled", &["Restore the sink", "the disk is full"]);
}

// L10, B2, B3
#[tokio::test(start_paused = true)]
async fn only_an_inferred_outage_names_bad_records_as_its_other_cause() {
    for is_inferred in [true, false] {
        let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
        let (items, stats) = subscribe(&harness, &["a"], 12, horizon()).await;
        let error =
            || if is_inferred { anyhow::anyhow!("refused") } else { HandlerError::unavailable("refused").into() };
        let mut samples = during(items.handle(32, async |_| Err(error())), health_for(90, &stats)).await;
        sleep(seconds(1)).await;
        for lines in [logs.with("the sink is unavailable"), logs.with("the shard is stalled"), samples.split_off(10)] {
            assert!(!lines.is_empty());
            for line in lines {
                let advice = ["sink is down", "restore it", "records are bad", "`HandlerError::reject`"];
                assert_eq!(advice.map(|words| line.contains(words)), [is_inferred; 4], "{line}");
            }
        }
    }
}

const STEPS_THAT_RETRY_PARTS: [&str; 4] = ["handle", "map_retrying", "process", "in_order"];

/// The health at each second, while a step works on records of 1,500 parts with calls of 1 s. `failures` says
/// how often the part with a number fails.
async fn health_with_parts(step: &str, failures: fn(usize) -> usize) -> Vec<String> {
    let (harness, calls) = (Harness::new(&["a"]), Mutex::new(BTreeMap::new()));
    let (items, stats) = subscribe(&harness, &["a"], 2, horizon()).await;
    let fails = |part: &Item| {
        let call = *lock(&calls).entry(part.payload().clone()).and_modify(|call| *call += 1).or_insert(1);
        call <= failures(part.payload()[3..].parse().unwrap())
    };
    let call = async |parts: &[Item]| {
        sleep(seconds(1)).await;
        if parts.iter().any(fails) { Err("refused") } else { Ok(()) }
    };
    let (parts, call_one) = (split(items, 1_500), async |part: &Item| call(slice::from_ref(part)).await);
    let pipeline = async {
        match step {
            "handle" => parts.handle(32, call_one).await,
            "map_retrying" => parts.map_retrying(32, call_one).map_ok(crate::Delivery::ack).try_collect().await,
            "process" => parts.batches(32)?.process(1, async |batch| call(batch.deliveries()).await).await,
            _ => parts.batches(32)?.process(1, async |batch| call(batch.deliveries()).await).in_order().await,
        }
    };
    let samples = during(pipeline, health_for(scaled(60, 120), &stats)).await;
    // The tasks end before the captured logs, whose spans they hold.
    sleep(seconds(1)).await;
    samples
}

// L10, A9
#[tokio::test(start_paused = true)]
async fn parts_that_fail_and_then_succeed_are_no_stall() {
    let cases: [fn(usize) -> usize; 2] = [|part| usize::from(part % 100 == 7), |part| if part == 7 { 3 } else { 0 }];
    let mut stalls = Vec::new();
    for (case, failures) in sampled(2, cases.into_iter().enumerate()) {
        for step in STEPS_THAT_RETRY_PARTS {
            let logs = CapturedLogs::new();
            let time = health_with_parts(step, failures).await.iter().filter(|health| *health != "ok").count();
            assert!(!logs.with("an attempt failed").is_empty());
            if time > 0 || !logs.with("stalled").is_empty() {
                stalls.push(format!("{step}, case {case}: {time} s"));
            }
        }
    }
    assert_eq!(stalls, [""; 0]);
}

// L10, A9
#[tokio::test(start_paused = true)]
async fn a_part_that_keeps_failing_is_a_stall_while_other_parts_fail_and_succeed() {
    for step in STEPS_THAT_RETRY_PARTS {
        let failures = |part| if part == 20 { usize::MAX } else { usize::from(part % 100 == 7) };
        // `process` needs some calls to find the part.
        assert_stalled(&health_with_parts(step, failures).await[10..], "the record keeps failing");
    }
}

// Z1
#[tokio::test(start_paused = true)]
async fn the_log_says_where_a_shard_resumes_and_who_said_so() {
    let (harness, sink, lines) = (Harness::new(&["a"]), Sink::default(), Mutex::new(Vec::new()));
    for _ in 0..2 {
        let logs = CapturedLogs::at(Level::INFO);
        let (items, _) = subscribe(&harness, &["a"], 10, sink.resumes(horizon().stop_at_tip())).await;
        to_end(into_table(items, 10, &sink)).await.unwrap();
        sleep(millis(1_000)).await;
        lock(&lines).extend(logs.with("opened the shard"));
    }
    let [first, second] = &lock(&lines)[..] else { panic!("{lines:?}") };
    assert!(first.contains("origin=\"horizon\"") && first.contains("the sink has no position"), "{first}");
    assert!(second.contains("a9") && second.contains("decided_by=\"the sink\""), "{second}");
}

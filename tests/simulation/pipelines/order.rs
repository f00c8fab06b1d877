//! The order that a program has asked for survives retries, in every ending (A12, A16).

use std::{cell::RefCell, collections::BTreeMap, convert::Infallible, future::ready, sync::Arc};

use futures::{FutureExt, SinkExt, StreamExt, TryStreamExt, channel::mpsc};
use tokio::time::{Instant, sleep};

use super::{
    pairs::pairs,
    steps::{Item, Items, index, items, look_up, run_for, split, to_end},
};
use crate::{
    Batch, BatchFailures, DeliveryStreamExt, HandlerError, KinesisError, KinesisStream, SinkPosition,
    TryChunkStreamExt,
    simulation::model::harness::{Harness, horizon, millis, range, seconds, works},
};

const SHARDS: [&str; 3] = ["a", "b", "c"];

/// Three shards with ten keys each.
async fn backlog(harness: &Harness, stream: KinesisStream) -> Items {
    for shard in SHARDS {
        for index in 0..200 {
            harness.kinesis.put_keyed(shard, &format!("{shard}{}", index % 10), "x".into());
        }
    }
    items(harness.instance("me").subscribe(stream.stop_at_tip()).await)
}

fn reordered(items: Items) -> Items {
    look_up(items, 64, |item| millis(5 + index(item) as u64 * 7 % 30))
}

#[derive(Clone, Copy, Debug)]
enum Ending {
    Chunks,
    Process,
    ProcessUnderResumeFrom,
}

/// The answer of a sink that has written so many rows of a call, and fails the rest.
type Failure = fn(&Batch<String>) -> (usize, anyhow::Result<BatchFailures>);

const FAILURES: [Failure; 5] = [
    |_| (0, Err(HandlerError::unavailable("connection refused").into())),
    |_| (0, Ok(BatchFailures::unavailable("connection refused"))),
    |_| (0, Ok(BatchFailures::all("a deadlock"))),
    |_| (0, Err(anyhow::anyhow!("a deadlock"))),
    |rows| (rows.len() / 2, Ok((rows.len() / 2..rows.len()).collect())),
];

// A12, B17
#[tokio::test(start_paused = true)]
async fn each_shard_is_written_in_order_through_retries() {
    let failures: Vec<_> = FAILURES.into_iter().enumerate().collect();
    for (ending, (kind, failure)) in
        pairs(&[Ending::Chunks, Ending::Process, Ending::ProcessUnderResumeFrom], &failures)
    {
        let harness = Harness::new(&SHARDS);
        let (calls, written) = (RefCell::new(0), RefCell::new(Vec::new()));
        let write = async |rows: Arc<Batch<String>>| {
            sleep(millis(10)).await;
            let call = calls.replace_with(|calls| *calls + 1);
            let has_bad_row = rows.iter().any(|row| row.payload() == "b150" && row.attempt() < 3);
            let (len, answer) = match call {
                2..5 => failure(&rows),
                _ if has_bad_row => (0, Err(anyhow::anyhow!("a row violates a constraint"))),
                _ => (rows.len(), Ok(BatchFailures::none())),
            };
            written.borrow_mut().extend(rows.payloads().take(len).cloned());
            answer
        };
        let stream = match ending {
            Ending::Chunks | Ending::Process => horizon(),
            Ending::ProcessUnderResumeFrom => {
                horizon().resume_from(async |_, _| Ok::<_, Infallible>(None::<SinkPosition>))
            }
        };
        let rows = reordered(backlog(&harness, stream).await);
        let pipeline = match ending {
            Ending::Chunks => rows.resequence().try_chunks_timeout(50, millis(50)).process_chunks(write).boxed_local(),
            Ending::Process => rows.resequence().batches(50).unwrap().process(8, write).boxed_local(),
            Ending::ProcessUnderResumeFrom => rows.batches(50).unwrap().process(8, write).boxed_local(),
        };
        to_end(pipeline).await.unwrap();
        for shard in SHARDS {
            let rows: Vec<_> = written.borrow().iter().filter(|row| row.starts_with(shard)).cloned().collect();
            assert_eq!(rows, range(shard, 0..200), "{ending:?}, failure {kind}");
        }
    }
}

// A9, A12, B17
#[tokio::test(start_paused = true)]
async fn only_behind_a_resequencer_does_a_failing_part_hold_up_its_shard_in_chunks() {
    for is_resequenced in [true, false] {
        let harness = Harness::new(&SHARDS);
        let written = RefCell::new(Vec::new());
        let mut rows = split(backlog(&harness, horizon()).await, 2);
        if is_resequenced {
            rows = rows.resequence().boxed();
        }
        let write = async |rows: Arc<Batch<String>>| {
            anyhow::ensure!(rows.payloads().all(|row| row != "b20/1"), "a row violates a constraint");
            written.borrow_mut().extend(rows.payloads().cloned());
            Ok(())
        };
        run_for(60, rows.try_chunks_timeout(50, millis(50)).process_chunks(write)).await;
        let counts = SHARDS.map(|shard| written.borrow().iter().filter(|row| row.starts_with(shard)).count());
        assert_eq!(counts, [400, if is_resequenced { 41 } else { 399 }, 400]);
    }
}

// A8, B3
#[tokio::test(start_paused = true)]
async fn a_single_attempt_is_not_lost_to_the_failure_of_a_whole_call() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 8);
    let stream = horizon().max_attempts(1).dead_letter("dead").sink_check(works).stop_at_tip();
    let write = async |rows: Arc<Batch<String>>| match rows.payloads().any(|row| row == "a6") {
        true if rows.len() == 8 => Err("a row violates a constraint"),
        true => Ok(BatchFailures::all("a row violates a constraint")),
        false => Ok(BatchFailures::none()),
    };
    let batches = items(harness.instance("me").subscribe(stream).await).batches(8).unwrap();
    to_end(batches.process(1, write).in_order()).await.unwrap();
    assert_eq!(harness.kinesis.written().len(), 1);
}

// A9, B3
#[tokio::test(start_paused = true)]
async fn the_other_parts_of_a_record_that_is_given_up_wait_for_no_evidence() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 3);
    let stream = horizon().max_attempts(1).dead_letter("dead").sink_check(works).stop_at_tip();
    let parts = split(items(harness.instance("me").subscribe(stream).await), 100).resequence();
    to_end(parts.handle(1, async |part| if index(part) == 1 { Err("malformed") } else { Ok(()) })).await.unwrap();
    assert_eq!(harness.kinesis.written().len(), 1);
    assert!(harness.millis() < 60_000, "{} ms", harness.millis());
}

/// A lookup whose time varies, and that fails twice for some records.
async fn find(item: &Item) -> Result<String, &'static str> {
    sleep(millis(5 + index(item) as u64 * 7 % 30)).await;
    if index(item) % 50 == 7 && item.attempt() < 3 { Err("busy") } else { Ok(item.payload().clone()) }
}

/// Notes the records that reach a step.
#[derive(Default)]
struct Arrivals(RefCell<BTreeMap<String, Vec<usize>>>);

impl Arrivals {
    fn note(&self, key: &str, item: &Item) {
        self.0.borrow_mut().entry(key.to_owned()).or_default().push(index(item));
    }

    fn assert_complete_and_in_order(&self, step: &str) {
        let by_key = self.0.borrow();
        assert_eq!(by_key.values().map(Vec::len).sum::<usize>(), 600, "{step}");
        assert!(by_key.values().all(|records| records.is_sorted()), "{step}: {by_key:?}");
    }
}

// A14, A16
#[tokio::test(start_paused = true)]
async fn map_retrying_keeps_the_order_that_the_next_step_asks_for() {
    for step in ["in_key_order", "two lookups", "buffer_by_key", "buffer_by_shard", "in_order"] {
        let harness = Harness::new(&SHARDS);
        let arrivals = Arrivals::default();
        let found = backlog(&harness, horizon()).await.map_retrying(32, find);
        let write = async |item: &Item| {
            arrivals.note(item.partition_key().unwrap(), item);
            Ok::<_, Infallible>(())
        };
        let ack = |key: String, item: Item| {
            arrivals.note(&key, &item);
            item.ack();
            ready(Ok(()))
        };
        let write_batch = |batch: Arc<Batch<String>>| {
            batch.iter().for_each(|item| arrivals.note(item.shard().as_str(), item));
            ready(Ok::<_, Infallible>(()))
        };
        let ended = match step {
            "in_key_order" => to_end(found.handle(32, write).in_key_order()).await,
            "two lookups" => to_end(found.map_retrying(32, find).handle(32, write).in_key_order()).await,
            "buffer_by_key" => {
                to_end(found.buffer_by_key(32, |item| ack(item.partition_key().unwrap().into(), item)).try_collect())
                    .await
            }
            "buffer_by_shard" => {
                to_end(found.buffer_by_shard(32, |item| ack(item.shard().to_string(), item)).try_collect()).await
            }
            _ => to_end(found.batches(50).unwrap().process(8, write_batch).in_order()).await,
        };
        ended.unwrap();
        arrivals.assert_complete_and_in_order(step);
    }
}

// A14, A16
#[tokio::test(start_paused = true)]
async fn a_lookup_that_keeps_failing_delays_only_its_key() {
    let harness = Harness::new(&SHARDS);
    let arrivals = Arrivals::default();
    let find = async |item: &Item| if item.payload() == "a7" { Err("no such key") } else { Ok(()) };
    let write = async |item: &crate::Delivery<()>| {
        arrivals.0.borrow_mut().entry(item.partition_key().unwrap().into()).or_default().push(0);
        Ok::<_, Infallible>(())
    };
    run_for(5, backlog(&harness, horizon()).await.map_retrying(32, find).handle(32, write).in_key_order()).await;
    let by_key = arrivals.0.take();
    assert!(!by_key.contains_key("a7"));
    assert_eq!(by_key.values().map(Vec::len).sum::<usize>(), 580);
}

// A14, A16
#[tokio::test(start_paused = true)]
async fn the_lookups_of_one_key_overlap_unless_a_keyed_step_follows_directly() {
    for step in ["handle", "resequence"] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put_keys("a", &"k".repeat(64));
        let find = async |item: &Item| {
            sleep(seconds(1)).await;
            Ok::<_, Infallible>(item.payload().clone())
        };
        let found = items(harness.instance("me").subscribe(horizon().stop_at_tip()).await).map_retrying(64, find);
        let (start, succeed) = (Instant::now(), async |_: &Item| Ok::<_, Infallible>(()));
        match step {
            "handle" => to_end(found.handle(32, succeed)).await.unwrap(),
            _ => to_end(found.resequence().handle(32, succeed).in_key_order()).await.unwrap(),
        }
        assert!(start.elapsed() < seconds(10), "{step}");
    }
}

// A16
#[tokio::test(start_paused = true)]
async fn a_keyed_step_whose_order_map_retrying_cannot_keep_is_refused_before_its_first_call() {
    for (step, is_resequenced) in [("buffer_by", false), ("channel", false), ("buffer_by", true), ("channel", true)] {
        let harness = Harness::new(&SHARDS);
        let arrivals = Arrivals::default();
        let mut found = backlog(&harness, horizon()).await.map_retrying(32, find).boxed();
        if is_resequenced {
            found = found.resequence().boxed();
        }
        let write = async |item: &Item| {
            arrivals.note(item.partition_key().unwrap(), item);
            Ok::<_, KinesisError>(())
        };
        let ended = if step == "buffer_by" {
            let key = |item: &Item| item.partition_key().map(String::from);
            to_end(found.buffer_by(32, key, async |item| write(&item).await.map(|()| item.ack())).try_collect()).await
        } else {
            let (mut sender, receiver) = mpsc::channel(4);
            tokio::spawn(async move { sender.send_all(&mut found.map(Ok)).await });
            to_end(receiver.handle(32, write).in_key_order()).await
        };
        if is_resequenced {
            ended.unwrap();
            arrivals.assert_complete_and_in_order(step);
        } else {
            let error = ended.unwrap_err().to_string();
            assert!(error.contains("`resequence()`"), "{step}: {error}");
            assert!(arrivals.0.borrow().is_empty(), "{step}");
        }
    }
}

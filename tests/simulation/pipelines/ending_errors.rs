//! An error settles no record, whether it ends the program or a step leaves it out (L12, A7).

use std::{
    convert::Infallible,
    future::ready,
    sync::{Arc, Mutex},
};

use anyhow::Context;
use futures::{FutureExt, StreamExt, channel::mpsc};
use kinesis_stream_seeds::scaled;
use tokio::time::sleep;

use super::steps::{EACH_ONCE, Item, Items, Transactions, index, items, run_for, take_out, tally, to_end};
use crate::{
    Batch, Delivery, DeliveryStreamExt, HandlerError, KinesisError, TryChunkStreamExt,
    simulation::{
        model::harness::{CapturedLogs, Harness, error, horizon, millis, name, next, range, seconds, works},
        pipelines::pairs::pairs,
        sinks::database::{during, produce},
    },
    sinks::database::recovery::{DatabaseFailure, FaultKind},
    util::mutex::lock,
};

const COMES_AGAIN: &str = "next start delivers the record again";

async fn succeed<T: Sync>(_: &Delivery<T>) -> Result<(), Infallible> {
    sleep(millis(50)).await;
    Ok(())
}

// L12, R12
#[tokio::test(start_paused = true)]
async fn aggregates_wait_through_any_number_of_restarts_for_a_program_that_unpacks_them() {
    let (harness, handled) = (Harness::new(&["a"]), Mutex::new(0));
    for _ in 0..3 {
        harness.kinesis.put_aggregate("a", 10);
    }
    for _ in 0..5 {
        let records =
            harness.instance("me").subscribe(horizon().refuse_aggregates().dead_letter("dead").sink_check(works)).await;
        let error = to_end(records.handle(32, succeed)).await.unwrap_err().to_string();
        assert!(error.contains("remove `refuse_aggregates()`"), "{error}");
    }
    let records = harness.instance("me").subscribe(horizon().stop_at_tip()).await;
    let count = async |_: &Delivery| {
        *lock(&handled) += 1;
        Ok::<_, Infallible>(())
    };
    to_end(records.handle(32, count)).await.unwrap();
    assert_eq!(*lock(&handled), 30);
}

// L12, B9
#[tokio::test(start_paused = true)]
async fn without_dead_letters_each_start_ends_at_the_malformed_record_and_says_what_to_set() {
    for is_buffered in [false, true] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 20);
        for _ in 0..3 {
            let decode = |name: &String| if ["a5", "a6", "a9"].contains(&&**name) { Err("no JSON") } else { Ok(()) };
            let decoded = items(harness.instance("me").subscribe(horizon()).await).decode_each(decode);
            // The buffer takes further errors, which `handle` drops while it closes.
            let delay = async |item| sleep(millis(300)).map(|()| item).await;
            let decoded = if is_buffered { decoded.map(delay).buffered(64).boxed() } else { decoded.boxed() };
            let error = to_end(decoded.handle(32, succeed)).await.unwrap_err().to_string();
            assert!(error.contains("sequence number a5") && error.contains("`dead_letter`"), "{error}");
            assert!(error.contains(COMES_AGAIN), "{error}");
            assert_eq!(harness.checkpoint("a").await, "after a4");
        }
    }
}

// L12, L10
#[tokio::test(start_paused = true)]
async fn an_error_that_a_step_leaves_out_holds_the_checkpoint_and_stalls_the_health() {
    let (harness, logs, written) = (Harness::new(&["a"]), CapturedLogs::new(), Mutex::new(0));
    harness.kinesis.put("a", 20);
    let records = harness.instance("me").subscribe(horizon()).await;
    let stats = records.stats_handle();
    let handled = items(records).filter(|item| ready(item.is_ok())).handle(32, async |item| {
        if index(item) == 5 {
            return Err(HandlerError::reject("malformed"));
        }
        sleep(seconds(2)).await;
        *lock(&written) += 1;
        Ok(())
    });
    let script = async {
        harness.until(1_000).await;
        assert_eq!(logs.with("a record stays unsettled").len(), 1);
        harness.until(scaled(330_000, 600_000)).await;
        assert_eq!(*lock(&written), 19);
        assert_eq!(harness.checkpoint("a").await, "after a4");
        let health = stats.snapshot().health().to_string();
        assert!(health.starts_with("stalled") && health.contains("a5"), "{health}");
    };
    during(handled, script).await;
    sleep(seconds(5)).await;
}

// L12, A7, R12
#[tokio::test(start_paused = true)]
async fn by_hand_the_error_leaves_its_record_unsettled_and_log_and_error_say_so() {
    let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
    harness.kinesis.put("a", 1);
    let mut records = harness.instance("me").subscribe(horizon().refuse_aggregates()).await;
    let record = next(&mut records).await;
    assert_eq!(name(&record), "a0");
    record.reject("malformed");
    let spent = error(&mut records).await.to_string();
    assert!(spent.contains(COMES_AGAIN) && spent.contains("`dead_letter`"), "{spent}");
    harness.kinesis.put_aggregate("a", 3);
    assert!(matches!(error(&mut records).await, KinesisError::AggregatedRecord { .. }));
    let lines = logs.with("stays unsettled");
    let [spent, aggregated] = &lines[..] else { panic!("{lines:?}") };
    assert!(spent.contains("sequence_number=a0") && aggregated.contains("sequence_number=a1"), "{lines:?}");
    records.close().await;
    assert_eq!(harness.checkpoint("a").await, "at a0");
}

/// The step whose function returns `HandlerError::reject`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    Process,
    ProcessInOrder,
    ProcessChunks,
    Database,
    /// `handle`, with the rejection as the context of an `anyhow` error.
    HandleWithContext,
}

/// Runs a service without dead letters whose function rejects `a5`, until it ends. Returns its result, and the attempts
/// with which the function saw that record.
async fn reject_a5(
    harness: &Harness,
    ending: Ending,
    table: &Transactions,
    rows: &Mutex<Vec<String>>,
) -> (Result<(), KinesisError>, Vec<u32>) {
    let attempts = Mutex::new(Vec::new());
    let check = |item: &Item| {
        if index(item) != 5 {
            return Ok(());
        }
        lock(&attempts).push(item.attempt());
        Err(HandlerError::reject("malformed"))
    };
    let write = async |batch: Arc<Batch<String>>| {
        sleep(millis(10)).await;
        batch.iter().try_for_each(check).map(|()| lock(rows).extend(batch.payloads().cloned()))
    };
    let write_one = async |item: &Item| {
        check(item).ok().context("no JSON").context(HandlerError::reject("malformed"))?;
        sleep(millis(10)).await;
        lock(rows).push(item.payload().clone());
        anyhow::Ok(())
    };
    let insert =
        |row: &Item| check(row).map_err(|error| DatabaseFailure { fault: FaultKind::Unknown, error: error.into() });
    let stream = if ending == Ending::Database { table.resumes(horizon()) } else { horizon() };
    let records = harness.instance("me").subscribe(stream).await;
    let (closer, items) = (records.closer(), items(records));
    let ended = match ending {
        Ending::Process => to_end(items.batches(10).unwrap().process(4, write)).await,
        Ending::ProcessInOrder => to_end(items.batches(10).unwrap().process(4, write).in_order()).await,
        Ending::ProcessChunks => to_end(items.try_chunks_timeout(10, millis(50)).process_chunks(write)).await,
        Ending::Database => to_end(table.write(items, insert)).await,
        Ending::HandleWithContext => to_end(items.handle(32, write_one)).await,
    };
    closer.close().await;
    (ended, attempts.into_inner().unwrap())
}

// L12, A7, A8, B9, B17, Z7
#[tokio::test(start_paused = true)]
async fn a_rejection_without_dead_letters_ends_each_start_after_one_attempt_and_the_records_before_it() {
    use Ending::{Database, HandleWithContext, Process, ProcessChunks, ProcessInOrder};
    for ending in [Process, ProcessInOrder, ProcessChunks, Database, HandleWithContext] {
        let (harness, table, rows) = (Harness::new(&["a"]), Transactions::default(), Mutex::default());
        harness.kinesis.put("a", 20);
        for start in 0..2 {
            let started_at = harness.millis();
            let (ended, attempts) = reject_a5(&harness, ending, &table, &rows).await;
            let case = format!("{ending:?}, start {start}: {ended:?}");
            let Err(KinesisError::AttemptsSpent { record, attempts: 1, rejected: true, .. }) = ended else {
                panic!("{case}")
            };
            assert_eq!(record.sequence_number().to_string(), "a5", "{case}");
            // Halving calls the function several times, all within the first attempt.
            assert!(!attempts.is_empty() && attempts.iter().all(|attempt| *attempt == 1), "{case}: {attempts:?}");
            assert!(harness.millis() - started_at < 1_000, "{case}: {} ms", harness.millis() - started_at);
            let mut written = [table.rows(), lock(&rows).clone()].concat();
            // Only a sink that stores positions holds the later records back.
            written.retain(|row| ending == Database || !range("a", 6..20).contains(row));
            assert_eq!(tally(&written, &range("a", 0..5)), EACH_ONCE, "{case}");
            assert_eq!(harness.checkpoint("a").await, "after a4", "{case}");
        }
    }
}

/// Passes the items through a task and a channel.
fn through_channel(items: Items, capacity: usize) -> Items {
    let (sender, receiver) = mpsc::channel(capacity);
    tokio::spawn(items.map(Ok).forward(sender));
    receiver.boxed()
}

/// Writes chunks of 10 rows in 100 ms each, with `process_chunks` or `try_for_each_chunk`.
async fn write_chunks(items: Items, settles_by_hand: bool, rows: &Mutex<Vec<String>>) -> Result<(), KinesisError> {
    let insert = async |batch: &Batch<String>| {
        sleep(millis(100)).await;
        lock(rows).extend(batch.payloads().cloned());
    };
    let chunks = items.try_chunks_timeout(10, millis(50));
    if !settles_by_hand {
        return chunks.process_chunks(async |batch| insert(&batch).map(Ok::<_, Infallible>).await).await;
    }
    let write = async |chunk| {
        let batch = Batch::from_iter(chunk);
        insert(&batch).await;
        batch.ack();
        Ok(())
    };
    chunks.try_for_each_chunk(write).await
}

// L12, B15, B17
#[tokio::test(start_paused = true)]
async fn an_error_behind_a_channel_ends_a_chunk_pipeline_on_a_busy_stream_and_loses_nothing() {
    let rejected: [fn(&Item) -> bool; 2] = [|item| index(item) == 55, |item| index(item) % 10 == 5 && index(item) > 50];
    for (settles_by_hand, (capacity, is_rejected)) in pairs(&[false, true], &pairs(&[0, 100_000], &rejected)) {
        let (harness, rows) = (Harness::new(&["a"]), Mutex::default());
        let case = format!("by hand: {settles_by_hand}, a channel of {capacity}");
        harness.kinesis.put("a", 200);
        let records = harness.instance("me").subscribe(horizon()).await;
        let closer = records.closer();
        let good = take_out(through_channel(items(records), capacity), is_rejected, |item| item.reject("malformed"));
        let service = async {
            let ended = to_end(write_chunks(good, settles_by_hand, &rows)).await;
            assert!(matches!(ended, Err(KinesisError::AttemptsSpent { .. })), "{case}: {ended:?}");
            assert!(harness.millis() < 5_000, "{case}: {} ms", harness.millis());
            closer.close().await;
        };
        tokio::join!(service, produce(&harness, "a", 600, millis(1_000)));
        assert_eq!(harness.checkpoint("a").await, "after a54", "{case}");
        assert_eq!(tally(&lock(&rows), &range("a", 0..55)).lost, 0, "{case}");

        let repaired = items(harness.instance("next").subscribe(horizon()).await);
        run_for(30, write_chunks(repaired, settles_by_hand, &rows)).await;
        assert_eq!(tally(&lock(&rows), &range("a", 0..800)).lost, 0, "{case}");
    }
}

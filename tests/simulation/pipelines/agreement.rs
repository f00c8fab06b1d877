//! The endings give the same error the same meaning, and no default timeout fails a slow call (A8, A14, B9).

mod fleets;
mod open_inputs;
mod table;

use std::{
    cell::{Cell, RefCell},
    convert::Infallible,
    error::Error,
    future::{pending, ready},
    sync::Arc,
};

use futures::{FutureExt, StreamExt, TryStreamExt};
use tokio::time::{sleep, timeout};

use super::steps::{Item, Items, Transactions, items, to_end};
use crate::{
    Batch, DeadLetter, DeliveryStreamExt, HandlerError, KinesisError, KinesisStream, TryChunkStreamExt,
    simulation::model::harness::{Harness, horizon, millis, seconds, works},
    sinks::database::recovery::DatabaseFailure,
};

async fn backlog(harness: &Harness, stream: KinesisStream) -> Items {
    harness.kinesis.put("a", 400);
    items(harness.instance("me").subscribe(stream.dead_letter("dead").sink_check(works)).await)
}

fn dead_letters(harness: &Harness) -> Vec<DeadLetter> {
    harness.kinesis.written().into_iter().map(|put| DeadLetter::parse(&put.key, put.data).unwrap()).collect()
}

#[derive(Debug, thiserror::Error)]
#[error("the write failed")]
struct WriteError(#[source] HandlerError);

// A8, B9, B17
#[tokio::test(start_paused = true)]
async fn a_wrapped_handler_error_has_the_same_meaning_in_every_ending() {
    for ending in ["handle", "process", "process_chunks"] {
        let harness = Harness::new(&["a"]);
        let rows = backlog(&harness, horizon().max_attempts(1).stop_at_tip()).await;
        let write = |rows: &[Item]| -> Result<(), Box<dyn Error>> {
            let error = match harness.millis() {
                ..3_000 => HandlerError::unavailable("connection refused"),
                3_000..10_000 => HandlerError::overloaded("too many requests"),
                _ if rows.iter().any(|row| row.payload() == "a7") => HandlerError::reject("malformed"),
                _ => return Ok(()),
            };
            Err(WriteError(error).into())
        };
        let write_batch = async |batch: Arc<Batch<String>>| write(batch.deliveries());
        let pipeline = match ending {
            "handle" => rows.handle(8, async |row| write(std::slice::from_ref(row))).boxed_local(),
            "process" => rows.batches(100).unwrap().process(8, write_batch).boxed_local(),
            _ => rows.try_chunks_timeout(100, millis(50)).process_chunks(write_batch).boxed_local(),
        };
        to_end(pipeline).await.unwrap();
        let letters = dead_letters(&harness);
        let letters: Vec<_> = letters.iter().map(|letter| (letter.is_rejected(), letter.reason())).collect();
        assert_eq!(letters, [(true, "the write failed: rejected: malformed")], "{ending}");
    }
}

// B9
#[tokio::test(start_paused = true)]
async fn a_database_sink_waits_for_as_long_as_its_timeout_after_take_until() {
    let (harness, table) = (Harness::new(&["a"]), Transactions::default());
    let sink = table.sink.clone().timeout(seconds(60)).unwrap();
    let rows = backlog(&harness, sink.resume(horizon())).await.take_until(sleep(seconds(1)));
    let written = sink.write(rows, async |pending, rows| {
        sleep(seconds(40)).await;
        pending.rows = rows.iter().map(|row| row.payload().clone()).collect();
        Ok::<_, DatabaseFailure>(())
    });
    to_end(written).await.unwrap();
    assert_eq!(table.rows().len(), 400);
}

// B9
#[tokio::test(start_paused = true)]
async fn a_program_can_still_commit_what_it_has_kept_from_the_chunks_before_a_close() {
    let (harness, kept) = (Harness::new(&["a"]), RefCell::new(Vec::new()));
    harness.kinesis.put("a", 5);
    let subscription = harness.instance("me").subscribe(horizon()).await;
    let closer = subscription.closer();
    let keep = |chunk: Vec<Item>| {
        kept.borrow_mut().extend(chunk);
        ready(Ok(()))
    };
    let work = async {
        items(subscription).try_chunks_timeout(2, millis(50)).try_for_each_chunk(keep).await.unwrap();
        kept.take().into_iter().for_each(Item::ack);
    };
    futures::join!(work, sleep(seconds(1)).then(|()| closer.close()));
    assert_eq!((harness.millis() / 1_000, &*harness.checkpoint("a").await), (1, "after a4"));
}

// B9
#[tokio::test(start_paused = true)]
async fn handle_returns_the_type_of_error_that_its_input_has() {
    for is_own in [true, false] {
        let harness = Harness::new(&["a"]);
        let rows = backlog(&harness, horizon().stop_at_tip()).await.take(10).map(|row| {
            let row = row?;
            if is_own && row.payload() == "a7" { Err(std::fmt::Error.into()) } else { anyhow::Ok(row) }
        });
        let error = to_end(rows.handle(8, async |_| Ok::<_, Infallible>(()))).await.unwrap_err();
        let is_incomplete = matches!(error.downcast_ref(), Some(KinesisError::Incomplete { .. }));
        assert_eq!((error.is::<std::fmt::Error>(), is_incomplete), (is_own, !is_own), "{error}");
    }
}

// A14
#[tokio::test(start_paused = true)]
async fn a_slow_lookup_is_no_failure_by_default() {
    let harness = Harness::new(&["a"]);
    let find = async |item: &Item| {
        sleep(if item.payload().ends_with("10") { seconds(200) } else { millis(10) }).await;
        Ok::<_, Infallible>(item.attempt())
    };
    let found = backlog(&harness, horizon().stop_at_tip()).await.map_retrying(64, find).resequence();
    let attempts: Vec<_> = to_end(found.map_ok(|item| (*item.payload(), item.ack()).0).try_collect()).await.unwrap();
    assert_eq!(attempts, [1; 400]);
}

// A12, A14
#[tokio::test(start_paused = true)]
async fn a_resequencer_outwaits_the_default_timeout_of_a_lookup_that_hangs_once() {
    let harness = Harness::new(&["a"]);
    let has_hung = Cell::new(false);
    let find = async |item: &Item| {
        if item.payload() == "a7" && !has_hung.replace(true) {
            pending::<()>().await;
        }
        Ok::<_, Infallible>(())
    };
    let found = backlog(&harness, horizon().stop_at_tip()).await.map_retrying(64, find).resequence();
    timeout(seconds(400), found.handle(1, async |_| Ok::<_, Infallible>(()))).await.unwrap().unwrap();
    assert!(harness.millis() >= 300_000);
}

// A14, B9
#[tokio::test(start_paused = true)]
async fn the_default_timeout_of_a_lookup_does_not_prolong_a_stop() {
    let harness = Harness::new(&["a"]);
    let rows = backlog(&harness, horizon()).await.take_until(sleep(seconds(1)));
    let found = rows.map_retrying(8, async |_| pending::<Result<(), Infallible>>().await);
    to_end(found.handle(8, async |_| Ok::<_, Infallible>(()))).await.unwrap();
    assert!(harness.millis() < 30_000, "{} ms", harness.millis());
}

// A8
#[tokio::test(start_paused = true)]
async fn the_timeout_of_process_finds_a_record_that_hangs_and_spares_slow_calls() {
    let harness = Harness::new(&["a"]);
    let written = Cell::new(0);
    let write = async |batch: Arc<Batch<String>>| {
        sleep(if batch.payloads().any(|row| row == "a7") { seconds(3_600) } else { millis(1_900) }).await;
        written.update(|written| written + batch.iter().filter(|row| row.attempt() == 1).count());
        Ok::<_, Infallible>(())
    };
    let batches = backlog(&harness, horizon().stop_at_tip()).await.batches(100).unwrap();
    to_end(batches.process(8, write).timeout(seconds(2))).await.unwrap();
    let letters = dead_letters(&harness);
    assert_eq!((written.get(), letters.len()), (399, 1));
    assert!(letters[0].reason().starts_with("the call took more than 2s"), "{}", letters[0].reason());
}

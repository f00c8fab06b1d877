//! One mistake of a program is not many bad records (A13).

use std::{convert::Infallible, future::ready, sync::Mutex};

use futures::{StreamExt, TryStreamExt, future::join};
use tokio::time::sleep;

use super::steps::{Bucket, Item, Transactions, index, into_table, items, take_out, to_end, write};
use crate::{
    Batch, Delivery, DeliveryStreamExt, HandlerError, KinesisError, KinesisStream,
    simulation::{
        model::harness::{CapturedLogs, Harness, horizon, millis, seconds, works},
        positions::exactly_once::sink::Sink,
        sinks::database::{dead, during, produce},
    },
    sinks::{
        archive::{EncodeError, Encoder, Files},
        database::recovery::FaultKind,
    },
    util::mutex::lock,
};

const WARNING: &str = "nearly all records are given up";

/// An encoder whose schema lacks a field of every item.
#[derive(Default)]
struct WrongSchema;

impl Encoder<String> for WrongSchema {
    fn extension(&self) -> &'static str {
        "parquet"
    }

    fn add(&mut self, _: &Delivery<String>) -> Result<usize, EncodeError> {
        Err("the schema has no field `depth`".into())
    }

    fn finish(self) -> Result<Vec<u8>, EncodeError> {
        Ok(Vec::new())
    }
}

/// Archives 1,707 records with the wrong schema. Returns the result, and the number of dead letters.
async fn backfill(stream: KinesisStream) -> (Result<(), KinesisError>, usize) {
    let (harness, archive) = (Harness::new(&["a"]), Bucket::default().archive());
    harness.kinesis.put("a", 1_707);
    let subscription = harness.instance("me").subscribe(archive.resume(stream.dead_letter("dead").stop_at_tip())).await;
    let written = to_end(archive.write(items(subscription), Files::new(WrongSchema::default))).await;
    sleep(seconds(10)).await;
    (written, dead(&harness).len())
}

// A13
#[tokio::test(start_paused = true)]
async fn a_bounded_read_whose_records_are_all_rejected_goes_on_with_a_warning_and_then_fails() {
    let logs = CapturedLogs::new();
    assert!(matches!(backfill(horizon()).await, (Err(KinesisError::NothingSucceeded { .. }), 1_707)));
    let lines = logs.with(WARNING);
    assert!(lines.len() == 1 && lines[0].contains("no field `depth`") && lines[0].contains("shard=a"), "{lines:?}");
}

// A13, Z6
#[tokio::test(start_paused = true)]
async fn a_new_constraint_stalls_the_health_until_records_are_written_again() {
    let (harness, logs, table) = (Harness::new(&["a"]), CapturedLogs::new(), Transactions::default());
    let subscription = harness.instance("me").subscribe(table.resumes(horizon().dead_letter("dead"))).await;
    let stats = subscription.stats_handle();
    // A filter makes gaps between the records that reach the sink.
    let rows = items(subscription).filter_acking(|item| index(item).is_multiple_of(2)).boxed();
    let insert = |row: &Item| {
        if (100..400).contains(&index(row)) {
            Err(FaultKind::BadRow.with_reason("null value in column"))
        } else {
            Ok(())
        }
    };
    let script = async {
        harness.until(25_250).await;
        let health = stats.snapshot().health().to_string();
        assert!(health.starts_with("stalled") && health.contains("null value in column"), "{health}");
        let run = || stats.snapshot().shards[0].rejection_run;
        assert_eq!((run(), stats.snapshot().shards[0].rejected), (80, 80));
        harness.until(50_000).await;
        assert_eq!((stats.snapshot().health().as_str(), run()), ("ok", 0));
    };
    during(table.write(rows, insert), join(produce(&harness, "a", 500, seconds(1)), script)).await;
    assert_eq!((dead(&harness).len(), table.rows().len()), (150, 100));
    assert!(logs.with(WARNING)[0].contains("null value in column"));
}

// A13
#[tokio::test(start_paused = true)]
async fn bad_records_among_good_ones_are_no_run_although_they_are_given_up_in_a_row() {
    let verdicts: [fn(Item); 2] = [|item| item.reject("malformed"), |item| item.nack_because("malformed")];
    for verdict in verdicts {
        let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
        harness.kinesis.put("a", 1_000);
        let stream = horizon().max_attempts(2).dead_letter("dead").sink_check(works).stop_at_tip();
        let items = take_out(
            items(harness.instance("me").subscribe(stream).await),
            |item| index(item).is_multiple_of(3),
            verdict,
        );
        to_end(items.batches(1_000).unwrap().map_ok(Batch::ack).try_collect::<()>()).await.unwrap();
        assert_eq!((dead(&harness).len(), logs.with(WARNING)), (334, Vec::new()));
    }
}

fn is_stop(ended: &Result<(), KinesisError>, reason: &str) -> bool {
    let is_named = |text: String| text.contains("stop_after_rejections") && text.contains(reason);
    matches!(ended, Err(error @ KinesisError::Invalid { .. }) if is_named(error.to_string()))
}

// A13
#[tokio::test(start_paused = true)]
async fn the_setting_ends_an_archive_before_the_other_records_are_given_up() {
    let (written, letters) = backfill(horizon().stop_after_rejections(100)).await;
    assert!(is_stop(&written, "no field `depth`") && letters <= 100, "{written:?}, {letters}");
}

// A13
#[tokio::test(start_paused = true)]
async fn after_the_stop_a_repaired_program_gets_every_record_that_is_no_dead_letter() {
    for is_exactly_once in [false, true] {
        let (harness, sink, mut rows) = (Harness::new(&["a"]), Sink::default(), Vec::new());
        harness.kinesis.put("a", 2_000);
        let stream = horizon().dead_letter("dead").sink_check(works).stop_after_rejections(50).stop_at_tip();
        let stream = if is_exactly_once {
            sink.resumes(stream)
        } else {
            // The table takes the rows of the first lease, although the subscription does not resume from it.
            drop(sink.claim(&"a".into(), 1));
            stream
        };
        let broken = items(harness.instance("old").subscribe(stream.clone()).await);
        let broken = take_out(broken, |item| index(item) >= 500, |item| item.reject("unknown field"));
        let ended = to_end(into_table(broken, 100, &sink)).await;
        assert!(is_stop(&ended, "unknown field"), "{ended:?}");
        sleep(seconds(10)).await;
        let repaired = items(harness.instance("new").subscribe(stream).await).batches(100).unwrap();
        let process = repaired.process(1, |batch| {
            rows.extend(batch.payloads().cloned());
            if is_exactly_once { write(&sink, &batch) } else { ready(Ok::<_, Infallible>(().into())) }
        });
        to_end(process.in_order()).await.unwrap();
        let mut all = dead(&harness);
        assert!(all.len() <= 50, "{} dead letters", all.len());
        all.extend(rows.into_iter().chain(sink.rows()));
        assert_eq!(all.len(), 2_000);
    }
}

// A13, A7
#[tokio::test(start_paused = true)]
async fn records_that_a_sink_of_the_users_has_passed_become_dead_letters_before_the_stop() {
    let (harness, sink) = (Harness::new(&["a"]), Sink::default());
    harness.kinesis.put("a", 2_000);
    let stream = sink.resumes(horizon().dead_letter("dead").sink_check(works).stop_after_rejections(50));
    let batches = items(harness.instance("me").subscribe(stream).await).batches(200).unwrap();
    let pass_and_reject = |batch: Batch<String>| {
        sink.move_to(&batch.sink_positions()[0]);
        batch.reject("unknown field");
    };
    let ended = to_end(batches.map_ok(pass_and_reject).try_collect()).await;
    assert!(is_stop(&ended, "unknown field"), "{ended:?}");
    let position = sink.claim(&"a".into(), 0).into_position().unwrap();
    assert_eq!((position.extended_sequence_number().to_string(), dead(&harness).len()), ("a199".to_owned(), 200));
}

// A13
#[tokio::test(start_paused = true)]
async fn scattered_bad_records_after_a_short_run_do_not_reach_the_limit() {
    // The bad records are given up after all others are written, or before the first one is.
    for is_rejected_at_once in [false, true] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 10_020);
        let stream = horizon()
            .max_attempts(5)
            .dead_letter("dead")
            .sink_check(works)
            .stop_after_rejections(100)
            .max_in_flight(20_000);
        let items = items(harness.instance("me").subscribe(stream.stop_at_tip()).await);
        let is_bad = |item: &Item| index(item) < 20 || index(item).is_multiple_of(100);
        let ended = if is_rejected_at_once {
            let good = take_out(items, is_bad, |item| item.reject("malformed"));
            to_end(good.batches(10_000).unwrap().max_wait(seconds(20)).map_ok(Batch::ack).try_collect()).await
        } else {
            to_end(items.handle(32, async |item| if is_bad(item) { Err("poison") } else { Ok(()) })).await
        };
        assert!(ended.is_ok() && dead(&harness).len() == 120, "{ended:?}");
    }
}

// A13
#[tokio::test(start_paused = true)]
async fn a_run_whose_records_are_given_up_out_of_order_reaches_the_limit() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 2_000);
    let items = items(
        harness
            .instance("me")
            .subscribe(horizon().dead_letter("dead").sink_check(works).stop_after_rejections(100))
            .await,
    );
    let handled = items.handle(32, async |item| {
        sleep(millis(10 + index(item) as u64 * 7_919 % 200)).await;
        Err(HandlerError::reject("unknown field"))
    });
    assert!(is_stop(&to_end(handled).await, "unknown field"));
    assert!((100..=200).contains(&dead(&harness).len()), "{}", dead(&harness).len());
}

// A13, L9
#[tokio::test(start_paused = true)]
async fn the_calls_that_run_at_the_stop_finish() {
    let (harness, finished) = (Harness::new(&["a"]), Mutex::new(0));
    harness.kinesis.put("a", 500);
    let items = items(
        harness
            .instance("me")
            .subscribe(horizon().dead_letter("dead").sink_check(works).stop_after_rejections(100))
            .await,
    );
    let handled = items.handle(32, async |item| {
        if index(item) >= 20 {
            return Err(HandlerError::reject("unknown field"));
        }
        sleep(seconds(5)).await;
        *lock(&finished) += 1;
        Ok(())
    });
    assert!(is_stop(&to_end(handled).await, "unknown field"));
    assert_eq!(*lock(&finished), 20);
    assert!(harness.checkpoint("a").await.starts_with("after a1"), "{}", harness.checkpoint("a").await);
}

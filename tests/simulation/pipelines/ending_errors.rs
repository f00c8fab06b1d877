//! The error that ends `handle` settles nothing, and one that a step leaves out does (Z7, A7).

use std::{
    convert::Infallible,
    future::{pending, ready},
    sync::Mutex,
};

use futures::{FutureExt, Stream, StreamExt};
use tokio::time::sleep;

use super::steps::{Item, index, items, run_for, to_end};
use crate::{
    Delivery, DeliveryStreamExt, HandlerError, KinesisError,
    simulation::{
        model::harness::{CapturedLogs, Harness, error, horizon, millis, name, next, seconds},
        sinks::database::during,
    },
    util::mutex::lock,
};

const NOT_AGAIN: &str = "again only if the checkpoint has not passed it";

async fn succeed<T: Sync>(_: &Delivery<T>) -> Result<(), Infallible> {
    sleep(millis(50)).await;
    Ok(())
}

// Z7, R12
#[tokio::test(start_paused = true)]
async fn aggregates_wait_through_any_number_of_restarts_for_a_program_that_unpacks_them() {
    let (harness, handled) = (Harness::new(&["a"]), Mutex::new(0));
    for _ in 0..3 {
        harness.kinesis.put_aggregate("a", 10);
    }
    for _ in 0..5 {
        let records = harness.instance("me").subscribe(horizon().max_attempts(5).dead_letter("dead")).await;
        let error = to_end(records.handle(32, succeed)).await.unwrap_err().to_string();
        assert!(error.contains("deaggregate()") && !error.contains(NOT_AGAIN), "{error}");
    }
    let records = harness.instance("me").subscribe(horizon().stop_at_tip()).await;
    let count = async |_: &Delivery| {
        *lock(&handled) += 1;
        Ok::<_, Infallible>(())
    };
    to_end(records.handle(32, count)).await.unwrap();
    assert_eq!(*lock(&handled), 30);
}

// Z7, B9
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
            assert!(error.contains("the next start delivers the record again"), "{error}");
            assert_eq!(harness.checkpoint("a").await, "after a4");
        }
    }
}

/// The items of shard `a` without errors. `handle` rejects the record `a5` of them.
async fn without_errors(harness: &Harness) -> impl Stream<Item = Result<Item, KinesisError>> + use<> {
    harness.kinesis.put("a", 20);
    items(harness.instance("me").subscribe(horizon()).await).filter(|item| ready(item.is_ok()))
}

// Z7
#[tokio::test(start_paused = true)]
async fn an_error_that_a_step_leaves_out_settles_its_record_once_the_earlier_records_are_through() {
    let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
    let handled = without_errors(&harness).await.handle(32, async |item| {
        if index(item) == 5 {
            return Err(HandlerError::reject("malformed"));
        }
        sleep(seconds(2)).await;
        Ok(())
    });
    let skipped = || logs.with("because the program has handled its error").len();
    let script = async {
        harness.until(1_900).await;
        assert_eq!(skipped(), 0);
        harness.until(4_000).await;
        assert_eq!((skipped(), harness.checkpoint("a").await.as_str()), (1, "after a19"));
    };
    during(handled, script).await;
    sleep(seconds(5)).await;
}

// Z7
#[tokio::test(start_paused = true)]
async fn an_error_that_a_step_leaves_out_waits_only_20_s_for_a_record_that_does_not_get_through() {
    let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
    let handled = without_errors(&harness).await.handle(32, async |item| match index(item) {
        5 => Err(HandlerError::reject("malformed")),
        9 => pending().await,
        _ => Ok(()),
    });
    run_for(22, handled).await;
    assert_eq!((logs.with("has handled its error").len(), harness.checkpoint("a").await.as_str()), (1, "after a8"));
    sleep(seconds(5)).await;
}

// A7, R12
#[tokio::test(start_paused = true)]
async fn by_hand_the_error_settles_its_record_and_log_and_error_say_so() {
    let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
    harness.kinesis.put("a", 1);
    let mut records = harness.instance("me").subscribe(horizon()).await;
    let record = next(&mut records).await;
    assert_eq!(name(&record), "a0");
    record.reject("malformed");
    let spent = error(&mut records).await.to_string();
    harness.kinesis.put_aggregate("a", 3);
    let aggregated = error(&mut records).await.to_string();
    assert!(spent.contains(NOT_AGAIN) && spent.contains("`dead_letter`"), "{spent}");
    assert!(aggregated.contains(NOT_AGAIN), "{aggregated}");
    let lines = logs.with(NOT_AGAIN);
    assert!(lines.len() == 1 && lines[0].contains("sequence_number=a0"), "{lines:?}");
    records.close().await;
    assert!(harness.checkpoint("a").await.starts_with("after a1"));
}

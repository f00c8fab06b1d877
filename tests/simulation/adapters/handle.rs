//! `handle` settles as its function answers, and returns once its subscription has closed (B9, L9).

use std::{
    convert::Infallible,
    future::{pending, ready},
    panic::AssertUnwindSafe,
    sync::{
        Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use anyhow::Context;
use futures::{FutureExt, StreamExt, TryStreamExt, channel::mpsc, future::join, stream};
use kinesis_stream_seeds::{Rng, scaled};
use tokio::time::{sleep, timeout};

use super::map_retrying::reasons;
use crate::{
    Delivery, DeliveryStreamExt, ErrorClass, FailureKind, HandlerError, KinesisError,
    simulation::{
        model::{
            harness::{CapturedLogs, Harness, horizon, in_drop_scope, millis, name, range, seconds, works},
            script::{Fault, Rule},
            scripted_service::ServiceOp,
            scripted_table::TableOp,
        },
        pipelines::steps::{EACH_ONCE, Item, index, items, parts, split, tally, to_end},
        sinks::database::{dead, during, produce},
    },
    subscription::signals::ShutdownListener,
    util::mutex::lock,
};

async fn succeed<T: Sync>(_: &Delivery<T>) -> Result<(), Infallible> {
    sleep(millis(5)).await;
    Ok(())
}

/// The checkpoint of shard `a`, and whether its lease is released.
async fn left(harness: &Harness) -> (String, bool) {
    (harness.checkpoint("a").await, harness.row("a").await.unwrap().owner.is_none())
}

// B9
#[tokio::test(start_paused = true)]
async fn each_answer_settles_its_record_and_transient_errors_are_passed_over() {
    let (harness, running, most) = (Harness::new(&["a"]), AtomicUsize::new(0), AtomicUsize::new(0));
    harness.kinesis.put("a", 100);
    let instance = harness.instance("me");
    instance.service.fail(Rule::on(ServiceOp::GetRecords).times(3), FailureKind::Unreachable);
    let records =
        instance.subscribe(horizon().max_attempts(2).dead_letter("dead").sink_check(works).stop_at_tip()).await;
    let answer = async |record: &Delivery| {
        most.fetch_max(running.fetch_add(1, Relaxed) + 1, Relaxed);
        sleep(millis(5)).await;
        running.fetch_sub(1, Relaxed);
        match (name(record), record.attempt()) {
            ("a1", 1) | ("a2", _) => Err(std::io::Error::other("refused")).context("the page was not sent"),
            ("a3", 1) => Err(HandlerError::reject("malformed").into()),
            _ => Ok(()),
        }
    };
    to_end(records.handle(8, answer)).await.unwrap();
    assert_eq!(reasons(&harness), ["malformed", "the page was not sent: refused"]);
    assert_eq!((left(&harness).await, most.into_inner()), (("after a99".into(), true), 8));
}

// B9, B2
#[tokio::test(start_paused = true)]
async fn an_outage_that_the_function_reports_spends_no_attempt() {
    let harness = Harness::new(&["a"]);
    let records =
        harness.instance("me").subscribe(horizon().max_attempts(1).dead_letter("dead").sink_check(works)).await;
    let is_down = || (10_000..70_000).contains(&harness.millis());
    let handled = records.handle(8, async |_| if is_down() { Err(HandlerError::unavailable("down")) } else { Ok(()) });
    during(handled, join(produce(&harness, "a", 1_800, millis(500)), harness.until(100_000))).await;
    assert_eq!((dead(&harness).len(), harness.checkpoint("a").await.as_str()), (0, "after a1799"));
}

// B9, A14
#[tokio::test(start_paused = true)]
async fn only_the_parts_that_failed_are_handled_again() {
    for is_ordered in [false, true] {
        let (harness, rows, rng) = (Harness::new(&["a"]), Mutex::new(Vec::new()), Mutex::new(Rng(1)));
        harness.kinesis.put_keys("a", &"k".repeat(20));
        let records = items(harness.instance("me").subscribe(horizon().max_attempts(5).stop_at_tip()).await);
        let handled = split(records, 200).handle(32, async |part| {
            anyhow::ensure!(!lock(&rng).one_in(100), "busy");
            lock(&rows).push(part.payload().clone());
            Ok(())
        });
        to_end(if is_ordered { handled.in_key_order() } else { handled }).await.unwrap();
        assert_eq!(tally(&lock(&rows), &parts(20, 200)), EACH_ONCE);
        assert_eq!(*lock(&rows) == parts(20, 200), is_ordered);
    }
}

// B9
#[tokio::test(start_paused = true)]
async fn in_key_order_a_record_that_fails_holds_up_its_key_alone() {
    let (harness, rows) = (Harness::new(&["a"]), Mutex::new(Vec::new()));
    harness.kinesis.put_keys("a", "klklkl");
    let handled = harness.instance("me").subscribe(horizon().stop_at_tip()).await.handle(8, async |record| {
        anyhow::ensure!((name(record), record.attempt()) != ("a0", 1), "busy");
        lock(&rows).push(name(record).to_owned());
        Ok(())
    });
    to_end(handled.in_key_order()).await.unwrap();
    assert_eq!(*lock(&rows), ["a1", "a3", "a5", "a0", "a2", "a4"]);
}

// B9, B6
#[tokio::test(start_paused = true)]
async fn a_backfill_waits_for_a_call_that_runs_into_its_timeout() {
    let (harness, rows) = (Harness::new(&["a"]), Mutex::new(Vec::new()));
    harness.kinesis.put("a", 500);
    let handled = items(harness.instance("me").subscribe(horizon().stop_at_tip()).await).handle(64, async |item| {
        if index(item) == 250 && item.attempt() == 1 {
            pending::<()>().await;
        }
        lock(&rows).push(item.payload().clone());
        Ok::<_, Infallible>(())
    });
    to_end(handled.timeout(seconds(5))).await.unwrap();
    assert_eq!(tally(&lock(&rows), &range("a", 0..500)), EACH_ONCE);
}

// B9, B6
#[tokio::test(start_paused = true)]
async fn a_bounded_read_with_work_left_is_incomplete() {
    for is_closed in [false, true] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 500);
        let records = harness.instance("me").subscribe(horizon().stop_at_tip()).await;
        let records = if is_closed { records.close_on(sleep(millis(50))).boxed() } else { records.take(100).boxed() };
        let error = to_end(records.handle(1, succeed)).await.unwrap_err();
        assert!(matches!(error, KinesisError::Incomplete { .. }), "{error}");
        assert!(left(&harness).await.1);
    }
}

// B9
#[tokio::test(start_paused = true)]
async fn it_waits_for_the_release_although_it_has_got_no_item() {
    let (harness, other) = (Harness::new(&["a"]), Harness::new(&["a"]));
    let mut subscriptions = Vec::new();
    for harness in [&harness, &other] {
        let instance = harness.instance("me");
        instance.table.script.plan(Rule::on(TableOp::Release), Fault::Delay(millis(500)));
        subscriptions.push(instance.subscribe(horizon()).await.close_on(sleep(seconds(5))));
    }
    to_end(stream::select_all(subscriptions).map_ok(|record| record).boxed().handle(8, succeed)).await.unwrap();
    assert!(left(&harness).await.1 && left(&other).await.1);
}

// B9, A7
#[tokio::test(start_paused = true)]
async fn a_close_waits_for_the_dead_letters() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 3);
    let instance = harness.instance("me");
    instance.service.script.plan(Rule::on(ServiceOp::PutRecord).always(), Fault::Delay(seconds(2)));
    let records = instance.subscribe(horizon().dead_letter("dead").sink_check(works)).await.close_on(sleep(seconds(1)));
    let handled = items(records).handle(8, async |item| {
        sleep(seconds(2 * index(item) as u64)).await;
        Err(HandlerError::reject("malformed"))
    });
    to_end(handled).await.unwrap();
    assert_eq!((dead(&harness).len(), left(&harness).await), (3, ("after a2".into(), true)));
}

// B9, X2
#[tokio::test(start_paused = true)]
async fn after_an_error_the_calls_finish_and_their_checkpoint_is_stored() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 8);
    let handled = items(harness.instance("me").subscribe(horizon()).await).handle(16, async |item| {
        if index(item) == 7 {
            return Err(HandlerError::reject("malformed"));
        }
        sleep(seconds(3)).await;
        Ok(())
    });
    assert_eq!(to_end(handled).await.unwrap_err().class(), ErrorClass::Record);
    assert_eq!((left(&harness).await, harness.millis() / 1_000), (("after a6".into(), true), 3));
}

// B9, X1
#[tokio::test(start_paused = true)]
async fn a_fatal_error_is_returned_although_all_calls_hang() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 10);
    let handled =
        harness.instance("me").subscribe(horizon()).await.handle(1, async |_| pending::<Result<(), String>>().await);
    let (handled, ()) = join(to_end(handled), sleep(seconds(1)).then(|()| harness.steal("a", "me"))).await;
    assert!(matches!(handled, Err(KinesisError::DuplicateOwner { .. })), "{handled:?}");
}

// B9
#[tokio::test(start_paused = true)]
async fn a_checkpoint_that_cannot_be_stored_is_an_error() {
    let (harness, stream) = (Harness::new(&["a"]), horizon());
    harness.kinesis.put("a", 10);
    let instance = harness.instance("me");
    let records = instance.subscribe(stream).await;
    instance.table.fail(Rule::everything());
    let error = to_end(records.take(10).handle(8, succeed)).await.unwrap_err();
    assert!(matches!(error, KinesisError::Store { action: "closing", .. }), "{error}");
}

// B9, A2
#[tokio::test(start_paused = true)]
async fn a_panic_or_a_cancellation_loses_nothing_even_inside_ack_on_drop() {
    for panics in [true, false] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 20);
        let mut records = items(harness.instance("me").subscribe(horizon()).await);
        let items = if panics { records.map(ready).buffered(8).boxed() } else { records.by_ref().boxed() };
        let handled = items.handle(2, async |item: &Item| {
            sleep(if index(item) < 4 { millis(5) } else { seconds(10) }).await;
            assert!(index(item) < 4, "a bug");
            Ok::<_, Infallible>(())
        });
        let ended = timeout(seconds(if panics { 60 } else { 5 }), AssertUnwindSafe(handled).catch_unwind());
        let ended = in_drop_scope(ended).await;
        assert_eq!(ended.map(|ended| ended.is_err()).ok(), panics.then_some(true));
        sleep(seconds(if panics { 0 } else { 3 })).await;
        assert_eq!(left(&harness).await, ("after a3".into(), panics));
    }
}

// L9, B9
#[tokio::test(start_paused = true)]
async fn a_call_that_hangs_ends_with_the_drain_and_a_second_signal_ends_that_at_once() {
    for (signals_at, ends_at) in [(&[5][..], 25), (&[5, 5], 25), (&[5, 7], 7)] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 20);
        let (records, listener) = (harness.instance("me").subscribe(horizon()).await, ShutdownListener::new());
        listener.register(records.context());
        let handled =
            items(records).handle(1, async |item| if index(item) == 9 { pending().await } else { succeed(item).await });
        let send = async {
            for second in signals_at {
                harness.until(second * 1_000).await;
                listener.on_signal();
            }
        };
        join(to_end(handled), send).await.0.unwrap();
        assert_eq!((left(&harness).await, harness.millis() / 1_000), (("after a8".into(), true), ends_at));
    }
}

// B9
#[tokio::test(start_paused = true)]
async fn a_bounded_read_may_follow_another() {
    let (first, second) = (Harness::new(&["a"]), Harness::new(&["a"]));
    let records = stream::iter([&first, &second]).then(async |harness| {
        sleep(seconds(5)).await;
        harness.kinesis.put("a", 10);
        harness.instance("me").subscribe(horizon().stop_at_tip()).await
    });
    to_end(records.flatten().handle(8, succeed)).await.unwrap();
    assert_eq!([left(&first).await, left(&second).await], [0; 2].map(|_| ("after a9".into(), true)));
}

// B9
#[tokio::test(start_paused = true)]
async fn a_function_that_borrows_runs_in_a_task_and_behind_a_channel() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 10);
    let records = harness.instance("me").subscribe(horizon()).await;
    let records = records.decode_each(|bytes| Ok::<_, Infallible>(bytes.len())).close_on(sleep(seconds(5)));
    let (sender, receiver) = mpsc::channel(4);
    tokio::spawn(records.map(Ok).forward(sender));
    let task = tokio::spawn(async move {
        let (prefix, rows) = (String::from("row "), Mutex::new(Vec::new()));
        let found =
            receiver.map_retrying(2, async |record| succeed(record).await.map(|()| prefix.clone() + name(record)));
        found
            .handle(2, async |row| succeed(row).await.map(|()| lock(&rows).push(row.payload().clone())))
            .await
            .unwrap();
        rows.into_inner().unwrap()
    });
    assert_eq!(tally(&to_end(task).await.unwrap(), &range("row a", 0..10)), EACH_ONCE);
    assert_eq!(left(&harness).await, ("after a9".into(), true));
}

// L10
#[tokio::test(start_paused = true)]
async fn a_backlog_of_one_key_that_advances_is_no_stall() {
    let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
    // The last record waits for more than the five minutes that would make it a stall.
    let (backlog, end, last) = scaled((700, 360, "after a699"), (2_000, 1_010, "after a1999"));
    harness.kinesis.put_keys("a", &"k".repeat(backlog));
    let records = harness.instance("me").subscribe(horizon()).await;
    let stats = records.stats_handle();
    let handled = records.handle(32, async |_| sleep(millis(500)).map(Ok::<_, Infallible>).await);
    let watch = async {
        for second in 1..end {
            harness.until(second * 1_000).await;
            assert_ne!(stats.snapshot().health().as_str(), "stalled", "at {second} s");
        }
    };
    during(handled.in_key_order(), watch).await;
    assert_eq!((harness.checkpoint("a").await.as_str(), logs.with("WARN")), (last, Vec::new()));
    sleep(seconds(5)).await;
}

//! Stops, errors of the source, and drops.

use std::future::ready;

use futures::{StreamExt, TryStreamExt, channel::mpsc};
use tokio::time::{sleep, timeout};

use super::{Answer, Table, all_except, backlog, dead_letters, looked_up, subscribe};
use crate::{
    ErrorClass, HandlerError, KinesisError, TryChunkStreamExt,
    simulation::{
        model::harness::{
            CapturedLogs, Harness, horizon, in_drop_scope, millis, name, next, range, reliable, seconds, works,
        },
        pipelines::steps::{Items, index, items, look_up, run_for, take_out, to_end},
    },
};

// B17, L9, L10
#[tokio::test(start_paused = true)]
async fn the_log_names_a_hung_call_and_a_stop_cancels_it_after_the_drain() {
    for records in [2, 1_000] {
        let logs = CapturedLogs::new();
        let harness = backlog(records);
        let table = Table::new(|_| Answer::Hang);
        let subscription = subscribe(&harness, reliable()).await.close_on(sleep(seconds(30)));
        to_end(table.write(looked_up(subscription), None)).await.unwrap();
        assert!((50_000..51_000).contains(&harness.millis()), "{} ms", harness.millis());
        assert_eq!(logs.with("no call has ended").len(), 1, "{records} records");
        assert_eq!(logs.with("use `chunks_timeout`"), [""; 0]);
    }
}

// B17, L9
#[tokio::test(start_paused = true)]
async fn after_take_until_a_sink_that_writes_nothing_is_given_up() {
    let failures: [fn() -> Answer; 3] =
        [|| Answer::Hang, || Answer::error("connection refused"), || Answer::of(HandlerError::overloaded("busy"))];
    for failure in failures {
        for call_timeout in [None, Some(seconds(5))] {
            let harness = backlog(1_000);
            let table = Table::new(|_| failure());
            let rows = items(subscribe(&harness, reliable().dead_letter("dead").sink_check(works)).await)
                .take_until(sleep(seconds(1)));
            to_end(table.write(rows.boxed(), call_timeout)).await.unwrap();
            assert!(harness.millis() <= 21_000, "{} ms", harness.millis());
            assert_eq!(dead_letters(&harness), [""; 0]);
        }
    }
}

// B13, B17, L9
#[tokio::test(start_paused = true)]
async fn a_stop_waits_out_no_pause() {
    let failures: [fn() -> Answer; 3] = [
        || Answer::of(HandlerError::overloaded("busy").retry_after(seconds(60))),
        || Answer::of(HandlerError::unavailable("connection refused")),
        || Answer::error("connection refused"),
    ];
    for failure in failures {
        let harness = backlog(1_000);
        let table = Table::new(|_| failure());
        let subscription =
            subscribe(&harness, reliable().dead_letter("dead").sink_check(works)).await.close_on(sleep(seconds(5)));
        to_end(table.write(looked_up(subscription), None)).await.unwrap();
        assert!(harness.millis() <= 5_500, "{} ms", harness.millis());
        assert_eq!(dead_letters(&harness), [""; 0]);
    }
}

// B17, L9
#[tokio::test(start_paused = true)]
async fn a_restart_in_a_backlog_repeats_nothing_and_keeps_its_dead_letters() {
    let harness = backlog(1_000);
    let table = Table::new(|rows| {
        let is_bad = rows.payloads().any(|row| row.ends_with("50"));
        if is_bad { Answer::of(HandlerError::reject("malformed")) } else { Answer::Write }
    });
    let stream = reliable().dead_letter("dead").sink_check(works);
    let subscription = subscribe(&harness, stream.clone()).await.close_on(sleep(millis(700)));
    let closer = subscription.closer();
    to_end(table.write(looked_up(subscription), None)).await.unwrap();
    closer.close().await;
    assert!((100..3_000).contains(&table.rows.borrow().len()));
    to_end(table.write(looked_up(subscribe(&harness, stream.stop_at_tip()).await), None)).await.unwrap();
    assert_eq!((table.rows.borrow().len(), table.repeats(), dead_letters(&harness).len()), (3_960, 0, 40));
}

// B6, B17
#[tokio::test(start_paused = true)]
async fn a_bounded_read_waits_for_a_long_pause_of_its_sink() {
    let harness = backlog(30);
    let table = Table::new(|_| match harness.millis() {
        ..100_000 => Answer::of(HandlerError::overloaded("busy").retry_after(seconds(60))),
        _ => Answer::Write,
    });
    let subscription = subscribe(&harness, reliable().stop_at_tip()).await;
    let closer = subscription.closer();
    to_end(table.write(looked_up(subscription), None)).await.unwrap();
    assert_eq!(table.sorted_rows(), all_except(30, &[]));
    assert!(closer.close().await.is_complete());
}

fn through_channel(rows: Items) -> Items {
    let (sender, receiver) = mpsc::channel(4);
    tokio::spawn(rows.map(Ok).forward(sender));
    receiver.boxed()
}

// B17, L12
#[tokio::test(start_paused = true)]
async fn a_record_whose_error_ends_the_pipeline_is_delivered_at_the_next_start() {
    for is_behind_channel in [false, true] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 10);
        let table = Table::new(|rows| Answer::unless_any(&["a5"], rows));
        let subscription = subscribe(&harness, horizon().max_attempts(2)).await;
        let closer = subscription.closer();
        let mut rows = items(subscription);
        if is_behind_channel {
            rows = through_channel(rows);
        }
        let result = to_end(table.write(rows, None)).await;
        assert!(matches!(result, Err(KinesisError::AttemptsSpent { .. })), "{result:?}");
        // On a quiet stream, the task that feeds the channel does not notice that the receiver is gone.
        sleep(seconds(5)).await;
        assert!(harness.row("a").await.unwrap().owner.is_none(), "behind a channel: {is_behind_channel}");
        closer.close().await;
        assert_eq!(name(&next(&mut subscribe(&harness, horizon()).await).await), "a5");
    }
}

// B17, L12
#[tokio::test(start_paused = true)]
async fn an_error_that_waits_for_a_slow_call_does_not_settle_its_record() {
    for is_behind_channel in [false, true] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 10);
        let table =
            Table::new(|rows| if rows.payloads().any(|row| row == "a10") { Answer::Hang } else { Answer::Write });
        let subscription = subscribe(&harness, horizon().drain_timeout(seconds(60))).await;
        let closer = subscription.closer();
        let delayed = look_up(items(subscription), 8, |row| if index(row) == 5 { seconds(5) } else { millis(1) });
        let mut rows = take_out(delayed, |row| index(row) == 5, |row| row.reject("malformed"));
        if is_behind_channel {
            rows = through_channel(rows);
        }
        let put_later = async {
            sleep(seconds(1)).await;
            harness.kinesis.put("a", 1);
        };
        let (result, ()) = tokio::join!(to_end(table.write(rows, None)), put_later);
        assert!(matches!(result, Err(KinesisError::AttemptsSpent { .. })), "{result:?}");
        assert!(harness.millis() >= 60_000);
        closer.close().await;
        assert_eq!(harness.checkpoint("a").await, "after a4", "behind a channel: {is_behind_channel}");
    }
}

// B17, L12
#[tokio::test(start_paused = true)]
async fn a_record_whose_error_the_program_ignores_holds_the_checkpoint() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 10);
    let table = Table::new(|rows| Answer::unless_any(&["a5"], rows));
    let subscription = subscribe(&harness, horizon().max_attempts(2).stop_at_tip()).await;
    let closer = subscription.closer();
    let rows =
        items(subscription).filter(|item| ready(!item.as_ref().is_err_and(|it| it.class() == ErrorClass::Record)));
    assert!(matches!(to_end(table.write(rows.boxed(), None)).await, Err(KinesisError::Incomplete { .. })));
    assert!(!closer.close().await.is_complete());
    assert_eq!(table.rows.borrow().len(), 9);
    assert_eq!(harness.checkpoint("a").await, "after a4");
}

// B17
#[tokio::test(start_paused = true)]
async fn the_rows_before_an_error_of_the_source_are_written() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1_000);
    let table = Table::new(|_| Answer::Write);
    let rows = items(subscribe(&harness, reliable()).await).and_then(|row| {
        ready(if index(&row) == 250 { Err(KinesisError::invalid("lookup", "it fails")) } else { Ok(row) })
    });
    let error = to_end(table.write(rows.boxed(), None)).await.unwrap_err();
    assert!(error.to_string().contains("it fails"), "{error}");
    assert_eq!(*table.rows.borrow(), range("a", 0..250));
}

// A2, B17
#[tokio::test(start_paused = true)]
async fn dropping_the_future_acknowledges_nothing_inside_ack_on_drop() {
    let failures: [fn() -> Answer; 2] = [|| Answer::Hang, || Answer::of(HandlerError::overloaded("busy"))];
    for failure in failures {
        let harness = backlog(100);
        let table = Table::new(|_| failure());
        let subscription = subscribe(&harness, horizon()).await;
        let stats = subscription.stats_handle();
        in_drop_scope(timeout(seconds(10), table.write(looked_up(subscription), None))).await.unwrap_err();
        assert!(!table.calls.borrow().is_empty());
        assert_eq!(stats.snapshot().shards.iter().map(|shard| shard.acked).sum::<u64>(), 0);
    }
}

// B11, B17
#[tokio::test(start_paused = true)]
async fn lookups_run_on_during_a_call_until_the_next_chunk_is_full() {
    let harness = backlog(1_000);
    let table = Table::new(|_| Answer::Hang);
    let subscription = subscribe(&harness, reliable()).await;
    let (sender, finished) = mpsc::unbounded();
    let rows = look_up(items(subscription), 8, |_| millis(40)).inspect(move |_| sender.unbounded_send(()).unwrap());
    run_for(10, table.write(rows.boxed(), None)).await;
    let looked_up = finished.count().await;
    let calls = table.calls.borrow();
    assert_eq!((calls.len(), looked_up), (1, calls[0] + 100 + 7));
}

// B17, L9
#[tokio::test(start_paused = true)]
async fn a_drain_that_runs_out_blames_a_call_only_if_that_has_taken_long() {
    for does_write_hang in [false, true] {
        let logs = CapturedLogs::new();
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 100);
        let subscription = subscribe(&harness, reliable()).await.close_on(sleep(seconds(1)));
        // The last of these lookups outlast the drain.
        let rows = look_up(items(subscription), 200, |row| millis(300 * index(row) as u64));
        let write = async |_rows| {
            sleep(if does_write_hang { seconds(3_600) } else { seconds(2) }).await;
            anyhow::Ok(())
        };
        to_end(rows.try_chunks_timeout(500, millis(50)).process_chunks(write).timeout(seconds(30))).await.unwrap();
        assert_eq!(logs.with("the drain ran out").len(), 1);
        assert_eq!(logs.with("a call for a chunk has not ended").len(), usize::from(does_write_hang));
    }
}

//! What the answers of the handler mean.

use std::{
    cell::{Cell, RefCell},
    convert::Infallible,
    sync::Arc,
};

use futures::{StreamExt, stream};
use kinesis_stream_seeds::scaled;
use tokio::time::{Instant, sleep};

use super::{Answer, Table, all_except, backlog, dead_letters, looked_up, sorted, subscribe};
use crate::{
    Batch, BatchFailures, HandlerError, KinesisStream, SinkPosition, TryChunkStreamExt,
    simulation::{
        model::harness::{CapturedLogs, Harness, down_during, horizon, millis, range, reliable, seconds, works},
        pipelines::steps::{index, items, look_up, parts, run_for, split, to_end},
        sinks::database::during,
    },
};

const BAD: [&str; 5] = ["a0", "a201", "b77", "c78", "d399"];

fn with_dead_letters() -> KinesisStream {
    reliable().dead_letter("dead").sink_check(works)
}

// A8, B17
#[tokio::test(start_paused = true)]
async fn exactly_the_bad_rows_become_dead_letters_and_no_good_row_uses_an_attempt() {
    for stream in [with_dead_letters(), horizon().max_attempts(1).dead_letter("dead").sink_check(works)] {
        let harness = backlog(400);
        let table = Table::new(|rows| Answer::unless_any(&BAD, rows));
        to_end(table.write(looked_up(subscribe(&harness, stream.stop_at_tip()).await), None)).await.unwrap();
        assert_eq!(dead_letters(&harness), BAD);
        assert_eq!(table.sorted_rows(), all_except(400, &BAD));
        assert!(table.probes.get() <= 1);
        assert_eq!(table.highest_attempt.get(), 1);
    }
}

// A15, B17
#[tokio::test(start_paused = true)]
async fn a_row_that_is_rejected_panics_or_hangs_is_found_too() {
    let failures: [fn() -> Answer; 3] =
        [|| Answer::of(HandlerError::reject("malformed")), || panic!("a bug"), || Answer::Hang];
    for failure in failures {
        let harness = backlog(100);
        let table = Table::new(|rows| if rows.payloads().any(|row| row == "b7") { failure() } else { Answer::Write });
        let rows = looked_up(subscribe(&harness, with_dead_letters().stop_at_tip()).await);
        to_end(table.write(rows, Some(seconds(2)))).await.unwrap();
        assert_eq!(dead_letters(&harness), ["b7"]);
        assert_eq!(table.sorted_rows(), all_except(100, &["b7"]));
        assert_eq!(table.highest_attempt.get(), 1);
    }
}

// B17, L10
#[tokio::test(start_paused = true)]
async fn the_log_names_only_the_bad_row() {
    let logs = CapturedLogs::new();
    let harness = backlog(100);
    let table = Table::new(|rows| Answer::unless_any(&["c42"], rows));
    run_for(60, table.write(looked_up(subscribe(&harness, reliable()).await), None)).await;
    assert_eq!(logs.with("records=100").len(), 1);
    let named = logs.with("sequence_number=");
    assert!(named.iter().all(|line| line.contains("sequence_number=c42")), "{named:?}");
    assert_eq!(named.iter().filter(|line| line.contains("an attempt failed")).count(), 1, "{named:?}");
    assert_eq!(named.iter().filter(|line| line.contains("the record keeps failing")).count(), 1, "{named:?}");
}

// A8, B17
#[tokio::test(start_paused = true)]
async fn named_rows_are_retried_or_rejected_and_the_others_are_acknowledged() {
    let harness = backlog(10);
    let calls = RefCell::new(Vec::new());
    let chunks =
        items(subscribe(&harness, with_dead_letters().stop_at_tip()).await).try_chunks_timeout(100, millis(50));
    let written = chunks.process_chunks(async |rows| {
        calls.borrow_mut().push(rows.len());
        let mut failures = BatchFailures::none();
        for (index, row) in rows.iter().enumerate().filter(|_| calls.borrow().len() == 1) {
            match row.payload().as_str() {
                "a1" => failures.retry(index, "a conflict"),
                "b2" => failures.reject(index, "malformed"),
                "c3" | "d4" => failures.overloaded(index, "too many requests"),
                _ => {}
            }
        }
        Ok::<_, Infallible>(failures)
    });
    to_end(written).await.unwrap();
    assert_eq!(*calls.borrow(), [40, 2, 1]);
    assert_eq!(dead_letters(&harness), ["b2"]);
}

// B2, B3, B17
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn an_outage_makes_no_dead_letter() {
    let unavailable: fn() -> Answer = || Answer::of(HandlerError::unavailable("connection refused"));
    // The answer during the outage, whether the check sees it, the attempts, and the most calls in its five minutes.
    let cases = [
        (unavailable, false, 1, 200),
        (|| Answer::error("connection refused"), true, 5, 3_200),
        (|| Answer::Hang, true, 5, 70),
    ];
    for (failure, is_checked, attempts, most_calls) in cases {
        let harness = backlog(400);
        let check = down_during(if is_checked { 100..300_000 } else { 0..0 });
        let stream = with_dead_letters().max_attempts(attempts).sink_check(check);
        let failed_calls = Cell::new(0);
        let table = Table::new(|_| {
            if !(100..300_000).contains(&harness.millis()) {
                return Answer::Write;
            }
            failed_calls.set(failed_calls.get() + 1);
            failure()
        });
        run_for(330, table.write(looked_up(subscribe(&harness, stream).await), Some(seconds(5)))).await;
        assert_eq!(dead_letters(&harness), [""; 0]);
        assert_eq!(table.sorted_rows(), all_except(400, &[]));
        assert!((10..=most_calls).contains(&failed_calls.get()), "{failed_calls:?} of {most_calls}");
    }
}

// B2, B17
#[tokio::test(start_paused = true)]
async fn merged_subscriptions_both_recover_from_an_outage_and_find_their_bad_rows() {
    let first = Harness::new(&["a"]);
    let second = Harness::new(&["b"]);
    first.kinesis.put("a", 330);
    second.kinesis.put("b", 330);
    let table = Table::new(|rows| match first.millis() {
        ..20_000 => Answer::of(HandlerError::unavailable("connection refused")),
        _ => Answer::unless_any(&["a7", "b9"], rows),
    });
    let stream = with_dead_letters().stop_at_tip();
    let rows = stream::select(items(subscribe(&first, stream.clone()).await), items(subscribe(&second, stream).await));
    to_end(table.write(rows.boxed(), None)).await.unwrap();
    assert_eq!([dead_letters(&first), dead_letters(&second)], [["a7"], ["b9"]]);
    assert_eq!((table.rows.borrow().len(), table.repeats(), table.probes.get()), (658, 0, 0));
}

// B13, B17
#[tokio::test(start_paused = true)]
async fn an_overloaded_sink_is_used_up_to_its_limit_and_no_attempt_is_used() {
    // What a call costs besides its rows, what a row costs, and the least share of the limit that is used. The sink has
    // a token bucket of 100 a second.
    for row @ (call_cost, row_cost, least_percent) in [(100.0, 0.0, 70), (0.0, 2.5, 90)] {
        let harness = backlog(3_000);
        let bucket = Cell::new((100.0, Instant::now()));
        let table = Table::new(|rows| {
            let (tokens, filled_at) = bucket.get();
            let tokens = f64::min(100.0, tokens + 100.0 * filled_at.elapsed().as_secs_f64());
            let cost = call_cost + row_cost * f64::from(u32::try_from(rows.len()).unwrap());
            if cost > tokens {
                return Answer::of(HandlerError::overloaded("too many requests"));
            }
            bucket.set((tokens - cost, Instant::now()));
            Answer::Write
        });
        let stream = horizon().max_attempts(1).dead_letter("dead").sink_check(works);
        run_for(90, table.write(looked_up(subscribe(&harness, stream).await), None)).await;
        let rows_at_the_limit = if row_cost == 0.0 { 90 * 100 } else { 90 * 40 };
        let percent = 100 * table.rows.borrow().len() / rows_at_the_limit;
        assert!(percent >= least_percent, "{row:?}: {percent} %");
        assert_eq!((dead_letters(&harness).len(), table.repeats()), (0, 0), "{row:?}");
    }
}

// A9, B17
#[tokio::test(start_paused = true)]
async fn a_part_that_fails_is_retried_without_the_other_parts_of_its_record() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 5);
    let table = Table::new(|rows| Answer::unless_any(if harness.millis() < 2_000 { &["a2/30"] } else { &[] }, rows));
    let rows = split(items(subscribe(&harness, with_dead_letters().stop_at_tip()).await), 50);
    to_end(table.write(rows, None)).await.unwrap();
    assert_eq!(table.sorted_rows(), sorted(parts(5, 50)));
    assert_eq!(table.highest_attempt.get(), 3);
}

// A2, B17
#[tokio::test(start_paused = true)]
async fn a_blocking_write_that_outlasts_its_timeout_acknowledges_nothing_and_uses_no_attempt() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 10);
    let table = Table::new(|_| Answer::Write);
    let is_first = Cell::new(true);
    let stream = horizon().max_attempts(1).dead_letter("dead").sink_check(works).stop_at_tip();
    let chunks = items(subscribe(&harness, stream).await).try_chunks_timeout(100, millis(50));
    let written = chunks.process_chunks(async |rows: Arc<Batch<String>>| {
        if !is_first.replace(false) {
            assert!(harness.millis() >= 9_000, "only one write runs at a time");
            return table.insert(&rows).await;
        }
        let failed_write = async move {
            sleep(seconds(9)).await;
            drop(rows);
        };
        tokio::spawn(failed_write).await?;
        anyhow::bail!("the write has failed")
    });
    to_end(written.timeout(seconds(2))).await.unwrap();
    assert_eq!(*table.rows.borrow(), range("a", 0..10));
}

// B17, Z4
#[tokio::test(start_paused = true)]
async fn the_position_of_a_half_passes_no_row_of_the_other_half() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 8);
    let stream = horizon().resume_from(async |_, _| Ok::<_, Infallible>(None::<SinkPosition>));
    let reversed = items(subscribe(&harness, stream).await).take(8).chunks(8).flat_map(|mut rows| {
        rows.reverse();
        stream::iter(rows)
    });
    let positions = RefCell::new(Vec::new());
    let written = reversed.try_chunks_timeout(8, millis(50)).process_chunks(async |rows| {
        let position = rows.sink_positions().pop();
        let last_row = rows.iter().map(|row| row.payload().clone()).max().unwrap();
        positions.borrow_mut().push((last_row, position.is_some()));
        if rows.len() == 8 { Err("a deadlock") } else { Ok(()) }
    });
    to_end(written).await.unwrap();
    let expected = [("a7", true), ("a7", false), ("a3", true)].map(|(row, has_one)| (row.to_owned(), has_one));
    assert_eq!(*positions.borrow(), expected);
}

// B17, L10
#[tokio::test(start_paused = true)]
async fn rows_that_the_handler_names_are_not_logged_as_a_failed_batch() {
    let logs = CapturedLogs::new();
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 2);
    let chunks = items(subscribe(&harness, reliable()).await).try_chunks_timeout(100, millis(50));
    let written = chunks.process_chunks(async |rows| {
        let mut failures = BatchFailures::none();
        (0..rows.len()).for_each(|index| failures.retry(index, "a row violates a constraint"));
        Ok::<_, Infallible>(failures)
    });
    run_for(30, written).await;
    assert_eq!(logs.with("whole batch"), [""; 0]);
    assert_eq!(logs.with("the record keeps failing").len(), 1);
}

// A8, B17
#[tokio::test(start_paused = true)]
async fn a_long_run_of_rejected_rows_does_not_slow_the_halving_down() {
    let harness = backlog(400);
    let table = Table::new(|rows| {
        let has_bad_row = rows.payloads().any(|row| row.starts_with('a'));
        if has_bad_row { Answer::of(HandlerError::reject("malformed")) } else { Answer::Write }
    });
    to_end(table.write(items(subscribe(&harness, with_dead_letters().stop_at_tip()).await), None)).await.unwrap();
    assert_eq!((table.rows.borrow().len(), dead_letters(&harness).len()), (1_200, 400));
    assert!(harness.millis() < 15_000, "{} ms", harness.millis());
}

// A9, B6, B17
#[tokio::test(start_paused = true)]
async fn a_bounded_read_waits_for_each_retry_of_a_part() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 5);
    let table = Table::new(|rows| {
        let fails = rows.iter().any(|row| row.payload() == "a2/3" && row.attempt() < 4);
        if fails { Answer::error("a deadlock") } else { Answer::Write }
    });
    let stream = with_dead_letters().stop_at_tip().retry_backoff(seconds(20)..=seconds(20));
    let chunks = split(items(subscribe(&harness, stream).await), 10).try_chunks_timeout(5_000, seconds(3_600));
    to_end(chunks.process_chunks(async |rows| table.insert(&rows).await)).await.unwrap();
    assert_eq!(table.sorted_rows(), sorted(parts(5, 10)));
}

// B17
#[tokio::test(start_paused = true)]
async fn a_row_that_hangs_is_searched_for_only_once() {
    let harness = backlog(scaled(1_000, 3_000));
    let timeouts = Cell::new(0);
    let table = Table::new(|rows| {
        let hangs = rows.payloads().any(|row| row == "a7");
        timeouts.set(timeouts.get() + usize::from(hangs));
        if hangs { Answer::Hang } else { Answer::Write }
    });
    let rows = look_up(items(subscribe(&harness, with_dead_letters().stop_at_tip()).await), 8, |_| millis(40));
    to_end(table.write(rows, Some(seconds(2)))).await.unwrap();
    assert_eq!(dead_letters(&harness), ["a7"]);
    assert!(timeouts.get() <= 8 + 4, "{timeouts:?}");
}

// A5, B17
#[tokio::test(start_paused = true)]
async fn chunks_that_wait_for_their_search_count_towards_the_buffered_bytes() {
    let harness = Harness::new(&["a"]);
    (0..4_000).for_each(|_| harness.kinesis.put_bytes("a", 10_000));
    let table =
        Table::new(|rows| if rows.iter().any(|row| index(row) % 50 == 7) { Answer::Hang } else { Answer::Write });
    let subscription = subscribe(&harness, with_dead_letters().max_buffered_bytes(4 << 20)).await;
    let stats = subscription.stats_handle();
    let watch = async {
        for _ in 0..120 {
            sleep(seconds(1)).await;
            let in_flight = stats.snapshot().shards[0].in_flight;
            assert!(in_flight < 800, "{in_flight} records of 10 KB");
        }
    };
    during(table.write(items(subscription), Some(seconds(2))), watch).await;
}

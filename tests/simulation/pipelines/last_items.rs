//! After the end of its input, `handle` finishes what it has, unless nothing finishes any more (B9).

use std::{cell::Cell, convert::Infallible, future::pending};

use futures::{StreamExt, stream};
use tokio::time::{sleep, timeout};

use super::steps::{Item, index, items, look_up, split, to_end};
use crate::{
    DeliveryStreamExt, KinesisError,
    simulation::model::harness::{CapturedLogs, Harness, horizon, seconds, works},
};

async fn succeed(_: &Item) -> Result<(), Infallible> {
    Ok(())
}

// B9
#[tokio::test(start_paused = true)]
async fn a_hung_handle_ends_after_take_and_warns_of_all_items_that_are_left() {
    // `split_each` hides the length of the input.
    for (parts, left, end) in [(1, "left=2 ", 300), (50, "left=50 ", 20)] {
        let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
        harness.kinesis.put_keys("a", "kkk");
        let records = items(harness.instance("me").subscribe(horizon()).await);
        let hang = async |_: &Item| pending::<Result<(), Infallible>>().await;
        let handled = if parts == 1 {
            records.take(2).boxed().handle(4, hang).in_key_order()
        } else {
            split(records.take(1).boxed(), parts).handle(4, hang)
        };
        // `split_each` hides the `take` from `handle`.
        assert_eq!(timeout(seconds(400), handled).await.unwrap().is_err(), parts == 1);
        let lines = logs.with("the drain ran out");
        assert!(matches!(&lines[..], [line] if line.contains(left)), "{lines:?}");
        assert_eq!((harness.millis() / 1_000, harness.owner("a").await.as_str()), (end, ""));
    }
}

// B9
#[tokio::test(start_paused = true)]
async fn calls_may_outlast_the_drain_after_take_while_items_wait_in_any_step() {
    for keys in ["abcdefghijk", "kkkkkkkkkkk"] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put_keys("a", keys);
        let records = items(harness.instance("me").subscribe(horizon()).await).take(10);
        let looked_up = records.buffer_by_key(16, async |item| {
            sleep(seconds(1)).await;
            Ok(item)
        });
        let write = async |item: &Item| {
            if index(item) < 8 {
                sleep(seconds(30)).await;
            }
            succeed(item).await
        };
        timeout(seconds(400), looked_up.handle(2, write)).await.unwrap().unwrap();
        assert_eq!(harness.checkpoint("a").await, "after a9", "{keys}");
    }
}

// B9
#[tokio::test(start_paused = true)]
async fn a_stop_that_outlasts_the_drain_warns_once_and_a_job_does_not() {
    // The backlog, the number of `take`, and the warnings.
    for (backlog, most, warnings) in [(70, None, 1), (20, None, 0), (70, Some(70), 0), (70, Some(1_000), 1)] {
        let harness = Harness::new(&["a"]);
        let logs = CapturedLogs::new();
        harness.kinesis.put_keys("a", &"k".repeat(backlog));
        let records = items(harness.instance("me").subscribe(horizon()).await);
        let mut input = records.take_until(sleep(seconds(5))).boxed();
        if let Some(most) = most {
            input = input.take(most).boxed();
        }
        let write = async |item: &Item| {
            sleep(seconds(1)).await;
            succeed(item).await
        };
        let watch = async {
            for (pause, expected) in [(24, 0), (2, warnings), (60, warnings)] {
                sleep(seconds(pause)).await;
                assert_eq!(logs.with("`close_on`").len(), expected, "{backlog} records at {} ms", harness.millis());
            }
        };
        let (handled, ()) = tokio::join!(input.handle(32, write).in_key_order(), watch);
        handled.unwrap();
        assert_eq!(harness.checkpoint("a").await, format!("after a{}", backlog - 1));
    }
}

// B9
#[tokio::test(start_paused = true)]
async fn an_outage_after_take_ends_handle_within_the_drain_and_gives_up_no_part() {
    let harness = Harness::new(&["a"]);
    let logs = CapturedLogs::new();
    harness.kinesis.put_keys("a", "kkk");
    let stream = horizon().max_attempts(10).sink_check(works).dead_letter_with(async |_| Ok::<_, Infallible>(()));
    let parts = split(items(harness.instance("me").subscribe(stream).await), 3).take(9);
    let handled = parts.handle(4, async |_: &Item| Err("down")).in_key_order();
    assert!(matches!(timeout(seconds(21), handled).await.unwrap(), Err(KinesisError::Incomplete { .. })));
    let lines = logs.with("the drain ran out");
    assert!(matches!(&lines[..], [line] if line.contains("left=9 ")), "{lines:?}");
}

// B9, A2
#[tokio::test(start_paused = true)]
async fn a_cancelled_call_that_owns_its_delivery_neither_acknowledges_it_nor_spends_an_attempt() {
    let with_letters = horizon().max_attempts(1).sink_check(works).dead_letter_with(async |_| Ok::<_, Infallible>(()));
    for stream in [horizon(), with_letters] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put_keys("a", "klm");
        let records = items(harness.instance("me").subscribe(stream).await).take(3);
        let looked_up = records.buffer_by_key(4, async |item| {
            if index(&item) == 1 {
                pending::<()>().await;
            }
            Ok(item)
        });
        assert!(matches!(
            timeout(seconds(400), looked_up.handle(4, succeed)).await.unwrap(),
            Err(KinesisError::Incomplete { .. })
        ));
        assert_eq!(harness.millis() / 1_000, 300);
        assert_eq!(harness.checkpoint("a").await, "after a0");
    }
}

// B9
#[tokio::test(start_paused = true)]
async fn the_end_of_a_step_for_one_chunk_is_no_end_of_the_input() {
    let (harness, handled) = (Harness::new(&["a"]), Cell::new(0));
    harness.kinesis.put("a", 4);
    let records = items(harness.instance("me").subscribe(horizon()).await.close_on(sleep(seconds(200))));
    let slow = async |item: Item| {
        sleep(seconds(30)).await;
        Ok(item)
    };
    let looked_up = records.chunks(2).flat_map(|chunk| stream::iter(chunk).buffer_by_key(2, slow));
    let count = async |item: &Item| {
        handled.set(handled.get() + 1);
        succeed(item).await
    };
    timeout(seconds(300), looked_up.handle(4, count)).await.unwrap().unwrap();
    assert_eq!(handled.get(), 4);
}

// B9
#[tokio::test(start_paused = true)]
async fn a_combinator_that_hangs_behind_a_step_of_the_library_is_awaited_for_five_minutes() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1);
    let records = items(harness.instance("me").subscribe(horizon()).await).take_until(sleep(seconds(5)));
    let hung = look_up(records.buffer_by_key(4, async |item| Ok(item)).boxed(), 4, |_| seconds(9_000));
    timeout(seconds(400), hung.handle(4, succeed)).await.unwrap().unwrap();
    assert_eq!(harness.millis() / 1_000, 305);
}

// B9
#[tokio::test(start_paused = true)]
async fn items_that_a_failed_record_blocks_after_the_end_of_the_input_are_warned_of() {
    let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
    harness.kinesis.put_keys("a", "kkkkk");
    let records = items(harness.instance("me").subscribe(horizon()).await).take(5);
    let write = async |item: &Item| {
        sleep(seconds(1)).await;
        if index(item) == 1 { Err("busy") } else { Ok(()) }
    };
    assert!(matches!(to_end(records.handle(4, write).in_key_order()).await, Err(KinesisError::Incomplete { .. })));
    let lines = logs.with("items are left");
    assert!(matches!(&lines[..], [line] if line.contains("left=3")), "{lines:?}");
    assert_eq!(harness.checkpoint("a").await, "after a0");
}

//! `try_for_each_chunk` behind a subscription (B15).

use std::{
    cell::{Cell, RefCell},
    future::pending,
    panic::AssertUnwindSafe,
    pin::pin,
};

use futures::{FutureExt, StreamExt, TryStreamExt, channel::mpsc, stream};
use tokio::{
    sync::Semaphore,
    time::{Duration, sleep, timeout},
};

use crate::{
    Batch, Commit, DeliveryStreamExt, KinesisError, KinesisStream, Subscription, TryChunkStreamExt, commit_all,
    simulation::{
        model::harness::{CapturedLogs, Harness, horizon, in_drop_scope, millis, seconds},
        pipelines::steps::{Item, index, items, look_up, run_for, split, take_out, to_end},
        sinks::database::during,
    },
};

async fn backlog(records: usize, stream: KinesisStream) -> (Harness, Subscription) {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put_keys("a", &".".repeat(records));
    let subscription = harness.instance("me").subscribe(stream).await;
    (harness, subscription)
}

fn failure() -> KinesisError {
    KinesisError::invalid("call", "it fails")
}

fn fail_at(at: usize) -> impl Fn(Result<Item, KinesisError>) -> Result<Item, KinesisError> {
    move |item| item.and_then(|item| if index(&item) == at { Err(failure()) } else { Ok(item) })
}

async fn commit(chunk: Vec<Item>) -> Result<(), KinesisError> {
    sleep(seconds(1)).await;
    assert_ne!(commit_all(chunk).await?, Commit::Superseded);
    Ok(())
}

// B11, B15
#[tokio::test(start_paused = true)]
async fn once_the_next_chunk_is_full_only_the_lookups_that_have_begun_run_on() {
    let (_harness, subscription) = backlog(1_000, horizon()).await;
    let stats = subscription.stats_handle();
    let done = Cell::new(0);
    let rows = look_up(items(subscription), 8, |_| millis(40)).inspect(|_| done.set(done.get() + 1));
    let hung = rows.try_chunks_timeout(20, seconds(1)).try_for_each_chunk(async |_chunk| pending().await);
    let delivered = during(hung, sleep(seconds(10)).map(|()| stats.snapshot().shards[0].in_flight)).await;
    assert_eq!((delivered, done.get()), (47, 47));
}

// B15
#[tokio::test(start_paused = true)]
async fn what_precedes_an_error_is_committed_under_the_lease_although_lookups_hold_the_pool() {
    let (harness, subscription) = backlog(1_000, horizon()).await;
    let pool = Semaphore::new(2);
    let begun = Cell::new(0);
    let lookup = async |item| {
        begun.set(begun.get() + 1);
        let _connection = pool.acquire().await;
        sleep(millis(40)).await;
        fail_at(30)(item)
    };
    let chunks = items(subscription).map(lookup).buffered(8).try_chunks_timeout(20, Duration::MAX);
    let written = chunks.try_for_each_chunk(async |chunk| {
        let _connections = pool.acquire_many(2).await;
        commit(chunk).await
    });
    assert_eq!(to_end(written).await.unwrap_err().to_string(), failure().to_string());
    assert_eq!((harness.checkpoint("a").await.as_str(), begun.get()), ("after a29", 38));
}

// B15
#[tokio::test(start_paused = true)]
async fn what_precedes_an_error_is_committed_behind_a_channel() {
    let (harness, subscription) = backlog(100, horizon()).await;
    let (sender, receiver) = mpsc::channel(4);
    tokio::spawn(items(subscription).map(Ok).forward(sender));
    let rows = receiver.enumerate().map(|(at, item)| if at == 30 { Err(failure()) } else { item });
    to_end(rows.try_chunks_timeout(20, seconds(1)).try_for_each_chunk(commit)).await.unwrap_err();
    assert_eq!(harness.checkpoint("a").await, "after a29");
}

// A2, B15
#[tokio::test(start_paused = true)]
async fn keyed_lookups_that_fail_after_the_first_error_acknowledge_nothing() {
    let (harness, subscription) = backlog(0, horizon()).await;
    harness.kinesis.put_keys("a", "abcdefgh");
    let stats = subscription.stats_handle();
    let lookup = async |item: Item| {
        sleep(millis(10 + 10 * index(&item) as u64)).await;
        if index(&item) < 2 { Ok(item) } else { Err(failure()) }
    };
    let chunks = items(subscription).buffer_by_key(8, lookup).try_chunks_timeout(20, seconds(1));
    to_end(chunks.try_for_each_chunk(commit)).await.unwrap_err();
    assert_eq!(stats.snapshot().shards[0].acked, 2);
}

// B11, B15
#[tokio::test(start_paused = true)]
async fn the_parts_that_an_error_has_overtaken_are_written() {
    let (harness, subscription) = backlog(10, horizon()).await;
    let parts = split(items(subscription).map(fail_at(3)).boxed(), 50);
    to_end(parts.try_chunks_timeout(20, seconds(1)).try_for_each_chunk(commit)).await.unwrap_err();
    assert_eq!(harness.checkpoint("a").await, "after a2");
}

#[derive(Clone, Copy, Debug)]
enum Exit {
    Error,
    Panic,
    Drop,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Input {
    Running,
    Closing,
    Bounded,
}

// A2, B15
#[tokio::test(start_paused = true)]
async fn no_exit_acknowledges_a_waiting_item_inside_ack_on_drop() {
    for exit in [Exit::Error, Exit::Panic, Exit::Drop] {
        for input in [Input::Running, Input::Closing, Input::Bounded] {
            for is_borrowed in [false, true] {
                let stream = if input == Input::Bounded { horizon().stop_at_tip() } else { horizon() };
                let (_harness, mut subscription) = backlog(15, stream).await;
                if input == Input::Closing {
                    subscription = subscription.close_on(sleep(seconds(2)));
                }
                let stats = subscription.stats_handle();
                // `select_all` drops a subscription at its end.
                let mut merged = stream::select_all([items(subscription)]);
                let records = if is_borrowed { merged.by_ref().boxed() } else { merged.boxed() };
                let lookup = |item: Item| async move { if index(&item) == 14 { pending().await } else { Ok(item) } };
                let chunks = records.map_ok(lookup).try_buffer_unordered(8).try_chunks_timeout(10, seconds(1));
                let written = chunks.try_for_each_chunk(async |chunk| {
                    sleep(seconds(8)).await;
                    match exit {
                        Exit::Error => Batch::from_iter(chunk).nack(),
                        Exit::Panic => panic!("the write panics"),
                        Exit::Drop => pending().await,
                    }
                    Err(failure())
                });
                _ = in_drop_scope(timeout(seconds(10), AssertUnwindSafe(written).catch_unwind())).await;
                let shard = &stats.snapshot().shards[0];
                assert_eq!((shard.records, shard.acked), (15, 0), "{exit:?}, {input:?}, borrowed: {is_borrowed}");
            }
        }
    }
}

// B15, L9
#[tokio::test(start_paused = true)]
async fn a_finished_future_does_not_hold_up_a_close() {
    let (harness, subscription) = backlog(100, horizon()).await;
    let closer = subscription.closer();
    let chunks = items(subscription).try_chunks_timeout(10, seconds(1));
    let mut written = pin!(chunks.try_for_each_chunk(|_| sleep(seconds(1)).map(|()| Err(failure()))));
    written.as_mut().await.unwrap_err();
    closer.close().await;
    assert!(harness.millis() < 2_000);
}

// B15, L9
#[tokio::test(start_paused = true)]
async fn a_close_flushes_the_open_chunk_although_all_slots_before_it_hang() {
    let (harness, subscription) = backlog(20, horizon()).await;
    let records = items(subscription.close_on(sleep(seconds(5))));
    let rows = look_up(records, 4, |item| if index(item) < 10 { millis(40) } else { seconds(3_600) });
    run_for(7, rows.try_chunks_timeout(500, Duration::MAX).try_for_each_chunk(commit)).await;
    assert_eq!(harness.checkpoint("a").await, "after a9");
}

// B15, E5
#[tokio::test(start_paused = true)]
async fn a_hand_over_flushes_the_open_chunk_and_later_chunks_fill_again() {
    let harness = Harness::new(&["a", "b"]);
    let put = || ["a", "b"].map(|shard| harness.kinesis.put(shard, 5));
    put();
    let sizes = RefCell::new(Vec::new());
    let rows = look_up(items(harness.instance("me").subscribe(horizon()).await), 4, |_| millis(40));
    let chunks = rows.try_chunks_timeout(500, Duration::MAX);
    let written = chunks.try_for_each_chunk(|chunk| {
        sizes.borrow_mut().push(chunk.len());
        commit(chunk)
    });
    let deploy = async {
        sleep(seconds(2)).await;
        let _other = harness.instance("other").subscribe(horizon()).await;
        harness.until(20_000).await;
        assert_eq!(harness.shares().await.len(), 2);
        put();
        sleep(seconds(10)).await;
    };
    during(written, deploy).await;
    assert_eq!(*sizes.borrow(), [10]);
    assert_eq!([harness.checkpoint("a").await, harness.checkpoint("b").await], ["after a4", "after b4"]);
}

// B6, B15
#[tokio::test(start_paused = true)]
async fn a_bounded_read_waits_for_a_slow_last_call_and_redelivers_what_it_nacks() {
    let (_harness, subscription) = backlog(15, horizon().stop_at_tip()).await;
    let closer = subscription.closer();
    let rows = stream::select_all([items(subscription)]);
    let written = rows.try_chunks_timeout(10, Duration::MAX).try_for_each_chunk(async |chunk| {
        sleep(seconds(40)).await;
        for item in chunk {
            if item.attempt() == 1 { item.nack() } else { item.ack() }
        }
        Ok(())
    });
    to_end(written).await.unwrap();
    assert!(closer.close().await.is_complete());
}

// B15, L9
#[tokio::test(start_paused = true)]
async fn a_drain_flushes_once_a_second_while_lookups_trickle_in() {
    let (harness, subscription) = backlog(50, horizon()).await;
    let records = items(subscription.close_on(sleep(seconds(1))));
    let rows = look_up(records, 64, |item| millis(50 + 100 * index(item) as u64));
    let sizes = RefCell::new(Vec::new());
    let written = rows.try_chunks_timeout(500, Duration::MAX).try_for_each_chunk(async |chunk| {
        sizes.borrow_mut().push(chunk.len());
        commit_all(chunk).await.map(drop)
    });
    to_end(written).await.unwrap();
    assert_eq!(*sizes.borrow(), [10; 5]);
    assert_eq!(harness.checkpoint("a").await, "after a49");
}

// B12, B15
#[tokio::test(start_paused = true)]
async fn the_last_chunks_are_committed_although_a_combinator_has_dropped_their_subscription() {
    let (harness, subscription) = backlog(100, horizon()).await;
    let rows = stream::select_all([items(subscription).take(20)]);
    to_end(rows.try_chunks_timeout(10, seconds(5)).try_for_each_chunk(commit)).await.unwrap();
    assert_eq!(harness.checkpoint("a").await, "after a19");
}

// B15, L12
#[tokio::test(start_paused = true)]
async fn a_failed_write_outranks_an_error_of_the_source_and_settles_no_record() {
    for carries_record in [false, true] {
        let (harness, subscription) = backlog(12, horizon()).await;
        let closer = subscription.closer();
        let rows = if carries_record {
            take_out(items(subscription), |item| index(item) == 11, |item| item.reject("malformed"))
        } else {
            items(subscription).map(fail_at(11)).boxed()
        };
        let write = |_| sleep(seconds(4)).map(|()| Err(KinesisError::invalid("write", "the disk is full")));
        let error = to_end(rows.try_chunks_timeout(10, seconds(1)).try_for_each_chunk(write)).await.unwrap_err();
        assert!(error.to_string().contains("the disk is full"), "{error}");
        closer.close().await;
        assert_eq!(harness.checkpoint("a").await, "at a0");
    }
}

// B15, L10
#[tokio::test(start_paused = true)]
async fn a_call_that_has_not_ended_is_named_within_half_a_minute_and_again_at_a_stop() {
    for records in [5, 1_000] {
        let logs = CapturedLogs::new();
        let (_harness, subscription) = backlog(records, horizon()).await;
        let chunks = items(subscription.close_on(sleep(seconds(400)))).try_chunks_timeout(20, millis(50));
        let script = async {
            sleep(seconds(30)).await;
            assert_eq!(logs.with("no call has ended").len(), 1, "{records} records");
            sleep(seconds(400)).await;
        };
        during(chunks.try_for_each_chunk(async |_chunk| pending().await), script).await;
        assert_eq!(logs.with("the drain ran out: a call for a chunk has not ended").len(), 1, "{records} records");
        assert_eq!(logs.with("use `chunks_timeout`"), [""; 0]);
    }
}

// B15, L10
#[tokio::test(start_paused = true)]
async fn calls_that_are_always_slow_get_no_further_warning() {
    let logs = CapturedLogs::new();
    let (_harness, subscription) = backlog(1_000, horizon()).await;
    let written = items(subscription).try_chunks_timeout(20, millis(50)).try_for_each_chunk(async |chunk| {
        sleep(seconds(28)).await;
        Batch::from_iter(chunk).ack();
        Ok(())
    });
    run_for(200, written).await;
    assert_eq!(logs.with("WARN").len(), 1, "{:?}", logs.with("WARN"));
}

// A7, L10
#[tokio::test(start_paused = true)]
async fn the_log_blames_no_single_record_of_a_nacked_batch() {
    let logs = CapturedLogs::new();
    let (_harness, subscription) = backlog(10, horizon()).await;
    let written = items(subscription).try_chunks_timeout(20, millis(50)).try_for_each_chunk(async |chunk| {
        Batch::from_iter(chunk).nack_because("a7 violates a constraint");
        Ok(())
    });
    run_for(30, written).await;
    let failures = logs.with("an attempt failed");
    assert_eq!(failures.len(), 1, "{failures:?}");
    assert!(failures[0].contains("records=10 shard=a first=a0 last=a9"), "{failures:?}");
    assert!(!failures[0].contains("sequence_number"), "{failures:?}");
    let stalls = logs.with("the shard is stalled");
    assert_eq!(stalls.len(), 1, "{stalls:?}");
    assert!(stalls[0].contains("any record of that batch may be the cause"), "{stalls:?}");
}

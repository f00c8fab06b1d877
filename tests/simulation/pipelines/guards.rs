//! Sinks whose positions cannot be exact lose nothing, or say so (Z4, A10).

use std::{convert::Infallible, future::ready, sync::Arc};

use futures::{StreamExt, TryStreamExt};
use tokio::time::{sleep, timeout};

use super::steps::{
    EACH_ONCE, Item, Items, folds, in_chunks, index, into_table, items, look_up, nack_once, parts, split, tally,
    to_end, write,
};
use crate::{
    AckSet, Acker, Batch, DeliveryStreamExt, KinesisError, KinesisStream, TryChunkStreamExt,
    simulation::{
        model::harness::{CapturedLogs, Harness, horizon, in_drop_scope, millis, range, reliable, seconds},
        positions::exactly_once::sink::Sink,
    },
};

/// A stream with this many records, and an empty sink.
fn stream_of(records: usize) -> (Harness, Sink) {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", records);
    (harness, Sink::default())
}

async fn backfill(harness: &Harness, sink: &Sink, stream: KinesisStream) -> Items {
    items(harness.instance("me").subscribe(sink.resumes(stream.stop_at_tip())).await)
}

fn delay(items: Items, is_slow: fn(usize) -> bool) -> Items {
    look_up(items, 64, move |item| millis(if is_slow(index(item)) { 300 } else { 0 }))
}

/// Makes batches by hand, as a program with the pipeline of the README does.
async fn chunks_into_table(items: Items, sink: &Sink) -> Result<(), KinesisError> {
    let store = async |chunk: Vec<Item>| {
        let batch = Batch::from_iter(chunk);
        assert_eq!(write(sink, &batch).await, Ok(().into()));
        batch.commit().await.map(drop)
    };
    to_end(items.try_chunks_timeout(500, millis(50)).try_for_each(store)).await
}

// Z4
#[tokio::test(start_paused = true)]
async fn chunks_of_records_that_overtook_each_other_lose_none_and_a_second_run_repeats_none() {
    let (harness, sink) = stream_of(2_400);
    for _ in 0..2 {
        let items = delay(backfill(&harness, &sink, horizon()).await, |index| index % 50 == 7);
        chunks_into_table(items, &sink).await.unwrap();
        assert_eq!(tally(&sink.rows(), &range("a", 0..2_400)), EACH_ONCE);
    }
}

// Z4
#[tokio::test(start_paused = true)]
async fn a_batch_without_a_position_cannot_be_acknowledged_unread() {
    for is_grouped in [false, true] {
        let (harness, sink) = stream_of(5);
        let items = backfill(&harness, &sink, horizon()).await;
        let ended = if is_grouped {
            let batches = split(items, 2).batches(500).unwrap().group_by(2, |part| part.payload().ends_with('0'));
            to_end(batches.process(8, |batch| write(&sink, &batch)).in_order()).await
        } else {
            chunks_into_table(delay(items, |index| index == 0), &sink).await
        };
        assert!(matches!(ended, Err(KinesisError::Invalid { what: "sink", .. })), "{ended:?}");
        harness.until(10_000).await;
        assert_eq!((sink.rows().len(), harness.checkpoint("a").await.as_str()), (0, "at a0"));
    }
}

// Z4
#[tokio::test(start_paused = true)]
async fn a_batch_without_a_position_that_was_read_is_acknowledged_with_a_warning() {
    let ((harness, sink), logs) = (stream_of(5), CapturedLogs::new());
    let batches = split(backfill(&harness, &sink, horizon()).await, 3).batches(2).unwrap();
    let read = |batch: Batch<String>| {
        let rows = (batch.sink_positions().len(), batch.iter().count());
        batch.ack();
        rows
    };
    let rows: Vec<_> = to_end(batches.map_ok(read).try_collect()).await.unwrap();
    assert_eq!((rows[0], rows.len(), logs.with("a batch without a position").len()), ((0, 2), 8, 1));
}

// Z4
#[tokio::test(start_paused = true)]
async fn a_record_that_comes_after_the_position_of_a_later_one_is_logged() {
    for (resequences, errors) in [(false, 1), (true, 0)] {
        let ((harness, sink), logs) = (stream_of(5), CapturedLogs::new());
        let items = delay(backfill(&harness, &sink, horizon()).await, |index| index == 1);
        let items = if resequences { items.resequence().boxed() } else { items };
        let store = |item: Item| {
            sink.move_to(&item.sink_position());
            item.ack();
        };
        to_end(items.map_ok(store).try_collect::<()>()).await.unwrap();
        assert_eq!(logs.with("reached the sink after a later one").len(), errors);
    }
}

// Z4
#[tokio::test(start_paused = true)]
async fn a_set_that_holds_in_order_at_its_bound_ends_the_subscription() {
    let (harness, sink) = stream_of(1_000);
    let mut set = AckSet::new();
    let items = split(backfill(&harness, &sink, horizon().max_in_flight(100)).await, 2).try_filter_map(move |part| {
        if part.payload().ends_with('0') {
            return ready(Ok(Some(part)));
        }
        set.insert(part);
        ready(Ok(None))
    });
    let ended = to_end(into_table(items.boxed(), 10, &sink)).await;
    assert!(matches!(ended, Err(KinesisError::Invalid { what: "pipeline", .. })), "{ended:?}");
    assert_eq!((sink.rows().len(), harness.millis() / 1_000), (0, 10));
}

// A10, Z5
#[tokio::test(start_paused = true)]
async fn a_fold_behind_parts_that_keep_failing_ends_and_repeats_none() {
    let ((harness, sink), logs) = (stream_of(200), CapturedLogs::new());
    let items = nack_once(split(backfill(&harness, &sink, horizon()).await, 2), |part| part.payload().ends_with("7/1"));
    let stored = folds(items, seconds(60)).try_for_each(|fold| {
        if !fold.acks.is_superseded() {
            let rows = fold.value.into_iter().map(|row| (fold.position.clone(), row)).collect();
            sink.write(&fold.position, rows).unwrap();
            fold.acks.ack();
        }
        ready(Ok(()))
    });
    to_end(stored).await.unwrap();
    assert_eq!(tally(&sink.rows(), &parts(200, 2)), EACH_ONCE);
    assert_eq!((harness.takes().await, logs.with("Put `resequence()` before `fold_by_shard`").len()), (3, 1));
}

// A11, Z4
#[tokio::test(start_paused = true)]
async fn keys_that_alternate_before_in_order_are_warned_of_once() {
    for (run, warnings) in [(1, 1), (100, 0)] {
        let ((harness, sink), logs) = (stream_of(3_000), CapturedLogs::new());
        let batches = backfill(&harness, &sink, horizon()).await.batches(500).unwrap();
        let batches = batches.group_by(2, move |item| index(item) / run % 2);
        to_end(batches.process(8, |batch| write(&sink, &batch)).in_order()).await.unwrap();
        assert_eq!(logs.with("their keys alternate").len(), warnings);
    }
}

fn is_invalid(ended: &Result<(), KinesisError>, problem: &str) -> bool {
    matches!(ended, Err(error @ KinesisError::Invalid { .. }) if error.to_string().contains(problem))
}

// A12
#[tokio::test(start_paused = true)]
async fn a_step_that_keeps_records_until_a_later_one_is_written_ends_the_subscription() {
    for in_order in [false, true] {
        let (harness, sink) = stream_of(1_000);
        let subscription = harness.instance("me").subscribe(sink.resumes(horizon().max_in_flight(100))).await;
        let merged = items(subscription)
            .try_chunks(10)
            .map_err(|error| error.1)
            .map_ok(|mut chunk| chunk.pop().unwrap().map(|_| chunk.into_iter().map(Acker::from).collect::<Vec<_>>()));
        let process = merged.batches(5).unwrap().process(8, |_| ready(Ok::<_, Infallible>(())));
        let ended = to_end(if in_order { process.in_order() } else { process }).await;
        assert!(is_invalid(&ended, "neither settled nor at the sink"), "{ended:?}");
        assert!((120..125).contains(&(harness.millis() / 1_000)), "{}", harness.millis());
    }
}

// A12
#[tokio::test(start_paused = true)]
async fn a_chunk_that_the_bounds_cannot_fill_ends_the_subscription_and_loses_none() {
    let (harness, sink) = stream_of(0);
    (0..640).for_each(|_| harness.kinesis.put_bytes("a", 100_000));
    let stream = horizon().max_buffered_bytes(1 << 20).retry_backoff(seconds(10)..=seconds(10));
    let items = in_chunks(nack_once(backfill(&harness, &sink, stream.clone()).await, |item| index(item) == 10));
    let ended = to_end(into_table(items, 50, &sink)).await;
    assert!(is_invalid(&ended, "raise `max_in_flight` and `max_buffered_bytes`"), "{ended:?}");
    to_end(into_table(backfill(&harness, &sink, stream).await, 50, &sink)).await.unwrap();
    assert_eq!(tally(&sink.rows(), &range("a", 0..640)), EACH_ONCE);
}

// A12
#[tokio::test(start_paused = true)]
async fn time_in_which_nobody_polls_a_resequencer_spends_no_patience() {
    let (harness, sink) = stream_of(300);
    let items = backfill(&harness, &sink, horizon().max_in_flight(100)).await;
    let mut items = look_up(items, 64, |item| seconds(if index(item) == 0 { 700 } else { 0 })).resequence();
    assert!(timeout(seconds(60), items.next()).await.is_err());
    sleep(seconds(600)).await;
    assert_eq!(to_end(items.map_ok(Item::ack).try_collect::<Vec<()>>()).await.unwrap().len(), 300);
}

// Z4
#[tokio::test(start_paused = true)]
async fn a_handler_of_in_order_may_keep_a_batch_to_write_it_with_the_next() {
    let ((harness, sink), mut kept) = (stream_of(500), Vec::new());
    let batches = split(backfill(&harness, &sink, horizon()).await, 2).batches(100).unwrap();
    let write_two = |batch: Arc<Batch<String>>| {
        kept.push(batch);
        if kept.len() == 2 {
            let write_all =
                async { kept.drain(..).for_each(|batch| assert_eq!(write(&sink, &batch).into_inner(), Ok(().into()))) };
            futures::FutureExt::now_or_never(in_drop_scope(write_all)).unwrap();
        }
        ready(Ok::<_, Infallible>(()))
    };
    to_end(batches.process(8, write_two).in_order()).await.unwrap();
    assert_eq!(tally(&sink.rows(), &parts(500, 2)), EACH_ONCE);
}

// Z4
#[tokio::test(start_paused = true)]
async fn a_record_that_fails_alone_is_not_skipped_for_the_position_of_its_batch() {
    for stores_beyond in [true, false] {
        let ((harness, sink), mut table) = (stream_of(50), Vec::new());
        let batches = backfill(&harness, &sink, horizon()).await.batches(50).unwrap();
        let write_most = |batch: Arc<Batch<String>>| {
            let fails = |item: &Item| item.attempt() == 1 && (index(item) == 7 || !stores_beyond && index(item) > 7);
            let stored = sink.claim(batch.deliveries()[0].shard(), 0).into_position();
            for item in batch.not_in_sink(stored.as_ref()).filter(|item| !fails(item)) {
                table.push(item.payload().clone());
                sink.move_to(&item.sink_position());
            }
            ready(Ok::<_, Infallible>(
                (0..batch.len()).filter(|at| fails(&batch.deliveries()[*at])).collect::<Vec<_>>(),
            ))
        };
        let ended = to_end(batches.process(8, write_most).in_order()).await;
        assert_eq!((is_invalid(&ended, "stored a position beyond it"), ended.is_ok()), (stores_beyond, !stores_beyond));
        assert_eq!(tally(&table, &range("a", 0..50)), EACH_ONCE);
    }
}

// Z4
#[tokio::test(start_paused = true)]
async fn a_batch_of_parts_keeps_its_position_if_the_lease_is_lost_during_its_transaction() {
    let (harness, sink) = stream_of(3);
    let subscription = harness.instance("me").subscribe(sink.resumes(reliable())).await;
    let slow_write = async |batch: Arc<Batch<String>>| {
        if batch.deliveries()[0].epoch() == 1 {
            harness.steal("a", "other").await;
            sleep(seconds(5)).await;
            // The sink still takes the rows. Without a position, the next owner would repeat them.
            assert_eq!((batch.deliveries()[0].lease().is_held(), batch.sink_positions().len()), (false, 1));
        }
        write(&sink, &batch).await
    };
    let pipeline = split(items(subscription), 2).batches(10).unwrap().process(1, slow_write).in_order();
    assert!(timeout(seconds(60), pipeline).await.is_err());
    assert_eq!(tally(&sink.rows(), &parts(3, 2)), EACH_ONCE);
}

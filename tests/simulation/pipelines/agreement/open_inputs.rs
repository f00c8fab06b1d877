//! An earlier step whose input has ended gives up only if the pipeline has no more to read, and is no job (B9).

use std::{
    cell::RefCell,
    convert::Infallible,
    future::{pending, ready},
    sync::Arc,
};

use futures::{FutureExt, StreamExt, TryStreamExt, channel::mpsc, stream};
use tokio::time::{sleep, timeout};

use crate::{
    Batch, ChunkStreamExt, DeliveryStreamExt, KinesisError, KinesisStream, TryChunkStreamExt,
    simulation::{
        model::{
            harness::{Harness, millis, reliable, seconds},
            script::{Fault, Rule},
            scripted_table::TableOp,
        },
        pipelines::steps::{Item, Items, index, items, look_up, to_end},
    },
};

pub(super) const ENDINGS: [&str; 3] = ["handle", "process", "process_chunks"];
const BATCHES: [&str; 2] = ["process", "process_chunks"];

pub(super) async fn records(shard: &str, count: usize, stream: KinesisStream) -> Items {
    let harness = Harness::new(&[shard]);
    harness.kinesis.put(shard, count);
    items(harness.instance("me").subscribe(stream).await)
}

/// A `map_retrying` whose call takes `time(index)` seconds.
pub(super) fn retrying(items: Items, time: fn(usize) -> u64) -> Items {
    let find = async move |item: &Item| {
        sleep(seconds(time(index(item)))).await;
        Ok::<_, Infallible>(item.payload().clone())
    };
    items.map_retrying(8, find).boxed()
}

#[expect(clippy::future_not_send, reason = "the endings are boxed without `Send`")]
pub(super) async fn written(ending: &str, rows: Items, first: u64) -> Option<Vec<String>> {
    run(ending, rows, first).await.map(Result::unwrap)
}

/// Returns what the ending has written, or `None` if it still runs after 400 s.
/// The call for `a0` takes `first` seconds.
#[expect(clippy::future_not_send, reason = "the endings are boxed without `Send`")]
async fn run(ending: &str, rows: Items, first: u64) -> Option<Result<Vec<String>, KinesisError>> {
    let written = RefCell::new(Vec::new());
    let write = async |row: &Item| {
        sleep(seconds(if row.payload() == "a0" { first } else { 0 })).await;
        written.borrow_mut().push(row.payload().clone());
        Ok::<_, Infallible>(())
    };
    let write_batch = async |batch: Arc<Batch<String>>| write(&batch.deliveries()[0]).await;
    let pipeline = match ending {
        "handle" => rows.handle(1, async |row| write(row).await).boxed_local(),
        "process" => rows.batches(1).unwrap().process(1, &write_batch).boxed_local(),
        _ => rows.try_chunks_timeout(1, millis(50)).process_chunks(&write_batch).boxed_local(),
    };
    Some(timeout(seconds(400), pipeline).await.ok()?.map(|()| written.take()))
}

// B9
#[tokio::test(start_paused = true)]
async fn a_long_call_for_the_first_stream_of_a_chain_does_not_cost_the_second() {
    for ending in BATCHES {
        let first = retrying(records("a", 5, reliable()).await.take(2).boxed(), |index| 15 * index as u64);
        let second = records("b", 2, reliable().stop_at_tip()).await;
        let rows = written(ending, first.chain(second).boxed(), 25).await.unwrap();
        assert!(rows.ends_with(&["b0".into(), "b1".into()]), "{ending}: {rows:?}");
    }
}

// B9
#[tokio::test(start_paused = true)]
async fn an_open_channel_beside_a_stream_that_has_ended_keeps_the_pipeline_running() {
    for ending in BATCHES {
        let first = retrying(records("a", 5, reliable()).await.take(3).boxed(), |_| 0);
        let (_sender, receiver) = mpsc::unbounded();
        assert_eq!(written(ending, stream::select(first, receiver).boxed(), 25).await, None, "{ending}");
    }
}

/// Adds to the only record of `outer` how many of three records a read on the side yields, whose calls take 25 s.
/// Meanwhile, `outer` is still polled.
async fn joined(outer: Items) -> Items {
    let mut side = Some(records("b", 3, reliable()).await);
    let join = move |item: Result<Item, _>| {
        let item = item.unwrap();
        let found = retrying(side.take().unwrap().take_until(sleep(seconds(1))).boxed(), |_| 25);
        found.map_ok(Item::ack).count().map(|count| Ok(item.map(|name| format!("{name}+{count}"))))
    };
    outer.map(join).buffer_unordered(2).boxed()
}

fn through_channel(items: Items) -> Items {
    let (sender, receiver) = mpsc::unbounded();
    tokio::spawn(items.map(Ok).forward(sender));
    receiver.boxed()
}

// B9
#[tokio::test(start_paused = true)]
async fn a_read_on_the_side_is_not_cut_short() {
    for ending in ENDINGS {
        for has_channel in [false, true] {
            let outer = records("a", 1, reliable()).await;
            let rows = joined(if has_channel { through_channel(outer) } else { outer }).await;
            let rows = written(ending, rows.take_until(sleep(seconds(60))).boxed(), 0).await;
            assert_eq!(rows.unwrap(), ["a0+3"], "{ending}, {has_channel}");
        }
    }
}

// B9
#[tokio::test(start_paused = true)]
async fn a_read_on_the_side_is_finished_after_the_input_has_ended() {
    for ending in ENDINGS {
        let outer = through_channel(records("a", 1, reliable()).await).take_until(sleep(seconds(5)));
        assert_eq!(written(ending, joined(outer.boxed()).await, 0).await.unwrap(), ["a0+3"], "{ending}");
    }
}

// B9
#[tokio::test(start_paused = true)]
async fn a_step_that_a_closure_creates_gives_up_once_an_item_has_reached_the_ending() {
    for ending in ENDINGS {
        let rows = records("a", 2, reliable()).await.take_until(sleep(seconds(1))).boxed();
        let rows = stream::iter([rows]).flat_map(|rows| retrying(rows, |index| 1_000 * index as u64));
        assert_eq!(written(ending, rows.boxed(), 0).await.unwrap(), ["a0"], "{ending}");
    }
}

// B9
#[tokio::test(start_paused = true)]
async fn a_stop_ends_a_step_that_has_hung_since_the_first_record_of_two_subscriptions() {
    for ending in ENDINGS {
        let both = stream::select(records("a", 2, reliable()).await, records("b", 2, reliable()).await);
        let rows = retrying(both.take_until(sleep(seconds(1))).boxed(), |_| 1_000);
        assert_eq!(written(ending, rows, 0).await, Some(Vec::new()), "{ending}");
    }
}

// B9
#[tokio::test(start_paused = true)]
async fn a_step_that_hangs_gives_up_although_its_input_has_ended_in_the_first_poll() {
    for ending in ENDINGS {
        let rows = records("a", 2, reliable()).await;
        sleep(seconds(1)).await;
        let first = rows.take_while(|item| ready(item.as_ref().is_ok_and(|item| index(item) == 0))).boxed();
        let hang = |item| pending::<()>().map(|()| Ok(item));
        assert_eq!(written(ending, first.buffer_by_key(8, hang).boxed(), 0).await, Some(Vec::new()), "{ending}");
    }
}

// B9
#[tokio::test(start_paused = true)]
async fn a_job_waits_for_the_long_calls_of_earlier_steps() {
    let slow = |item| sleep(seconds(330)).map(|()| Ok(item));
    let keyed = records("a", 5, reliable()).await.take(1).buffer_by_key(8, slow).boxed();
    assert_eq!(written("process", keyed, 0).await.unwrap(), ["a0"]);
    let found = retrying(records("a", 5, reliable()).await.take(1).boxed(), |_| 0);
    assert_eq!(written("process_chunks", look_up(found, 8, |_| seconds(330)), 0).await.unwrap(), ["a0"]);
}

// B9
#[tokio::test(start_paused = true)]
async fn a_job_under_for_each_chunk_can_settle_what_it_has_kept() {
    let (harness, mut kept) = (Harness::new(&["a"]), Vec::new());
    harness.kinesis.put("a", 5);
    let mut rows = items(harness.instance("me").subscribe(reliable().stop_at_tip()).await);
    let keep = |chunk: Vec<_>| {
        kept.extend(chunk);
        ready(())
    };
    to_end(rows.by_ref().chunks_timeout(2, millis(50)).for_each_chunk(keep)).await;
    kept.into_iter().flatten().for_each(Item::ack);
    sleep(seconds(1)).await;
    assert_eq!(harness.checkpoint("a").await, "after a4");
}

// B9, B14
#[tokio::test(start_paused = true)]
async fn an_ending_waits_for_the_close_although_an_aborted_task_holds_a_record() {
    for ending in ENDINGS {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 3);
        let me = harness.instance("me");
        // A store that answers at once would hide a return that comes before the last write.
        me.table.script.plan(Rule::on(TableOp::Checkpoint).always(), Fault::Delay(millis(20)));
        let rows = items(me.subscribe(reliable()).await);
        let failure = stream::once(sleep(millis(500)).map(|()| Err(KinesisError::invalid("input", "broken"))));
        let find = async |item: &Item| {
            sleep(seconds(if index(item) == 2 { 1_000 } else { 0 })).await;
            Ok::<_, Infallible>(item.payload().clone())
        };
        let rows = stream::select(rows.map_retrying(8, find).parallel(), failure).boxed();
        assert!(matches!(run(ending, rows, 0).await, Some(Err(KinesisError::Invalid { .. }))), "{ending}");
        assert_eq!(harness.checkpoint("a").await, "after a1", "{ending}");
    }
}

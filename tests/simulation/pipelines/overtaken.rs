//! A step that keeps order says so if its input has lost that order already (A16).

use std::{convert::Infallible, future::ready};

use futures::{StreamExt, TryStreamExt};
use tokio::time::{Duration, sleep};

use super::steps::{Item, Items, index, items, look_up, nack_once, split, to_end};
use crate::{
    DeliveryStreamExt,
    simulation::model::harness::{CapturedLogs, Harness, horizon, millis, seconds},
};

const ADVICE: &str = "`resequence()`";

async fn backlog(harness: &Harness) -> Items {
    harness.kinesis.put_keys("a", &"klmnopqrst".repeat(100));
    items(harness.instance("me").subscribe(horizon().stop_at_tip()).await)
}

/// The lookup of one record in 50 is slow, the first time that of `a7`.
fn lookup_time(item: &Item) -> Duration {
    millis(if index(item) % 50 == 7 { 300 } else { 10 })
}

async fn find(item: &Item) -> Result<String, Infallible> {
    sleep(lookup_time(item)).await;
    Ok(item.payload().clone())
}

async fn succeed(_: &Item) -> Result<(), Infallible> {
    Ok(())
}

// A16
#[tokio::test(start_paused = true)]
async fn a_lookup_that_reorders_is_warned_of_once_at_the_first_record_that_was_overtaken() {
    let logs = CapturedLogs::new();
    for (round, sink) in ["in_key_order", "buffer_by_key", "buffer_by_shard", "in_order"].into_iter().enumerate() {
        let harness = Harness::new(&["a"]);
        let found = look_up(backlog(&harness).await, 32, lookup_time);
        let ack = |item: Item| {
            item.ack();
            ready(Ok(()))
        };
        let ended = match sink {
            "in_key_order" => to_end(found.handle(32, succeed).in_key_order()).await,
            "buffer_by_key" => to_end(found.buffer_by_key(32, ack).try_collect()).await,
            "buffer_by_shard" => to_end(found.buffer_by_shard(32, ack).try_collect()).await,
            _ => to_end(found.batches(50).unwrap().process(8, |_| ready(Ok::<_, Infallible>(()))).in_order()).await,
        };
        ended.unwrap();
        let lines = logs.with(ADVICE);
        assert!(lines.len() == round + 1 && lines[round].contains("sequence_number=a7"), "{sink}: {lines:?}");
        sleep(seconds(5)).await;
    }
}

// A16
#[tokio::test(start_paused = true)]
async fn a_record_that_an_earlier_step_has_nacked_is_overtaken_too() {
    let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
    let items = nack_once(backlog(&harness).await, |item| index(item) == 7);
    to_end(items.handle(32, succeed).in_key_order()).await.unwrap();
    assert_eq!(logs.with(ADVICE).len(), 1);
}

// A16
#[tokio::test(start_paused = true)]
async fn steps_that_keep_the_order_of_each_key_get_no_warning() {
    let logs = CapturedLogs::new();
    for step in ["none", "map_retrying", "resequence", "buffer_by_key", "split"] {
        let harness = Harness::new(&["a"]);
        let items = backlog(&harness).await;
        let items = match step {
            "none" => items,
            "map_retrying" => items.map_retrying(32, find).boxed(),
            "resequence" => items.map_retrying(32, find).resequence().boxed(),
            "buffer_by_key" => {
                items.buffer_by_key(32, async |item| Ok(find(&item).await.map(|_| item).unwrap())).boxed()
            }
            _ => split(items, 3),
        };
        let write = async |item: &Item| if index(item) == 9 && item.attempt() == 1 { Err("busy") } else { Ok(()) };
        to_end(items.handle(32, write).in_key_order()).await.unwrap();
        assert_eq!(logs.with(ADVICE), [""; 0], "{step}");
        sleep(seconds(5)).await;
    }
}

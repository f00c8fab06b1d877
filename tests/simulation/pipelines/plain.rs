//! Combinators of other crates that time, pace, borrow or drop a subscription (B12).

use std::{
    convert::Infallible,
    future::pending,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    thread,
};

use futures::{StreamExt, stream};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout_at},
};
use tokio_stream::wrappers::ReceiverStream;

use super::steps::{Item, Items, items, look_up, run_for, to_end};
use crate::{
    DeliveryStreamExt,
    simulation::model::harness::{CapturedLogs, Harness, horizon, millis, next, seconds},
};

async fn subscribe(records: usize) -> (Harness, Items) {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", records);
    let records = items(harness.instance("me").subscribe(horizon()).await);
    (harness, records)
}

/// Counts items, in calls of a second.
#[derive(Default)]
struct Counter(AtomicUsize);

impl Counter {
    async fn call(&self, items: usize) -> Result<(), Infallible> {
        sleep(seconds(1)).await;
        self.0.fetch_add(items, Relaxed);
        Ok(())
    }

    fn get(&self) -> usize {
        self.0.load(Relaxed)
    }
}

// B12
#[tokio::test(start_paused = true)]
async fn a_deadline_around_next_ends_a_loop_amid_a_backlog() {
    for call in [millis(2), millis(20), seconds(3)] {
        let (_harness, mut records) = subscribe(5_000).await;
        let deadline = Instant::now() + seconds(5);
        while let Ok(record) = timeout_at(deadline, records.next()).await {
            sleep(call).await;
            record.unwrap().unwrap().ack();
            assert!(deadline.elapsed() <= call + millis(20), "calls of {call:?}");
        }
    }
}

// B12
#[tokio::test(start_paused = true)]
async fn an_idle_timeout_fires_with_records_ready_only_after_a_longer_call() {
    for (idle, handled) in [(2, 1), (4, 5)] {
        let (_harness, records) = subscribe(5).await;
        let timed = tokio_stream::StreamExt::timeout(records, seconds(idle));
        let call = async |record: Result<Item, _>| {
            sleep(seconds(3)).await;
            record.unwrap().ack();
        };
        assert_eq!(tokio_stream::StreamExt::map_while(timed, Result::ok).then(call).count().await, handled);
    }
}

// B12
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[expect(clippy::disallowed_methods, reason = "the consumer blocks on purpose")]
async fn a_consumer_that_blocks_lets_the_other_futures_of_its_task_run() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 2);
    let mut subscription = harness.instance("me").subscribe(horizon()).await;
    next(&mut subscription).await.ack();
    thread::sleep(millis(15));
    assert!(futures::poll!(subscription.next()).is_pending());
}

// B9, B12
#[tokio::test(start_paused = true)]
async fn handle_reads_a_subscription_that_starts_long_after_take_has_ended_the_first() {
    for slots in [1, 4, 32] {
        let (harness, first) = subscribe(30).await;
        let logs = CapturedLogs::new();
        let counter = Counter::default();
        let second = stream::once(async {
            sleep(seconds(60)).await;
            items(harness.instance("me").subscribe(horizon()).await).take(5)
        });
        let both = first.take(10).chain(second.flatten());
        to_end(both.handle(slots, async |_| counter.call(1).await)).await.unwrap();
        assert_eq!((counter.get(), harness.checkpoint("a").await.as_str()), (15, "after a14"), "{slots} slots");
        assert_eq!(logs.with(""), Vec::<String>::new());
    }
}

// B9, B12
#[tokio::test(start_paused = true)]
async fn handle_ends_although_a_call_for_a_dropped_subscription_hangs() {
    for lookup in [0, 3_600] {
        let (harness, records) = subscribe(5).await;
        let looked_up = look_up(stream::select_all([records.take(2)]).boxed(), 8, move |_| seconds(lookup));
        to_end(looked_up.handle(4, async |_: &Item| pending::<Result<(), Infallible>>().await)).await.unwrap();
        assert!(harness.millis() < 21_000, "{}", harness.millis());
        assert_eq!(harness.checkpoint("a").await, "at a0");
    }
}

// B9
#[tokio::test(start_paused = true)]
async fn reading_on_after_handle_has_closed_the_subscription_warns_once() {
    let (_harness, mut records) = subscribe(30).await;
    let logs = CapturedLogs::new();
    let counter = Counter::default();
    for warnings in [0, 1, 1] {
        to_end(records.by_ref().take(10).handle(4, async |_| counter.call(1).await)).await.unwrap();
        assert_eq!((counter.get(), logs.with("").len()), (10, warnings));
        assert_eq!(logs.with("the subscription is read after `handle` has closed it").len(), warnings);
    }
}

// B12
#[tokio::test(start_paused = true)]
async fn a_task_that_drops_the_subscription_before_its_items_are_handled_causes_one_warning() {
    for is_batched in [false, true] {
        let (_harness, records) = subscribe(100).await;
        let logs = CapturedLogs::new();
        let counter = Counter::default();
        let (sender, receiver) = mpsc::channel(16);
        tokio::spawn(async move { records.take(50).for_each(async |item| sender.send(item).await.unwrap()).await });
        let forwarded = ReceiverStream::new(receiver);
        if is_batched {
            to_end(forwarded.batches(4).unwrap().process(1, |batch| counter.call(batch.len()))).await.unwrap();
        } else {
            to_end(forwarded.handle(4, async |_| counter.call(1).await)).await.unwrap();
        }
        assert!(counter.get() < 50);
        let lines = logs.with("");
        assert!(matches!(&lines[..], [line] if line.contains("the subscription was dropped")), "{lines:?}");
    }
}

// B1, B12
#[tokio::test(start_paused = true)]
async fn the_next_batch_grows_behind_a_throttle_while_process_is_full() {
    for merges in [false, true] {
        let (_harness, records) = subscribe(3_000).await;
        let counter = Counter::default();
        let mut paced = tokio_stream::StreamExt::throttle(records, millis(11)).boxed();
        if merges {
            let (_, idle) = subscribe(0).await;
            paced = stream::select(paced, idle).boxed();
        }
        run_for(20, paced.batches(100).unwrap().process(1, |batch| counter.call(batch.len()))).await;
        assert!(counter.get() >= 1_600, "{}, merged: {merges}", counter.get());
    }
}

// B9, B12
#[tokio::test(start_paused = true)]
async fn a_close_ends_a_handle_that_waits_for_its_next_subscription() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 5);
    let counter = Counter::default();
    let subscription = harness.instance("me").subscribe(horizon()).await;
    let closer = subscription.closer();
    tokio::spawn(async move {
        sleep(seconds(10)).await;
        closer.close().await;
    });
    let input = items(subscription).take(2).chain(stream::pending()).boxed();
    to_end(input.handle(4, async |_| counter.call(1).await)).await.unwrap();
    assert_eq!((counter.get(), harness.millis() / 1_000), (2, 10));
}

//! A backlog of calls that compute and never wait lets the other futures of its task and of its thread run (B12).
//!
//! Computing takes real time. The tests count calls, so a busy machine only makes them easier to pass.

use std::{
    convert::Infallible,
    future::ready,
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
};

use futures::{FutureExt, StreamExt, TryStreamExt, future::BoxFuture};
use tokio::{join, select, task::coop::unconstrained, time::sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::{
    Delivery, DeliveryStreamExt, KinesisError, Subscription, TryChunkStreamExt,
    simulation::model::harness::{Harness, compute_for, horizon, millis},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Shape {
    Handle,
    Chunks,
    Retrying,
    ByKey,
    Parts,
    Process,
    Unordered,
    Concurrent,
}

fn pipeline(shape: Shape, records: Subscription, calls: &Arc<AtomicUsize>) -> BoxFuture<'static, ()> {
    let calls = Arc::clone(calls);
    let compute = move || {
        compute_for(2);
        calls.fetch_add(1, SeqCst);
    };
    let for_lookups = compute.clone();
    let look_up = move |record: Delivery| {
        let compute = for_lookups.clone();
        async move {
            compute();
            Ok::<_, KinesisError>(record)
        }
    };
    let call = move || {
        compute();
        ready(io::Result::Ok(()))
    };
    match shape {
        Shape::Handle => records.handle(32, async move |_| call().await).map(drop).boxed(),
        Shape::Chunks => {
            let chunks = records.map_ok(look_up).try_buffer_unordered(64).try_chunks_timeout(500, millis(50));
            chunks.map_ok(|chunk| chunk.into_iter().for_each(Delivery::ack)).count().map(drop).boxed()
        }
        Shape::Retrying => ack_all(records.map_retrying(32, async move |_| call().await)),
        Shape::ByKey => ack_all(records.buffer_by_key(32, look_up)),
        Shape::Parts => {
            let parts = records.take(1).split_each(|_| Ok::<_, Infallible>(0..1_000));
            ack_all(parts.inspect(move |_| drop(call())))
        }
        Shape::Process => {
            let looked_up = records.map_ok(look_up).try_buffer_unordered(64);
            looked_up.batches(5).unwrap().process(4, move |_| call()).map(drop).boxed()
        }
        Shape::Unordered => ack_all(records.map_ok(look_up).try_buffer_unordered(64)),
        Shape::Concurrent => {
            let settle = move |record| look_up(record).map(|record| record.map(Delivery::ack));
            records.try_for_each_concurrent(64, settle).map(drop).boxed()
        }
    }
}

fn ack_all<T: 'static>(
    items: impl futures::Stream<Item = Result<Delivery<T>, KinesisError>> + Send + 'static,
) -> BoxFuture<'static, ()> {
    items.map_ok(Delivery::ack).count().map(drop).boxed()
}

/// The most calls that are made during one of three short sleeps beside the pipeline.
async fn most_calls_in_a_sleep(shape: Shape, wrap: fn(BoxFuture<'static, ()>) -> BoxFuture<'static, ()>) -> usize {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put_keys("a", &"abcdefghij".repeat(100));
    let records = harness.instance("i").subscribe(horizon().read_limit(1_000)).await;
    let calls = Arc::new(AtomicUsize::new(0));
    let sleep_beside = async {
        let mut counts = vec![0];
        while counts.len() <= 3 {
            sleep(millis(5)).await;
            if calls.load(SeqCst) > 0 {
                counts.push(calls.load(SeqCst));
            }
        }
        counts.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap()
    };
    select! {
        biased;
        most = sleep_beside => most,
        () = wrap(pipeline(shape, records, &calls)) => calls.load(SeqCst),
    }
}

/// Half a second of calls.
const MOST_CALLS: usize = 250;

// B12
#[tokio::test]
async fn last_steps_and_chunks_yield_to_a_timer_in_their_task_without_the_help_of_tokios_budget() {
    for shape in [Shape::Handle, Shape::Chunks, Shape::Process] {
        let calls = most_calls_in_a_sleep(shape, |pipeline| unconstrained(pipeline).boxed()).await;
        assert!(calls < MOST_CALLS, "{shape:?}: {calls} calls");
    }
}

// B12
#[tokio::test]
#[ignore = "slow"]
async fn other_steps_and_the_combinators_of_futures_yield_to_a_timer_in_their_task() {
    for shape in [Shape::Retrying, Shape::ByKey, Shape::Parts, Shape::Unordered, Shape::Concurrent] {
        let calls = most_calls_in_a_sleep(shape, |pipeline| pipeline).await;
        assert!(calls < MOST_CALLS, "{shape:?}: {calls} calls");
    }
}

// B12
#[tokio::test]
async fn a_spawned_pipeline_lets_its_thread_serve_timers() {
    let spawn = |pipeline| AbortOnDropHandle::new(tokio::spawn(pipeline)).map(Result::unwrap).boxed();
    for shape in [Shape::Handle, Shape::Chunks] {
        let calls = most_calls_in_a_sleep(shape, spawn).await;
        assert!(calls < MOST_CALLS, "{shape:?}: {calls} calls");
    }
}

// B12: the recipe "Two streams in one program" of `docs/cookbook.md`
#[tokio::test]
async fn a_second_stream_in_a_join_is_served_during_the_backlog() {
    let lagging = Harness::new(&["a"]);
    lagging.kinesis.put("a", 2_000);
    let backlog = lagging.instance("i").subscribe(horizon().read_limit(2_000)).await;
    let closer = backlog.closer();
    let calls = Arc::new(AtomicUsize::new(0));
    let read_live_record = async {
        while calls.load(SeqCst) == 0 {
            sleep(millis(5)).await;
        }
        let live = Harness::new(&["b"]);
        live.kinesis.put("b", 1);
        let records = live.instance("i").subscribe(horizon()).await;
        records.take(1).handle(32, async |_| io::Result::Ok(())).await.unwrap();
        let calls_until_served = calls.load(SeqCst);
        closer.close().await;
        calls_until_served
    };
    let ((), calls_until_served) = join!(pipeline(Shape::Handle, backlog, &calls), read_live_record);
    assert!(calls_until_served < 4 * MOST_CALLS, "{calls_until_served} calls");
}

// B12
#[tokio::test(start_paused = true)]
async fn a_consumer_that_awaits_its_writes_gets_full_chunks_of_ready_items() {
    for shape in [Shape::Retrying, Shape::Parts, Shape::Unordered] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 2_000);
        let records = harness.instance("i").subscribe(horizon().read_limit(2_000)).await;
        let items = match shape {
            Shape::Retrying => records.map_retrying(32, async |_| io::Result::Ok(0)).boxed(),
            Shape::Parts => records.split_each(|_| Ok::<_, Infallible>(0..2_000)).boxed(),
            _ => records.map_ok(|record| ready(Ok(record.map(|_| 0)))).try_buffer_unordered(64).boxed(),
        };
        let mut chunks = items.ready_chunks(100).take(10);
        while let Some(chunk) = chunks.next().await {
            assert_eq!(chunk.len(), 100, "{shape:?}");
            sleep(millis(150)).await;
            for item in chunk {
                item.unwrap().ack();
            }
        }
    }
}

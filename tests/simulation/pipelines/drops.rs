//! An `ack_on_drop` around a whole pipeline acknowledges nothing that a step holds or cancels, and says when it is a
//! mistake (A2).

use std::{
    collections::BTreeSet,
    convert::Infallible,
    future::{pending, ready},
    sync::{Arc, Mutex},
};

use futures::{FutureExt, SinkExt, StreamExt, TryStreamExt, future::BoxFuture, stream};
use kinesis_stream_seeds::{Rng, sampled, seeds};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};

use super::{
    pairs::pairs,
    steps::{Bucket, Item, Items, Transactions, files, in_chunks, index, items, split, to_end},
};
use crate::{
    AckSet, ChunkStreamExt, Delivery, DeliveryStreamExt, KinesisError, KinesisStream, Outgoing, Subscription,
    TryChunkStreamExt, ack_on_drop,
    simulation::{
        model::{
            harness::{CapturedLogs, Harness, horizon, in_drop_scope, millis, name, seconds},
            put_service::{Outcome, PutService},
        },
        publishing,
    },
    util::mutex::lock,
};

async fn slow(item: Item) -> Result<Item, KinesisError> {
    sleep(seconds(10)).await;
    Ok(item)
}

async fn hang<T>(_: T) -> Result<(), Infallible> {
    pending().await
}

/// Polls a stream that is to yield nothing.
fn idle<'a, T: Send + 'a>(stream: impl futures::Stream<Item = T> + Send + 'a) -> BoxFuture<'a, ()> {
    stream.for_each(async |_| unreachable!("the step holds its records")).boxed()
}

/// Takes one item, settles nothing, and then waits.
fn after_one<'a, T: Send + 'a>(stream: impl futures::Stream<Item = T> + Send + 'a) -> BoxFuture<'a, ()> {
    async move {
        let mut stream = std::pin::pin!(stream);
        let _first = std::mem::ManuallyDrop::new(stream.next().await);
        pending::<()>().await;
    }
    .boxed()
}

/// Returns the records, of which the first stays in a lookup, and their owner. While that lives, the subscription
/// outlasts its pipeline, and so accepts acks.
fn lend(subscription: Subscription) -> (Items, Arc<Mutex<Items>>) {
    let owner = Arc::new(Mutex::new(items(subscription)));
    let lent = Arc::clone(&owner);
    let records = stream::poll_fn(move |cx| lock(&lent).poll_next_unpin(cx));
    let look_up = |item: Item| if index(&item) == 0 { slow(item).boxed() } else { ready(Ok(item)).boxed() };
    (records.map_ok(look_up).try_buffer_unordered(64).boxed(), owner)
}

/// Each step of the library, while it holds records that nothing has written.
const STEPS: [fn(Items) -> BoxFuture<'static, ()>; 15] = [
    |items| idle(items.chunks_timeout(500, seconds(60))),
    |items| idle(items.try_chunks_timeout(500, seconds(60))),
    |items| idle(items.batches(500).unwrap().max_wait(seconds(60))),
    |items| idle(items.buffer_by_key(4, slow)),
    |items| idle(items.buffer_by_shard(4, slow)),
    |items| idle(items.map_retrying(4, async |_: &Item| hang(()).await)),
    |items| idle(items.resequence()),
    |items| after_one(items.split_each(|name: &String| Ok::<_, Infallible>([name.clone(), name.clone()]))),
    |items| after_one(items.decode_each(|name: &String| Ok::<_, Infallible>(name.clone())).parallel()),
    |items| items.handle(4, async |_: &Item| hang(()).await).into_future().map(drop).boxed(),
    |items| items.batches(4).unwrap().process(2, hang).map(drop).boxed(),
    |items| items.try_chunks_timeout(4, millis(10)).process_chunks(hang).map(drop).boxed(),
    |items| items.chunks_timeout(4, millis(10)).for_each_chunk(|chunk| hang(chunk).map(drop)).boxed(),
    |items| {
        let chunks = items.try_chunks_timeout(4, millis(10));
        chunks.try_for_each_chunk(|chunk| hang(chunk).map(|_| Ok(()))).map(drop).boxed()
    },
    |mut items| {
        async move {
            let mut sink = publishing::sink(&PutService::new(|_, _| Outcome::Hangs), publishing::to());
            // The first one cannot be sent, so the sink refuses it at once.
            for size in [20 << 20, 1, 1] {
                let (_, acker) = items.next().await.unwrap().unwrap().into_parts();
                _ = sink.feed((Outgoing::new("key", vec![0; size]), acker)).await;
            }
            after_one(items.resequence()).await;
        }
        .boxed()
    },
];

// A2
#[tokio::test(start_paused = true)]
async fn a_scope_acknowledges_nothing_that_a_step_holds_or_cancels() {
    for (number, step) in STEPS.iter().enumerate() {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put_keys("a", &"klmnop".repeat(5));
        let subscription = harness.instance("me").subscribe(horizon()).await;
        let stats = subscription.stats_handle();
        let (found, _owner) = lend(subscription);
        in_drop_scope(timeout(seconds(3), step(found))).await.unwrap_err();
        let shard = &stats.snapshot().shards[0];
        assert!(shard.given_back > 0, "step {number}");
        assert_eq!(shard.acked, 0, "step {number}");
    }
}

// A2, Z4
#[tokio::test(start_paused = true)]
async fn a_scope_acknowledges_nothing_that_a_built_in_sink_holds() {
    for is_archive in [false, true] {
        let (harness, table, archive) = (Harness::new(&["a"]), Transactions::default(), Bucket::default().archive());
        harness.kinesis.put("a", 10);
        let stream = if is_archive { archive.resume(horizon()) } else { table.resumes(horizon()) };
        let subscription = harness.instance("me").subscribe(stream).await;
        let stats = subscription.stats_handle();
        let (found, _owner) = lend(subscription);
        let written = async {
            if is_archive { archive.write(found, files(60)).await } else { table.write(found, |_| Ok(())).await }
        };
        in_drop_scope(timeout(seconds(3), written)).await.unwrap_err();
        assert_eq!(stats.snapshot().shards[0].acked, 0, "{is_archive}");
    }
}

// A2, A10
#[tokio::test(start_paused = true)]
async fn a_scope_acknowledges_a_fold_only_if_the_step_has_yielded_it() {
    for is_yielded in [false, true] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 10);
        let mut subscription = harness.instance("me").subscribe(horizon()).await;
        let folds = subscription.by_ref().fold_by_shard(|_| (), |(), _| Ok::<_, Infallible>(1));
        let mut folds = folds.max_wait(seconds(if is_yielded { 1 } else { 60 }));
        assert_eq!(in_drop_scope(async move { timeout(seconds(3), folds.next()).await.is_ok() }).await, is_yielded);
        subscription.close().await;
        assert_eq!(harness.checkpoint("a").await, if is_yielded { "after a9" } else { "at a0" });
    }
}

/// Steps that hold deliveries, and keep their source until they are dropped.
const HOLDERS: [fn(Items) -> Items; 7] = [
    |items| items.map_ok(slow).try_buffer_unordered(64).boxed(),
    |items| items.map_ok(slow).try_buffered(64).boxed(),
    |items| items.buffer_by_key(64, slow).boxed(),
    |items| items.and_then(slow).boxed(),
    |items| split(items, 1),
    in_chunks,
    |items| items.chunks_timeout(20, seconds(3)).flat_map(stream::iter).boxed(),
];

// A2
#[tokio::test(start_paused = true)]
async fn any_pipeline_that_is_dropped_at_any_time_has_acknowledged_only_what_it_wrote() {
    for seed in sampled(2, seeds(400)) {
        let mut rng = Rng(seed);
        let harness = Harness::new(&["a"]);
        harness.kinesis.put_keys("a", &"klm".repeat(1 + rng.index(40)));
        let subscription = harness.instance("me").subscribe(horizon()).await;
        let closer = subscription.closer();
        let mut pipeline = items(subscription.close_on(sleep(millis(500 + rng.below(15_000)))));
        for _ in 0..=rng.below(3) {
            pipeline = rng.pick(&HOLDERS)(pipeline);
        }
        let written = Mutex::new(BTreeSet::new());
        let write = async |item: Item| {
            lock(&written).insert(index(&item));
            Ok(())
        };
        let program = timeout(millis(500 + rng.below(19_000)), pipeline.try_for_each(|item| ack_on_drop(write(item))));
        _ = if rng.one_in(2) { in_drop_scope(program).await } else { program.await };
        closer.close().await;
        let prefix = (0..1_000).take_while(|index| lock(&written).contains(index)).count();
        let checkpoint = harness.checkpoint("a").await;
        let covered = checkpoint.strip_prefix("after a").map_or(0, |last| last.parse::<usize>().unwrap() + 1);
        assert!(covered <= prefix, "seed {seed}: {checkpoint}, but only {prefix} are written");
    }
}

const AROUND_THE_LOOP: &str = "`ack_on_drop` encloses the loop";

// A2, L9, L10
#[tokio::test(start_paused = true)]
async fn a_scope_around_a_service_warns_stalls_with_its_remedy_and_acknowledges_nothing_at_the_stop() {
    let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
    harness.kinesis.put("a", 200);
    let subscription = harness.instance("me").subscribe(horizon().max_in_flight(100)).await;
    let closer = subscription.closer();
    let service = subscription.close_on(sleep(seconds(120))).try_for_each(async |_record| Ok(()));
    let watch = async {
        sleep(seconds(1)).await;
        assert_eq!(logs.with(AROUND_THE_LOOP).len(), 1);
    };
    tokio::join!(ack_on_drop(service), watch).0.unwrap();
    closer.close().await;
    let stalls = logs.with("the shard is stalled");
    assert!(stalls.len() == 1 && stalls[0].contains(AROUND_THE_LOOP), "{stalls:?}");
    assert_eq!(logs.with("stopped or dropped inside `ack_on_drop`").len(), 1);
    assert_eq!(harness.checkpoint("a").await, "at a0");
}

// A2
#[tokio::test(start_paused = true)]
async fn a_scope_that_cancels_a_borrowed_service_acknowledges_nothing() {
    // Whether the first record is written, and whether the subscription is closed before the scope returns.
    for (writes_first, closes) in [(true, false), (true, true), (false, true)] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 10);
        let mut subscription = harness.instance("me").subscribe(horizon()).await;
        let closer = subscription.closer();
        let write = async |record: Delivery| {
            sleep(seconds(if writes_first && name(&record) == "a0" { 1 } else { 60 })).await;
            Ok(())
        };
        let service = async {
            timeout(seconds(3), subscription.by_ref().try_for_each_concurrent(16, write)).await.unwrap_err();
            if closes {
                assert!(closer.close().now_or_never().is_none());
            }
        };
        in_drop_scope(service).await;
        let error = to_end(subscription.try_next()).await.err().map(|error| error.to_string());
        assert_eq!(error.as_ref().map(|error| error.contains(AROUND_THE_LOOP)), (!closes).then_some(true), "{error:?}");
        subscription.close().await;
        assert_eq!(harness.checkpoint("a").await, "at a0", "{writes_first}, {closes}");
    }
}

/// Reads the subscription in a task, which keeps it and returns how it has ended.
fn into_channel(mut subscription: Subscription, size: usize) -> (mpsc::Receiver<Delivery>, Reader) {
    let (sender, receiver) = mpsc::channel(size);
    let reader = tokio::spawn(async move {
        let sent = subscription.by_ref().try_for_each(|record| sender.send(record).map(|_| Ok(()))).await;
        (subscription, sent)
    });
    (receiver, reader)
}

type Reader = tokio::task::JoinHandle<(Subscription, Result<(), KinesisError>)>;

/// The forms in which a worker may drop a record.
const DROPS: [fn(Delivery); 3] =
    [drop, |record| drop(record.split(|_| [0, 1])), |record| drop(AckSet::from_iter([record]))];

// A2, L9, L10
#[tokio::test(start_paused = true)]
async fn a_scope_around_a_worker_that_reads_a_channel_warns_stalls_and_acknowledges_nothing() {
    // The larger channel takes the whole backlog before the first drop.
    let cases = [(4, true), (4, false), (1_000, true), (1_000, false)];
    for (form, (size, is_closed)) in pairs(&[0_usize, 1, 2], &cases) {
        let drop_record = DROPS[form];
        let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
        harness.kinesis.put("a", 200);
        let subscription = harness.instance("me").subscribe(horizon().max_in_flight(100)).await;
        let (mut records, reader) =
            into_channel(subscription.close_on(sleep(seconds(if is_closed { 120 } else { 600 }))), size);
        // The worker logs each error and goes on, until its channel ends or it is stopped.
        let worker = async {
            while let Some(record) = records.recv().await {
                sleep(millis(10)).await;
                drop_record(record);
            }
        };
        _ = in_drop_scope(timeout(seconds(130), worker)).await;
        drop(records);
        let (subscription, sent) = reader.await.unwrap();
        subscription.close().await;
        let case = format!("form {form}, {size}, {is_closed}");
        assert_eq!(harness.checkpoint("a").await, "at a0", "{case}");
        let error = sent.err().map(|error| error.to_string());
        assert_eq!(error.map(|error| error.contains(AROUND_THE_LOOP)), (!is_closed).then_some(true), "{case}");
        assert_eq!(logs.with("it acknowledges nothing").len(), 1, "{case}");
        // The records of a set do not count towards `max_in_flight`.
        let stalls = logs.with("the shard is stalled");
        assert!(form == 2 || stalls.len() == 1 && stalls[0].contains(AROUND_THE_LOOP), "{case}: {stalls:?}");
    }
}

// A2, L9
#[tokio::test(start_paused = true)]
async fn a_scope_that_cancels_the_first_call_of_its_worker_at_a_stop_acknowledges_nothing() {
    for (form, drop_record) in DROPS.iter().enumerate() {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 1);
        let subscription = harness.instance("me").subscribe(horizon()).await;
        let (mut records, reader) = into_channel(subscription.close_on(sleep(seconds(5))), 4);
        in_drop_scope(async {
            let record = records.recv().await.unwrap();
            assert!(records.recv().await.is_none());
            drop_record(record);
        })
        .await;
        reader.await.unwrap().0.close().await;
        assert_eq!(harness.checkpoint("a").await, "at a0", "form {form}");
    }
}

// A2, L9
#[tokio::test(start_paused = true)]
async fn a_worker_that_reads_a_channel_may_have_a_scope_for_each_batch() {
    for ((form, drop_record), fetches_inside) in DROPS.iter().enumerate().flat_map(|it| [(it, true), (it, false)]) {
        let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
        harness.kinesis.put("a", 30);
        let subscription = harness.instance("me").subscribe(horizon()).await;
        let closer = subscription.closer();
        let (mut records, reader) = into_channel(subscription, 4);
        let mut fetch = async || stream::poll_fn(|cx| records.poll_recv(cx)).take(10).collect::<Vec<_>>().await;
        let write = async |batch: Vec<Delivery>| {
            sleep(millis(100)).await;
            for record in batch {
                drop_record(record);
                // Records that a scope was given may be dropped at any time.
                if !fetches_inside {
                    sleep(millis(100)).await;
                }
            }
        };
        for is_last in [false, false, true] {
            if fetches_inside {
                in_drop_scope(async { write(fetch().await).await }).await;
            } else {
                let batch = fetch().await;
                // A close does not affect the records that a scope was given.
                assert!(!is_last || closer.close().now_or_never().is_none());
                in_drop_scope(write(batch)).await;
            }
        }
        assert!(closer.close().await.is_clean());
        reader.await.unwrap().1.unwrap();
        let outcome = (harness.checkpoint("a").await, logs.with("ack_on_drop"));
        assert_eq!(outcome, ("after a29".to_owned(), Vec::new()), "form {form}, {fetches_inside}");
    }
}

// A2
#[tokio::test(start_paused = true)]
async fn a_scope_around_a_service_acknowledges_no_record_that_was_read_ahead() {
    // Whether the scope writes a record before it cancels the next, and whether the subscription is closed by then.
    for (writes_first, closes) in [(true, false), (true, true), (false, true)] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 4);
        let subscription = harness.instance("me").subscribe(horizon()).await;
        let closer = subscription.closer();
        let mut rows = items(subscription).map_ok(slow).try_buffered(4);
        rows.try_next().await.unwrap().unwrap().ack();
        let write = async |row: Item| {
            sleep(seconds(if writes_first && index(&row) == 1 { 1 } else { 60 })).await;
            Ok(())
        };
        let service = async {
            timeout(seconds(3), rows.by_ref().try_for_each(write)).await.unwrap_err();
            assert!(!closes || closer.close().now_or_never().is_none());
        };
        in_drop_scope(service).await;
        drop(rows);
        closer.close().await;
        assert_eq!(harness.checkpoint("a").await, "after a0", "{writes_first}, {closes}");
    }
}

// A2
#[tokio::test(start_paused = true)]
async fn a_scope_may_flush_a_buffer_that_has_grown_since_it_began() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 2);
    let subscription = harness.instance("me").subscribe(horizon()).await;
    let closer = subscription.closer();
    let (mut records, _reader) = into_channel(subscription, 4);
    let mut buffer = vec![records.recv().await.unwrap(), records.recv().await.unwrap()];
    let flush = async {
        harness.kinesis.put("a", 1);
        buffer.push(records.recv().await.unwrap());
        sleep(millis(100)).await;
        buffer.clear();
    };
    in_drop_scope(flush).await;
    assert!(closer.close().await.is_clean());
    assert_eq!(harness.checkpoint("a").await, "after a2");
}

// A2
#[tokio::test(start_paused = true)]
async fn a_scope_may_fetch_its_own_batch_and_then_read_another_subscription() {
    let (harnesses, logs) = ([Harness::new(&["a"]), Harness::new(&["a"])], CapturedLogs::new());
    for harness in &harnesses {
        harness.kinesis.put("a", 3);
    }
    let mut batches = harnesses[0].instance("me").subscribe(horizon()).await.batches(3).unwrap();
    let mut other = harnesses[1].instance("me").subscribe(horizon()).await;
    let work = async {
        for record in batches.next().await.unwrap().unwrap() {
            drop(record);
            sleep(millis(10)).await;
        }
        other.try_next().await.unwrap().unwrap().ack();
    };
    in_drop_scope(work).await;
    sleep(seconds(2)).await;
    assert_eq!((harnesses[0].checkpoint("a").await.as_str(), logs.with("ack_on_drop").len()), ("after a2", 0));
}

// A2, A18
#[tokio::test(start_paused = true)]
async fn a_stop_just_after_the_error_of_a_scope_is_no_crash() {
    let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
    harness.kinesis.put("a", 1);
    for start in 0..8 {
        let subscription = harness.instance(&start.to_string()).subscribe(horizon()).await;
        let closer = subscription.closer();
        let fail = async |_record| Err::<(), _>("refused");
        let calls = subscription.close_on(sleep(millis(1_500))).then(|record| ack_on_drop(fail(record))).count();
        assert_eq!(calls.await, 2, "start {start}");
        closer.close().await;
    }
    assert_eq!(logs.with("keeps ending"), [""; 0]);
}

// A2, B6
#[tokio::test(start_paused = true)]
async fn a_scope_around_a_job_acknowledges_its_drops_and_keeps_what_it_settled_itself() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 10);
    let letters = Arc::new(Mutex::new(Vec::new()));
    let noted = Arc::clone(&letters);
    let stream: KinesisStream = horizon().stop_at_tip().max_attempts(u32::MAX).dead_letter_with(move |letter| {
        lock(&noted).push(letter.reason().to_owned());
        ready(Ok::<_, Infallible>(()))
    });
    let subscription = harness.instance("me").subscribe(stream).await;
    let (closer, seen) = (subscription.closer(), Mutex::new(Vec::new()));
    let job = subscription.try_for_each(async |record: Delivery| {
        lock(&seen).push(name(&record).to_owned());
        match (name(&record), record.attempt()) {
            ("a3", 1) => record.nack(),
            ("a5", _) => record.reject("malformed"),
            _ => {}
        }
        Ok(())
    });
    to_end(ack_on_drop(job)).await.unwrap();
    assert!(closer.close().await.is_complete());
    assert_eq!((lock(&seen).len(), lock(&letters).clone()), (11, vec!["malformed".to_owned()]));
    assert_eq!(harness.checkpoint("a").await, "after a9");
}

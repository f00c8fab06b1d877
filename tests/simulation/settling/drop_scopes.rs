//! What `ack_on_drop` does with the deliveries that its future drops (A2).

use std::{
    convert::Infallible,
    future::{pending, ready},
    panic::AssertUnwindSafe,
    sync::{Arc, Mutex},
};

use futures::{FutureExt, StreamExt, TryStreamExt};
use kinesis_stream_seeds::sampled;
use tokio::time::{sleep, timeout};

use crate::{
    AckSet, Acker, Batch, Delivery, HandlerError, KinesisError, KinesisStream, Subscription, ack_on_drop,
    simulation::model::harness::{
        CapturedLogs, Harness, horizon, in_drop_scope, item, millis, name, names, next, seconds, take, within, works,
    },
    util::mutex::lock,
};

async fn subscribed(records: usize, stream: KinesisStream) -> (Harness, Subscription) {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", records);
    let subscription = harness.instance("me").subscribe(stream).await;
    (harness, subscription)
}

/// A stream that gives a record two attempts, and the reasons of its dead letters.
fn with_letters() -> (KinesisStream, Arc<Mutex<Vec<String>>>) {
    let letters = Arc::new(Mutex::new(Vec::new()));
    let noted = Arc::clone(&letters);
    let stream = horizon().max_attempts(2).sink_check(works).dead_letter_with(move |letter| {
        lock(&noted).push(format!("{}: {}", letter.record().extended_sequence_number(), letter.reason()));
        ready(Ok::<_, Infallible>(()))
    });
    (stream, letters)
}

type Holder = fn(Vec<Delivery>) -> Box<dyn Send>;

/// Each kind of value that holds the duty to settle.
const HOLDERS: [Holder; 7] = [
    |records| Box::new(records),
    |records| Box::new(Batch::from_iter(records)),
    |records| Box::new(records.into_iter().map(|record| Batch::from_iter([record])).collect::<Vec<_>>()),
    |records| Box::new(records.into_iter().map(Acker::from).collect::<Vec<_>>()),
    |records| Box::new(AckSet::from_iter(records)),
    |records| Box::new(records.into_iter().flat_map(|record| record.split(|_| [0, 1])).collect::<Vec<_>>()),
    |mut records| Box::new((AckSet::from_iter(records.pop()), records)),
];

// A2, A9, A10
#[tokio::test(start_paused = true)]
async fn only_ok_acknowledges_and_only_once_the_future_has_returned() {
    let endings = ["ok", "error", "panic", "cancelled", "never polled"];
    let scopes = HOLDERS.iter().enumerate().flat_map(|hold| endings.map(|ending| (hold, ending)));
    let drops: [(usize, bool); 4] = [(1, true), (1, false), (3, true), (3, false)];
    for (row, ((number, hold), ending)) in scopes.enumerate() {
        for (records, drops_early) in sampled(4, drops.into_iter().cycle().skip(row).take(4)) {
            let case = format!("holder {number}, {ending}, {records} records, early: {drops_early}");
            let (harness, mut subscription) = subscribed(records, horizon()).await;
            let held = hold(take(&mut subscription, records).await);
            let scope = ack_on_drop(async {
                let _kept = Some(held).filter(|_| !drops_early);
                sleep(seconds(3)).await;
                assert_eq!(harness.checkpoint("a").await, "at a0");
                match ending {
                    "ok" => Ok(()),
                    "error" => Err("refused"),
                    "panic" => std::panic::resume_unwind(Box::new(())),
                    _ => pending().await,
                }
            });
            // An outer scope that succeeds changes nothing.
            let ended = in_drop_scope(async {
                if ending == "never polled" {
                    drop(scope);
                    return false;
                }
                matches!(timeout(seconds(5), AssertUnwindSafe(scope).catch_unwind()).await, Ok(Ok(Ok(()))))
            });
            assert_eq!(ended.await, ending == "ok", "{case}");
            let again = within(&mut subscription, seconds(15)).await;
            let again = std::collections::BTreeSet::from_iter(names(&again)).len();
            let expected =
                if ending == "ok" { (format!("after a{}", records - 1), 0) } else { ("at a0".into(), records) };
            assert_eq!((harness.checkpoint("a").await, again), expected, "{case}");
        }
    }
}

// A2
#[tokio::test(start_paused = true)]
async fn the_innermost_scope_decides_and_a_delivery_that_is_returned_stays_open() {
    let (_harness, mut subscription) = subscribed(4, horizon()).await;
    let [before, inner, returned, after] = take(&mut subscription, 4).await.try_into().unwrap();
    let mut kept = None;
    let outer = ack_on_drop(async {
        drop(before);
        kept = Some(in_drop_scope(async { (drop(inner), returned).1 }).await);
        drop(after);
        Err::<(), _>("refused")
    });
    outer.await.unwrap_err();
    assert_eq!(names(&within(&mut subscription, seconds(5)).await), ["a0", "a3"]);
    assert_eq!(subscription.stats().shards[0].acked, 1);
    assert_eq!(name(&kept.unwrap()), "a2");
}

// A2
#[tokio::test(start_paused = true)]
async fn a_scope_can_borrow_in_a_spawned_task_and_owns_what_its_future_keeps_to_the_end() {
    async fn write(table: &Mutex<Vec<String>>, record: &Delivery) -> Result<(), KinesisError> {
        sleep(millis(10)).await;
        lock(table).push(name(record).to_owned());
        Ok(())
    }
    let (harness, subscription) = subscribed(20, horizon().stop_at_tip()).await;
    let task = tokio::spawn(async move {
        let table = &Mutex::default();
        let calls = subscription.map(|record| {
            ack_on_drop(async move {
                let record = record?;
                write(table, &record).await?;
                // Unlike an async block, this future drops its record only when it is dropped itself.
                Ok::<_, KinesisError>(std::future::poll_fn(move |_| {
                    std::task::Poll::Ready(Ok::<_, KinesisError>(record.attempt()))
                }))
            })
        });
        let calls = calls.buffer_unordered(8).and_then(ack_on_drop);
        (calls.try_collect::<Vec<_>>().await.unwrap(), lock(table).len())
    });
    assert_eq!(task.await.unwrap(), (vec![1; 20], 20));
    assert_eq!(harness.checkpoint("a").await, "after a19");
}

// A2, A7
#[tokio::test(start_paused = true)]
async fn a_bad_record_that_fails_its_chunk_is_the_only_dead_letter_and_has_the_error_as_its_reason() {
    for rejects in [false, true] {
        let (stream, letters) = with_letters();
        let (harness, subscription) = subscribed(10, stream).await;
        let write = async |batch: Batch| match batch.iter().any(|record| name(record) == "a4") {
            true if rejects => Err(anyhow::Error::from(HandlerError::reject("malformed"))),
            true => Err(anyhow::anyhow!("malformed").context("no row")),
            false => Ok(()),
        };
        let batches = subscription.close_on(sleep(seconds(60))).batches(10).unwrap();
        batches.try_for_each(|batch| ack_on_drop(write(batch)).map(|_| Ok(()))).await.unwrap();
        assert_eq!(*lock(&letters), [if rejects { "a4: rejected: malformed" } else { "a4: no row: malformed" }]);
        assert_eq!(harness.checkpoint("a").await, "after a9");
    }
}

// A2, A7
#[tokio::test(start_paused = true)]
async fn a_record_that_hangs_or_panics_in_its_chunk_is_the_only_dead_letter() {
    for (panics, drops_early) in [(false, false), (false, true), (true, false), (true, true)] {
        let (stream, letters) = with_letters();
        let (_harness, subscription) = subscribed(10, stream).await;
        let write = async |mut batch: Batch| {
            let is_bad = batch.iter().any(|record| name(record) == "a4");
            if drops_early {
                drop(batch.split_off(1));
            }
            match is_bad {
                true if panics => std::panic::resume_unwind(Box::new(())),
                true => pending().await,
                false => Ok::<_, Infallible>(()),
            }
        };
        let call = |batch| timeout(seconds(1), AssertUnwindSafe(ack_on_drop(write(batch))).catch_unwind());
        let batches = subscription.close_on(sleep(seconds(60))).batches(10).unwrap();
        batches.try_for_each(|batch| call(batch).map(|_| Ok(()))).await.unwrap();
        let letters = lock(&letters);
        assert!(letters.len() == 1 && letters[0].starts_with("a4: dropped"), "{panics}, {drops_early}: {letters:?}");
    }
}

// A2, B2, B13
#[tokio::test(start_paused = true)]
async fn a_handler_error_keeps_its_meaning() {
    // The error, and the calls and dead letters that it leads to within a minute.
    let table: [(fn() -> HandlerError, _, _); 4] = [
        (|| HandlerError::reject("malformed"), 1..=1, 1),
        (|| HandlerError::unavailable("down"), 3..=60, 0),
        (|| HandlerError::overloaded("busy"), 50..=61, 0),
        (|| HandlerError::overloaded("busy").retry_after(seconds(25)), 3..=3, 0),
    ];
    for (error, calls, letter_count) in table {
        let (stream, letters) = with_letters();
        let (_harness, subscription) = subscribed(1, stream).await;
        let fail = async |_record| Err::<(), _>(anyhow::Error::from(error()));
        let made = subscription.close_on(sleep(seconds(60))).then(|record| ack_on_drop(fail(record))).count().await;
        assert!(calls.contains(&made), "{:?}: {made}", error());
        assert_eq!(lock(&letters).len(), letter_count, "{:?}", error());
    }
}

// A2, L9
#[tokio::test(start_paused = true)]
async fn a_close_waits_for_a_scope() {
    let (harness, mut subscription) = subscribed(1, horizon()).await;
    let record = next(&mut subscription).await;
    let closer = subscription.closer();
    let write = in_drop_scope(async {
        drop(record);
        sleep(seconds(5)).await;
    });
    let (report, end, ()) = tokio::join!(closer.close(), item(&mut subscription), write);
    assert!(report.is_clean() && end.is_none());
    assert_eq!(harness.checkpoint("a").await, "after a0");
}

// A2
#[tokio::test(start_paused = true)]
async fn the_end_of_one_subscription_in_a_scope_does_not_affect_the_records_of_another() {
    let (harness, mut subscription) = subscribed(2, horizon()).await;
    let [record, in_set] = take(&mut subscription, 2).await.try_into().unwrap();
    let (other, mut lookups) = subscribed(2, horizon()).await;
    let closer = lookups.closer();
    let work = async {
        let [looked_up, other_in_set] = take(&mut lookups, 2).await.try_into().unwrap();
        assert!(closer.close().now_or_never().is_none());
        drop((record, looked_up, AckSet::from_iter([in_set, other_in_set])));
    };
    in_drop_scope(work).await;
    sleep(seconds(2)).await;
    assert_eq!([harness.checkpoint("a").await, other.checkpoint("a").await], ["after a1", "at a0"]);
}

// A2
#[tokio::test(start_paused = true)]
async fn a_drop_on_another_thread_or_in_a_filter_is_redelivered_and_the_log_names_the_remedy() {
    for remedy in ["`spawn_blocking`", "`filter_acking`"] {
        let logs = CapturedLogs::new();
        let (harness, mut subscription) = subscribed(1, horizon()).await;
        let kept = subscription.by_ref().take(1).try_filter(|_| ready(remedy != "`filter_acking`"));
        // `logs` captures only the lines of this thread's dispatcher.
        let dispatch = tracing::dispatcher::get_default(Clone::clone);
        kept.try_for_each(|record| {
            let dispatch = dispatch.clone();
            ack_on_drop(async move {
                let on_thread = move || tracing::dispatcher::with_default(&dispatch, || drop(record));
                tokio::task::spawn_blocking(on_thread).await.map_err(|_| KinesisError::invalid("task", "failed"))
            })
        })
        .await
        .unwrap();
        assert_eq!(next(&mut subscription).await.attempt(), 2);
        assert_eq!((harness.checkpoint("a").await.as_str(), logs.with(remedy).len()), ("at a0", 1));
    }
}

// A2
#[test]
fn a_scope_can_be_dropped_by_the_destructor_of_a_thread_local() {
    struct Work(Arc<Mutex<Option<bool>>>);
    impl Drop for Work {
        fn drop(&mut self) {
            *lock(&self.0) = Some(std::thread::panicking());
        }
    }
    thread_local! {
        static RUNTIME: tokio::runtime::Runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    }
    let has_panicked = Arc::default();
    let work = Work(Arc::clone(&has_panicked));
    let start = async {
        tokio::spawn(ack_on_drop(async move {
            let _work = work;
            pending::<Result<(), Infallible>>().await
        }));
        tokio::task::yield_now().await;
    };
    std::thread::spawn(|| RUNTIME.with(|runtime| runtime.block_on(start))).join().unwrap();
    assert_eq!(*lock(&has_panicked), Some(false));
}

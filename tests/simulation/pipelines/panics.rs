//! A panic is a failure of its call, in every function that the library calls with records (A15).

use std::{
    cell::Cell,
    convert::Infallible,
    future::ready,
    panic::{AssertUnwindSafe, resume_unwind},
    sync::{Arc, Mutex},
};

use futures::{FutureExt, StreamExt, TryStreamExt};
use kinesis_stream_seeds::sampled;
use tokio::time::{Duration, sleep, timeout};

use super::steps::{
    self, Bucket, EACH_ONCE, Item, Items, Transactions, files, index, items, look_up, run_for, tally, to_end,
};
use crate::{
    Batch, DeadLetter, DeliveryStreamExt, HandlerError, KinesisError, KinesisStream,
    simulation::{
        model::harness::{CapturedLogs, Harness, horizon, millis, range, seconds, works},
        pipelines::pairs::pairs,
        sinks::database::dead,
    },
    util::mutex::lock,
};

/// The function that panics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Function {
    Handle,
    HandleInKeyOrder,
    Lookup,
    Decode,
    Split,
    Filter,
    Process,
    ProcessInOrder,
    /// The handler of `process`, before it has made its future.
    MakeHandler,
    Keyed,
    /// The function of `buffer_by_key`, in a closure that its future owns.
    KeyedCombinator,
    Key,
    Group,
    Weight,
    /// The weight of a batch for a sink that stores positions.
    WeightForPositions,
    Fold,
    Insert,
    Partition,
}

const FUNCTIONS: [Function; 18] = [
    Function::Handle,
    Function::HandleInKeyOrder,
    Function::Lookup,
    Function::Decode,
    Function::Split,
    Function::Filter,
    Function::Process,
    Function::ProcessInOrder,
    Function::MakeHandler,
    Function::Keyed,
    Function::KeyedCombinator,
    Function::Key,
    Function::Group,
    Function::Weight,
    Function::WeightForPositions,
    Function::Fold,
    Function::Insert,
    Function::Partition,
];

/// Whether the function panics for the record with this index.
type IsBad = fn(usize) -> bool;

/// Panics for a bad record, without the output of the panic hook.
fn check(is_bad: IsBad, name: &str) {
    if is_bad(name[1..].parse().unwrap()) {
        resume_unwind(Box::new("no such place"));
    }
}

/// A backfill of 200 records with one function that panics.
struct Backfill {
    harness: Harness,
    table: Transactions,
    bucket: Bucket,
    /// The rows, without those that a probe has repeated (B3).
    rows: Mutex<Vec<String>>,
}

impl Backfill {
    fn new() -> Self {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put_keys("a", &"klmnopqrst".repeat(20));
        Self { harness, table: Transactions::default(), bucket: Bucket::default(), rows: Mutex::default() }
    }

    /// None if the panic has gone on.
    async fn run(&self, function: Function, stream: KinesisStream, is_bad: IsBad) -> Option<Result<(), KinesisError>> {
        self.run_within(seconds(300), function, stream, is_bad).await
    }

    async fn run_within(
        &self,
        limit: Duration,
        function: Function,
        stream: KinesisStream,
        is_bad: IsBad,
    ) -> Option<Result<(), KinesisError>> {
        let pipeline = Box::pin(self.pipeline(function, stream.stop_at_tip(), is_bad));
        let ended = timeout(limit, AssertUnwindSafe(pipeline).catch_unwind()).await.expect("the pipeline ends").ok();
        sleep(seconds(5)).await;
        ended
    }

    async fn pipeline(&self, function: Function, stream: KinesisStream, is_bad: IsBad) -> Result<(), KinesisError> {
        let archive = self.bucket.archive();
        let stream = match function {
            Function::Insert => self.table.resumes(stream),
            Function::WeightForPositions => self.table.table.resumes(stream),
            Function::Partition => archive.resume(stream),
            _ => stream,
        };
        let items = items(self.harness.instance("me").subscribe(stream).await);
        let checked = move |item: &Item| check(is_bad, item.payload());
        let write = async |item: &Item| {
            checked(item);
            self.write(item).await
        };
        let write_all = async |batch: Arc<Batch<String>>| {
            batch.iter().for_each(checked);
            lock(&self.rows).extend(batch.iter().filter(|item| !item.is_probe()).map(|item| item.payload().clone()));
            Ok::<_, Infallible>(())
        };
        let settle = async |item: Item| {
            write(&item).await.unwrap();
            item.ack();
            Ok(())
        };
        let weigh = move |item: &Item| {
            checked(item);
            1
        };
        match function {
            Function::Handle => items.handle(32, write).await,
            Function::HandleInKeyOrder => items.handle(32, write).in_key_order().await,
            Function::Process => items.batches(50)?.process(8, write_all).await,
            Function::ProcessInOrder => items.batches(50)?.process(8, write_all).in_order().await,
            Function::MakeHandler => {
                let handler = |batch: Arc<Batch<String>>| {
                    batch.iter().for_each(checked);
                    write_all(batch)
                };
                items.batches(50)?.process(8, handler).await
            }
            Function::Keyed => items.buffer_by_key(32, settle).try_collect().await,
            Function::KeyedCombinator => {
                let later = |item: Item| {
                    let name = item.payload().clone();
                    async move { check(is_bad, &name) }.then(|()| settle(item))
                };
                items.buffer_by_key(32, later).try_collect().await
            }
            Function::Key => items.buffer_by(32, checked, settle).try_collect().await,
            Function::Group => items.batches(50)?.group_by(2, checked).process(8, write_all).await,
            Function::Weight => items.batches(50)?.max_weight(20, weigh).process(8, write_all).await,
            Function::WeightForPositions => {
                let batches = items.batches(50)?.max_weight(20, weigh);
                batches.process(8, |batch| steps::write(&self.table.table, &batch)).in_order().await
            }
            Function::Fold => self.fold(items, is_bad).await,
            Function::Insert => {
                let insert = |item: &Item| {
                    checked(item);
                    Ok(())
                };
                self.table.write(items, insert).await
            }
            Function::Partition => {
                let place = move |item: &Item| {
                    checked(item);
                    "here".to_owned()
                };
                archive.write(items, files(60).partition_by("place", place)).await
            }
            Function::Lookup | Function::Decode | Function::Split | Function::Filter => {
                step(function, items, is_bad).handle(32, async |item| self.write(item).await).await
            }
        }
    }

    async fn write(&self, item: &Item) -> Result<(), Infallible> {
        sleep(millis(20)).await;
        lock(&self.rows).extend((!item.is_probe()).then(|| item.payload().clone()));
        Ok(())
    }

    /// The function panics after it has changed the value of its fold.
    async fn fold(&self, items: Items, is_bad: IsBad) -> Result<(), KinesisError> {
        let add = |names: &mut Vec<String>, item: &Item| {
            names.push(item.payload().clone());
            check(is_bad, item.payload());
            Ok::<_, Infallible>(1)
        };
        let stored = items.fold_by_shard(|_| Vec::new(), add).try_for_each(|fold| {
            if !fold.acks.is_superseded() {
                lock(&self.rows).extend(fold.value);
                fold.acks.ack();
            }
            ready(Ok(()))
        });
        stored.await
    }

    async fn rows(&self) -> Vec<String> {
        let mut rows = self.bucket.rows().await;
        rows.extend(self.table.rows());
        rows.extend(lock(&self.rows).iter().cloned());
        rows
    }

    /// The record, the attempts and the reason of each dead letter.
    fn letters(&self) -> Vec<String> {
        let written = self.harness.kinesis.written().into_iter();
        let letters = written.map(|put| DeadLetter::parse(&put.key, put.data).unwrap());
        letters.map(|it| format!("{} {} {}", it.record().sequence_number(), it.attempts(), it.reason())).collect()
    }
}

fn step(function: Function, items: Items, is_bad: IsBad) -> Items {
    let checked = move |name: &String| {
        check(is_bad, name);
        Ok::<_, Infallible>(name.clone())
    };
    match function {
        Function::Lookup => items.map_retrying(8, async move |item| checked(item.payload())).boxed(),
        Function::Decode => items.decode_each(checked).boxed(),
        // The panic comes from the iterator.
        Function::Split => {
            let lazily = move |name: &String| {
                let parts = [name.clone()].into_iter().map(move |name| checked(&name).unwrap());
                Ok::<_, Infallible>(parts)
            };
            items.split_each(lazily).boxed()
        }
        _ => items.filter_acking(move |item| checked(item.payload()).is_ok()).boxed(),
    }
}

fn limited() -> KinesisStream {
    horizon().max_attempts(5).dead_letter("dead").sink_check(works)
}

fn all_but(is_bad: IsBad) -> Vec<String> {
    (0..200).filter(|index| !is_bad(*index)).map(|index| format!("a{index}")).collect()
}

// A15, A2
#[tokio::test(start_paused = true)]
async fn a_record_that_makes_a_function_panic_costs_one_dead_letter() {
    let (logs, is_bad) = (CapturedLogs::new(), |index| index == 50);
    for function in FUNCTIONS {
        let (backfill, named) = (Backfill::new(), logs.with("sequence_number=a50").len());
        let ended = backfill.run(function, limited(), is_bad).await;
        assert!(matches!(ended, Some(Ok(()))), "{function:?}: {ended:?}");
        assert_eq!(backfill.letters(), ["a50 5 panicked: no such place"], "{function:?}");
        assert_eq!(tally(&backfill.rows().await, &all_but(is_bad)), EACH_ONCE, "{function:?}");
        let lines = logs.with("sequence_number=a50").split_off(named);
        assert!(lines.iter().any(|line| line.contains("ERROR") && line.contains("no such place")), "{function:?}");
    }
}

// A15
#[tokio::test(start_paused = true)]
async fn many_panics_before_the_first_slow_success_do_not_end_the_program() {
    let cases: [IsBad; 2] = [|index| index % 2 == 0, |index| (50..65).contains(&index)];
    for (is_bad, function) in pairs(&cases, &[Function::Handle, Function::Lookup, Function::Decode, Function::Process])
    {
        let backfill = Backfill::new();
        let ended = backfill.run(function, limited(), is_bad).await;
        assert!(matches!(ended, Some(Ok(()))), "{function:?}: {ended:?}");
        assert_eq!(tally(&backfill.rows().await, &all_but(is_bad)), EACH_ONCE, "{function:?}");
        assert_eq!(backfill.letters().len(), 200 - all_but(is_bad).len(), "{function:?}");
    }
}

// A15
#[tokio::test(start_paused = true)]
async fn a_process_whose_good_calls_take_8_s_is_not_broken() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 600);
    let items = items(harness.instance("me").subscribe(limited().stop_at_tip()).await);
    let handled = items.handle(32, async |item| {
        sleep(millis(20)).await;
        check(|index| index % 3 == 0, item.payload());
        sleep(seconds(8)).await;
        Ok::<_, Infallible>(())
    });
    timeout(seconds(600), handled).await.unwrap().unwrap();
    assert_eq!(dead(&harness).len(), 200);
}

// A15
#[tokio::test(start_paused = true)]
async fn the_panic_goes_on_once_every_record_panics() {
    thread_local!(static IS_BROKEN: Cell<bool> = const { Cell::new(false) });
    let breaks = |index| IS_BROKEN.replace(IS_BROKEN.get() || index >= 50) || index >= 50;
    let logs = CapturedLogs::new();
    for function in sampled(4, FUNCTIONS) {
        let (backfill, said) = (Backfill::new(), logs.with("the process is broken").len());
        IS_BROKEN.set(false);
        let ended = backfill.run_within(seconds(200), function, limited(), breaks).await;
        // In order, each record has used its attempts before the next one can panic.
        let is_ordered = matches!(function, Function::ProcessInOrder | Function::WeightForPositions | Function::Insert);
        let most = if is_ordered || matches!(function, Function::Fold | Function::Partition) { 9 } else { 0 };
        assert!(backfill.letters().len() <= most, "{function:?}: {:?}", backfill.letters());
        assert!(ended.is_none(), "{function:?}: {ended:?}");
        assert_eq!(logs.with("the process is broken").len(), said + 1, "{function:?}");
    }
}

// A15
#[tokio::test(start_paused = true)]
async fn without_dead_letters_the_panic_goes_on_and_the_log_names_the_record_and_the_setting() {
    let logs = CapturedLogs::new();
    for function in FUNCTIONS {
        for stream in [horizon(), horizon().max_attempts(5)] {
            let (backfill, said) = (Backfill::new(), logs.with("`dead_letter`, so that a panic").len());
            let ended = backfill.run(function, stream, |index| index == 0).await;
            assert!(ended.is_none() && backfill.letters().is_empty(), "{function:?}: {ended:?}");
            assert!(!backfill.harness.checkpoint("a").await.starts_with("after"), "{function:?}");
            let lines = logs.with("`dead_letter`, so that a panic").split_off(said);
            let is_named = |line: &String| line.contains("ERROR") && line.contains("sequence_number=a0");
            assert!(lines.len() == 1 && lines.iter().all(is_named), "{function:?}: {lines:?}");
        }
    }
}

// A15, A10
#[tokio::test(start_paused = true)]
async fn a_record_that_panics_only_in_a_fold_with_others_is_given_up() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 10);
    let add = |names: &mut Vec<String>, item: &Item| {
        names.push(item.payload().clone());
        check(|index| index == 0, if names.len() > 1 { item.payload() } else { "a1" });
        Ok::<_, Infallible>(1)
    };
    let items = items(harness.instance("me").subscribe(limited().stop_at_tip()).await);
    let late_first = look_up(items, 16, |item| millis(if index(item) == 0 { 50 } else { 0 }));
    let folds = late_first.fold_by_shard(|_| Vec::new(), add);
    to_end(folds.map_ok(|fold| fold.acks.ack()).try_collect::<()>()).await.unwrap();
    sleep(seconds(5)).await;
    assert_eq!((Vec::from_iter(dead(&harness)), harness.checkpoint("a").await), (range("a", 0..1), "after a9".into()));
}

// A15, A7
#[tokio::test(start_paused = true)]
async fn a_panic_of_the_function_for_dead_letters_is_a_failed_write() {
    let (harness, calls) = (Harness::new(&["a"]), Arc::new(Mutex::new(0)));
    harness.kinesis.put("a", 1);
    let counted = Arc::clone(&calls);
    let stream = horizon().sink_check(works).dead_letter_with(move |_| {
        *lock(&counted) += 1;
        let call = *lock(&counted);
        check(|call| call < 3, &format!("a{call}"));
        ready(Ok::<_, Infallible>(()))
    });
    run_for(
        30,
        harness.instance("me").subscribe(stream).await.handle(8, async |_| Err(HandlerError::reject("poison"))),
    )
    .await;
    assert_eq!((harness.checkpoint("a").await.as_str(), *lock(&calls)), ("after a0", 3));
}

// A15, A7
#[tokio::test(start_paused = true)]
async fn a_function_for_dead_letters_that_always_panics_ends_the_subscription() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 15);
    let stream = horizon().sink_check(works).dead_letter_with(|_| {
        check(|_| true, "a0");
        ready(Ok::<_, Infallible>(()))
    });
    let ended =
        to_end(harness.instance("me").subscribe(stream).await.handle(8, async |_| Err(HandlerError::reject("poison"))))
            .await;
    assert!(matches!(ended, Err(KinesisError::Interrupted { .. })), "{ended:?}");
    assert_eq!(harness.checkpoint("a").await, "at a0");
}

//! The steps and sinks of pipelines. The payload of an item is its name: `a3` for a record, and `a3/0` for a part.

use std::{
    collections::BTreeSet,
    convert::Infallible,
    future::{Ready, ready},
    sync::Arc,
};

use futures::{Stream, StreamExt, TryStreamExt, stream::BoxStream};
use object_store::{
    ObjectStore, ObjectStoreExt,
    memory::InMemory,
    throttle::{ThrottleConfig, ThrottledStore},
};
use tokio::time::{Duration, sleep, timeout};

use crate::{
    Batch, BatchFailures, DatabaseSink, Delivery, DeliveryStreamExt, KinesisError, KinesisStream, Subscription,
    adapters::Folded,
    simulation::{
        model::{
            harness::{Instance, name, range, seconds},
            script::{Fault, Rule},
        },
        positions::exactly_once::sink::Sink,
        sinks::database::during,
    },
    sinks::{
        archive::{Archive, Files, JsonLines},
        database::recovery::DatabaseFailure,
    },
};

pub(crate) type Item = Delivery<String>;
pub(crate) type Items = BoxStream<'static, Result<Item, KinesisError>>;

pub(crate) fn items(subscription: Subscription) -> Items {
    let named = |record: Delivery| {
        let name = name(&record).to_owned();
        record.map(|_| name)
    };
    subscription.map_ok(named).boxed()
}

/// The place of an item's record in its shard.
pub(crate) fn index(item: &Item) -> usize {
    name(item)[1..].parse().unwrap()
}

fn parts_of(record: &str, parts: usize) -> Vec<String> {
    range(&format!("{record}/"), 0..parts)
}

/// The names of the parts of the first records of shard `a`.
pub(crate) fn parts(records: usize, parts: usize) -> Vec<String> {
    range("a", 0..records).iter().flat_map(|record| parts_of(record, parts)).collect()
}

pub(crate) fn split(items: Items, parts: usize) -> Items {
    items.split_each(move |record| Ok::<_, Infallible>(parts_of(record, parts))).boxed()
}

/// Looks up `n` items at a time, and passes each on when it is done.
pub(crate) fn look_up(items: Items, n: usize, takes: impl Fn(&Item) -> Duration + Send + 'static) -> Items {
    look_up_with(items, n, Box::new(takes))
}

/// Not generic, so that the step is compiled once for all tests.
fn look_up_with(items: Items, n: usize, takes: Box<dyn Fn(&Item) -> Duration + Send>) -> Items {
    let lookup = move |item| {
        let time = takes(&item);
        async move {
            if !time.is_zero() {
                sleep(time).await;
            }
            Ok(item)
        }
    };
    items.map_ok(lookup).try_buffer_unordered(n).boxed()
}

/// Settles the chosen items with `settle`, and passes the others on.
pub(crate) fn take_out(items: Items, is_chosen: impl Fn(&Item) -> bool + Send + 'static, settle: fn(Item)) -> Items {
    let step = move |item| {
        if is_chosen(&item) {
            settle(item);
            return ready(Ok(None));
        }
        ready(Ok(Some(item)))
    };
    items.try_filter_map(step).boxed()
}

/// Gives the chosen items back at their first attempt.
pub(crate) fn nack_once(items: Items, fails: fn(&Item) -> bool) -> Items {
    take_out(items, move |item| item.attempt() == 1 && fails(item), Item::nack)
}

/// Holds items until there are 64, or until the stream ends.
pub(super) fn in_chunks(items: Items) -> Items {
    items.chunks(64).flat_map(futures::stream::iter).boxed()
}

/// Folds of names, each closed after `max_wait`.
pub(super) fn folds(
    items: Items,
    max_wait: Duration,
) -> impl Stream<Item = Result<Folded<Vec<String>>, KinesisError>> + Send + Unpin {
    let add = |names: &mut Vec<String>, item: &Item| {
        names.push(item.payload().clone());
        Ok::<_, Infallible>(1)
    };
    items.fold_by_shard(|_| Vec::new(), add).max_wait(max_wait)
}

/// The transaction of the recipe of `docs/exactly-once.md`, as programs have pasted it: a batch without a position is
/// acknowledged.
fn transaction(sink: &Sink, batch: &Batch<String>) -> Result<(), &'static str> {
    let Some(to) = batch.sink_positions().pop() else { return Ok(()) };
    // No lease has epoch 0, so this claim only reads.
    let stored = sink.claim(to.shard(), 0).into_position();
    let rows: Vec<_> =
        batch.not_in_sink(stored.as_ref()).map(|item| (item.sink_position(), item.payload().clone())).collect();
    // The recipe writes these rows even if `to` lies before them.
    let last = rows.iter().map(|(of, _)| of).reduce(|one, other| if one < other { other } else { one }).cloned();
    let Some(last) = last else { return Ok(()) };
    sink.write(&last, rows)?;
    sink.move_to(&to);
    Ok(())
}

/// The handler of that recipe.
pub(super) fn write(sink: &Sink, batch: &Batch<String>) -> Ready<Result<BatchFailures, Infallible>> {
    ready(Ok(transaction(sink, batch).map_or_else(BatchFailures::all, |()| BatchFailures::none())))
}

/// The pipeline of that recipe, with batches of this size.
pub(super) async fn into_table(items: Items, size: usize, sink: &Sink) -> Result<(), KinesisError> {
    items.batches(size)?.process(8, |batch| write(sink, &batch)).in_order().await
}

/// A `DatabaseSink` on the model of a table.
pub(crate) struct Transactions {
    pub(super) table: Sink,
    pub(crate) sink: DatabaseSink<Sink>,
}

impl Default for Transactions {
    fn default() -> Self {
        Self::on(&Sink::default())
    }
}

impl Transactions {
    pub(super) fn on(table: &Sink) -> Self {
        Self { table: table.clone(), sink: DatabaseSink::new(table.clone()) }
    }

    /// A sink with a transaction for each item.
    pub(super) fn one_by_one() -> Self {
        let table = Sink::default();
        Self { sink: DatabaseSink::new(table.clone()).batch_size(1).unwrap(), table }
    }

    pub(crate) fn resumes(&self, stream: KinesisStream) -> KinesisStream {
        self.sink.resume(stream)
    }

    /// Writes the items. A transaction fails if `insert` does for one of its rows.
    pub(crate) async fn write(
        &self,
        items: Items,
        insert: impl Fn(&Item) -> Result<(), DatabaseFailure> + Sync,
    ) -> Result<(), KinesisError> {
        self.write_with(items, &insert).await
    }

    /// Not generic, so that the sink is compiled once for all tests.
    async fn write_with(
        &self,
        items: Items,
        insert: &(dyn Fn(&Item) -> Result<(), DatabaseFailure> + Sync),
    ) -> Result<(), KinesisError> {
        let written = self.sink.write(items, async move |pending, rows| {
            pending.rows = rows.iter().map(|row| row.payload().clone()).collect();
            rows.iter().try_for_each(insert)
        });
        written.await
    }

    pub(crate) fn rows(&self) -> Vec<String> {
        self.table.rows()
    }
}

/// An object store that instances share.
#[derive(Clone, Debug, Default)]
pub(crate) struct Bucket(Arc<InMemory>);

impl Bucket {
    /// The archive of one instance.
    pub(crate) fn archive(&self) -> Archive {
        Archive::new(Arc::clone(&self.0) as Arc<dyn ObjectStore>, "")
    }

    /// Like [`archive`](Self::archive), with calls that take this long.
    pub(super) fn slow_archive(&self, call: Duration) -> Archive {
        let times = ThrottleConfig {
            wait_put_per_call: call,
            wait_get_per_call: call,
            wait_delete_per_call: call,
            ..ThrottleConfig::default()
        };
        Archive::new(Arc::new(ThrottledStore::new(Arc::clone(&self.0), times)), "")
    }

    pub(super) fn backup(&self) -> Self {
        Self(Arc::new(self.0.fork()))
    }

    pub(super) async fn objects(&self) -> usize {
        self.0.list(None).count().await
    }

    /// The items of all committed files.
    pub(super) async fn rows(&self) -> Vec<String> {
        let (files, mut rows) = (self.0.list(Some(&"data".into())).try_collect::<Vec<_>>().await.unwrap(), Vec::new());
        for file in files {
            let lines = self.0.get(&file.location).await.unwrap().bytes().await.unwrap();
            rows.extend(serde_json::Deserializer::from_slice(&lines).into_iter::<String>().map(Result::unwrap));
        }
        rows
    }
}

/// Files that are committed after this many seconds.
pub(crate) fn files(max_wait: u64) -> Files<String, JsonLines> {
    Files::new(JsonLines::plain).max_wait(seconds(max_wait))
}

/// The result of a pipeline that has to end.
pub(crate) async fn to_end<T>(pipeline: impl Future<Output = T>) -> T {
    timeout(seconds(300), Box::pin(pipeline)).await.expect("the pipeline ends")
}

/// Runs a pipeline that does not end for this many seconds, and drops it.
pub(crate) async fn run_for(time: u64, pipeline: impl Future) {
    during(pipeline, sleep(seconds(time))).await;
}

/// Like [`run_for`], and then kills the instance.
pub(super) async fn kill_after(time: u64, instance: &Instance, pipeline: impl Future) {
    let kill = async {
        sleep(seconds(time)).await;
        instance.table.script.plan_first(Rule::everything(), Fault::Hang);
        instance.service.script.plan_first(Rule::everything(), Fault::Hang);
    };
    during(pipeline, kill).await;
}

/// How the rows of a sink differ from the expected ones.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::simulation) struct Tally {
    pub(super) lost: usize,
    /// Repeats, and rows that were not expected.
    pub(super) surplus: usize,
}

pub(crate) const EACH_ONCE: Tally = Tally { lost: 0, surplus: 0 };

pub(crate) fn tally(rows: &[String], expected: &[String]) -> Tally {
    let distinct = BTreeSet::from_iter(rows);
    let found = expected.iter().filter(|row| distinct.contains(row)).count();
    Tally { lost: expected.len() - found, surplus: rows.len() - found }
}

//! A model of the user's database, and the pipelines that write to it.

use std::{
    collections::BTreeSet,
    ops::Range,
    slice,
    sync::{Arc, Mutex},
    time::UNIX_EPOCH,
};

use futures::TryStreamExt;
use kinesis_stream_seeds::scaled;
use tokio::time::{Duration, sleep};

use crate::{
    Batch, BatchFailures, DeadLetter, Delivery, DeliveryStreamExt, FanOut, KinesisError, KinesisStream, Subscription,
    TryChunkStreamExt,
    simulation::model::harness::{Harness, horizon, millis, name},
    util::mutex::lock,
};

/// The shape of a pipeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    Concurrent,
    ByKey,
    ByShard,
    Batches,
    Chunks,
    /// `process`, whose handler returns `Err`.
    Halving,
    /// The same behind `map_ok`.
    Mapped,
    InOrder,
    /// `process`, whose handler returns `BatchFailures::all`.
    Whole,
}

impl Shape {
    pub(super) const ALL: [Self; 9] = [
        Self::Concurrent,
        Self::ByKey,
        Self::ByShard,
        Self::Batches,
        Self::Chunks,
        Self::Halving,
        Self::Mapped,
        Self::InOrder,
        Self::Whole,
    ];
    pub(super) const PROCESS: [Self; 3] = [Self::Halving, Self::Mapped, Self::InOrder];
}

/// Each shape with polling and with enhanced fan-out. At the small size, several shapes alternate between the two. Each
/// case is printed, so a failed test names its last one.
pub(super) fn cases(shapes: &[Shape]) -> impl Iterator<Item = (Shape, KinesisStream)> {
    let modes = if shapes.len() > 1 { scaled(1, 2) } else { 2 };
    let cases =
        shapes.iter().enumerate().flat_map(move |(row, shape)| (row..row + modes).map(|n| (*shape, n % 2 == 1)));
    cases.map(|(shape, is_pushed)| {
        println!("{shape:?}, fan-out: {is_pushed}");
        (shape, if is_pushed { horizon().fan_out(FanOut::registered("sink")) } else { horizon() })
    })
}

/// Puts ten records with different keys into a shard after each pause.
pub(crate) async fn produce(harness: &Harness, shard: &str, records: usize, pause: Duration) {
    for _ in 0..records / 10 {
        harness.kinesis.put_keys(shard, "klmnopqrst");
        sleep(pause).await;
    }
}

/// The records that became dead letters.
pub(crate) fn dead(harness: &Harness) -> BTreeSet<String> {
    let letters = harness.kinesis.written().into_iter().map(|put| DeadLetter::parse(&put.key, put.data).unwrap());
    letters.map(|letter| letter.record().sequence_number().to_string()).collect()
}

const DOWN: &str = "connection refused";

/// Times are milliseconds since the start of the harness.
#[derive(Debug, Default)]
pub(super) struct Database {
    pub(super) latency: Duration,
    pub(super) down: Range<u64>,
    /// Calls that begin in this time return at its end.
    pub(super) hung: Range<u64>,
    pub(super) poison: BTreeSet<String>,
    /// Handlers tell an outage from poison.
    pub(super) declares: bool,
    pub(super) log: Mutex<WriteLog>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct WriteLog {
    /// When each call began, and its records.
    pub(super) calls: Vec<(u64, usize)>,
    pub(super) rows: Vec<WrittenRow>,
}

#[derive(Clone, Debug)]
pub(super) struct WrittenRow {
    pub(super) name: String,
    pub(super) at: u64,
    pub(super) delay: u64,
}

impl WriteLog {
    pub(super) fn names(&self) -> Vec<String> {
        self.rows.iter().map(|row| row.name.clone()).collect()
    }

    pub(super) fn calls_in(&self, time: &Range<u64>) -> usize {
        self.calls.iter().filter(|(at, _)| time.contains(at)).count()
    }

    #[track_caller]
    pub(super) fn assert_each_once(&self, records: usize) {
        assert_eq!((self.rows.len(), BTreeSet::from_iter(self.names()).len()), (records, records));
    }
}

impl Database {
    pub(super) fn taking(latency: u64) -> Self {
        Self { latency: millis(latency), ..Self::default() }
    }

    pub(super) fn log(&self) -> WriteLog {
        lock(&self.log).clone()
    }

    async fn insert(&self, harness: &Harness, rows: &[Delivery]) -> Result<(), &'static str> {
        let now = || u64::try_from(harness.millis()).unwrap();
        lock(&self.log).calls.push((now(), rows.len()));
        if self.hung.contains(&now()) {
            harness.until(self.hung.end).await;
        }
        sleep(self.latency).await;
        if self.down.contains(&now()) {
            return Err(DOWN);
        }
        if rows.iter().any(|row| self.poison.contains(name(row))) {
            return Err("poison");
        }
        let time = UNIX_EPOCH + millis(harness.kinesis.millis().try_into().unwrap());
        lock(&self.log).rows.extend(rows.iter().map(|row| {
            let delay = time.duration_since(row.arrived_at().unwrap()).unwrap().as_millis().try_into().unwrap();
            WrittenRow { name: name(row).to_owned(), at: now(), delay }
        }));
        Ok(())
    }

    /// Writes the records until the stream ends.
    pub(super) async fn fill(&self, harness: &Harness, from: Subscription, shape: Shape, size: usize) {
        let one = async |row: Delivery| {
            match self.insert(harness, slice::from_ref(&row)).await {
                Ok(()) => row.ack(),
                Err(DOWN) if self.declares => row.unavailable(DOWN),
                Err(error) => row.nack_because(error),
            }
            Ok::<_, KinesisError>(())
        };
        let many = async |rows: Batch| {
            match self.insert(harness, rows.deliveries()).await {
                Ok(()) => rows.ack(),
                Err(DOWN) if self.declares => rows.unavailable(DOWN),
                Err(error) => rows.nack_because(error),
            }
            Ok(())
        };
        let handler = async |rows: Arc<Batch>| match self.insert(harness, rows.deliveries()).await {
            Err(DOWN) if self.declares => Ok(BatchFailures::unavailable(DOWN)),
            Err(error) if shape == Shape::Whole => Ok(BatchFailures::all(error)),
            other => other.map(BatchFailures::from),
        };
        let from = from.tolerant_with(|_| ());
        let ended = match shape {
            Shape::Concurrent => from.try_for_each_concurrent(64, one).await,
            Shape::ByKey => from.buffer_by_key(64, one).try_collect().await,
            Shape::ByShard => from.buffer_by_shard(8, one).try_collect().await,
            Shape::Batches => from.batches(size).unwrap().try_for_each(many).await,
            Shape::Chunks => {
                from.try_chunks_timeout(size, millis(200)).map_ok(Batch::from_iter).try_for_each(many).await
            }
            Shape::Halving | Shape::Whole => from.batches(size).unwrap().process(8, handler).await,
            Shape::Mapped => from.map_ok(|row| row).batches(size).unwrap().process(8, handler).await,
            Shape::InOrder => from.batches(size).unwrap().process(8, handler).in_order().await,
        };
        ended.unwrap();
    }
}

/// Runs a pipeline until the script is over.
pub(crate) async fn during<T>(pipeline: impl Future, script: impl Future<Output = T>) -> T {
    tokio::select! {
        biased;
        _ = Box::pin(pipeline) => panic!("the pipeline ended"),
        result = Box::pin(script) => result,
    }
}

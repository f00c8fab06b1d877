//! An outage never makes dead letters, and a bad record never stalls a consumer (B3).
//!
//! Each scene runs under every [`Ending`] to which it applies.

#![expect(clippy::future_not_send, reason = "no test spawns these pipelines")]

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    sync::{Arc, Mutex},
};

use futures::{Stream, StreamExt, TryStreamExt, future::join, stream::LocalBoxStream};
use kinesis_stream_seeds::scaled;
use tokio::{
    sync::oneshot,
    time::{Duration, Instant, sleep, timeout_at},
};

use crate::{
    Batch, Delivery, DeliveryStreamExt, KinesisError, KinesisStream, TryChunkStreamExt,
    simulation::{
        model::harness::{Harness, millis, name, reliable, seconds},
        sinks::database::dead,
    },
    util::mutex::lock,
};

mod bad_records;
mod built_in_sinks;
mod checks;
mod lone_attempts;
mod ordinary_programs;
mod outages;
mod probes;
mod shared_failures;

type Records<'a> = LocalBoxStream<'a, Result<Delivery, KinesisError>>;

/// How a program writes its records, and reports that a write has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    Handle,
    Process,
    ProcessChunks,
    /// A loop that nacks each record that fails.
    Loop,
    /// A loop that nacks each batch that fails.
    BatchLoop,
    /// A loop behind lookups that nacks each chunk that fails, as a `Batch`.
    ChunkLoop,
    HandleInKeyOrder,
    ProcessInOrder,
    /// A loop under `buffer_by_key`.
    KeyedLoop,
}

use Ending::{BatchLoop, ChunkLoop, Handle, HandleInKeyOrder, KeyedLoop, Loop, Process, ProcessChunks, ProcessInOrder};

const ENDINGS: [Ending; 9] =
    [Handle, Process, ProcessChunks, Loop, BatchLoop, ChunkLoop, HandleInKeyOrder, ProcessInOrder, KeyedLoop];
/// The endings in which a record does not wait for earlier ones, and is not charged for the failure of another.
const UNORDERED: [Ending; 4] = [Handle, Process, ProcessChunks, Loop];
const ORDERED: [Ending; 3] = [HandleInKeyOrder, ProcessInOrder, KeyedLoop];

const CHECK_ERROR: &str = "no route to the table";

/// Dead letters, without a check.
fn with_letters() -> KinesisStream {
    reliable().dead_letter("dead")
}

/// The index of a record within its shard.
fn index(record: &str) -> usize {
    record[1..].parse().unwrap()
}

/// Puts records into shard `a`, whose keys take turns.
fn put_with_keys(harness: &Harness, records: usize, keys: usize) {
    (0..records).for_each(|at| harness.kinesis.put_keyed("a", &(at % keys).to_string(), "quake".into()));
}

/// Puts records with different keys into shard `a`, one after each pause.
async fn trickle(harness: &Harness, records: usize, pause: Duration) {
    for at in 0..records {
        harness.kinesis.put_keyed("a", &at.to_string(), "quake".into());
        sleep(pause).await;
    }
}

/// What a program does besides writing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Habit {
    WritesAll,
    /// Succeeds without a write for the records of odd index.
    Ignores,
    /// Succeeds without a write for a key that it has written before.
    Caches,
    /// Succeeds without a write for a record that it has written before.
    SkipsRepeats,
    /// Inserts into a table whose primary key refuses a record that was written before.
    Inserts,
}

/// A table whose writes take 10 ms, and succeed or fail as a whole.
struct Table {
    start: Instant,
    habit: Habit,
    is_down: Arc<dyn Fn(Duration) -> bool + Send + Sync>,
    is_bad: Box<dyn Fn(&str) -> bool + Send + Sync>,
    /// How much longer a write takes if it fails at this time.
    hang: Box<dyn Fn(Duration) -> Duration + Send + Sync>,
    /// The name, the key and the attempt of each row, in the order of the writes.
    rows: Mutex<Vec<(String, String, u32)>>,
    /// For each record, the writes that had no other record.
    lone_calls: Mutex<BTreeMap<String, usize>>,
}

impl Table {
    fn new() -> Self {
        Self {
            start: Instant::now(),
            habit: Habit::WritesAll,
            is_down: Arc::new(|_| false),
            is_bad: Box::new(|_| false),
            hang: Box::new(|_| Duration::ZERO),
            rows: Mutex::default(),
            lone_calls: Mutex::default(),
        }
    }

    fn with(self, habit: Habit) -> Self {
        Self { habit, ..self }
    }

    fn down(self, is_down: impl Fn(Duration) -> bool + Send + Sync + 'static) -> Self {
        Self { is_down: Arc::new(is_down), ..self }
    }

    fn down_during(self, from: u64, until: u64) -> Self {
        self.down(move |time| (seconds(from)..seconds(until)).contains(&time))
    }

    fn refusing(self, is_bad: impl Fn(&str) -> bool + Send + Sync + 'static) -> Self {
        Self { is_bad: Box::new(is_bad), ..self }
    }

    fn failing_after(self, hang: Duration) -> Self {
        Self { hang: Box::new(move |_| hang), ..self }
    }

    /// The settings of the README: dead letters, and a check that takes 2 ms and tells the truth about this table.
    fn stream(&self) -> KinesisStream {
        let (start, is_down) = (self.start, Arc::clone(&self.is_down));
        with_letters().sink_check(move || {
            let is_down = Arc::clone(&is_down);
            async move {
                sleep(millis(2)).await;
                if is_down(start.elapsed()) { Err(CHECK_ERROR) } else { Ok(()) }
            }
        })
    }

    async fn write<'a, T: 'a>(&self, records: impl IntoIterator<Item = &'a Delivery<T>>) -> Result<(), &'static str> {
        let row = |it: &Delivery<T>| (name(it).to_owned(), it.partition_key().unwrap().to_owned(), it.attempt());
        let mut rows: Vec<_> = records.into_iter().map(row).collect();
        rows.retain(|(name, key, _)| match self.habit {
            Habit::WritesAll | Habit::Inserts => true,
            Habit::Ignores => index(name).is_multiple_of(2),
            Habit::Caches => lock(&self.rows).iter().all(|row| row.1 != *key),
            Habit::SkipsRepeats => !self.has(name),
        });
        match &rows[..] {
            [] => return Ok(()),
            [(name, ..)] => *lock(&self.lone_calls).entry(name.clone()).or_default() += 1,
            _ => {}
        }
        sleep(millis(10)).await;
        let is_refused = |name| (self.is_bad)(name) || self.habit == Habit::Inserts && self.has(name);
        if (self.is_down)(self.start.elapsed()) || rows.iter().any(|(name, ..)| is_refused(name)) {
            let hang = (self.hang)(self.start.elapsed());
            if !hang.is_zero() {
                sleep(hang).await;
            }
            return Err("refused");
        }
        lock(&self.rows).extend(rows);
        Ok(())
    }

    fn has(&self, record: &str) -> bool {
        lock(&self.rows).iter().any(|(name, ..)| name == record)
    }

    fn lone_calls(&self, record: &str) -> usize {
        lock(&self.lone_calls).get(record).copied().unwrap_or(0)
    }

    async fn write_and_settle(&self, record: Delivery) -> Result<(), KinesisError> {
        match self.write([&record]).await {
            Ok(()) => record.ack(),
            Err(reason) => record.nack_because(reason),
        }
        Ok(())
    }

    /// The number of different records.
    fn len(&self) -> usize {
        lock(&self.rows).iter().map(|(name, ..)| name).collect::<BTreeSet<_>>().len()
    }

    fn repeats(&self) -> usize {
        let rows = lock(&self.rows).len();
        rows - self.len()
    }

    /// Checks that no row has replaced a newer row of its key.
    fn assert_no_older_value(&self, context: impl Debug) {
        let mut newest = BTreeMap::new();
        for (name, key, _) in lock(&self.rows).iter() {
            let version = (name[..1].to_owned(), index(name));
            let before = newest.insert(key.clone(), version.clone());
            assert!(before <= Some(version), "{name} after {before:?}, {context:?}");
        }
    }
}

impl Ending {
    /// Writes the records to the table until they end.
    async fn run(
        self,
        records: impl Stream<Item = Result<Delivery, KinesisError>>,
        table: &Table,
    ) -> Result<(), KinesisError> {
        Box::pin(self.run_boxed(records.boxed_local(), table)).await
    }

    /// Not generic, so that the pipelines are compiled once for all tests.
    async fn run_boxed(self, records: Records<'_>, table: &Table) -> Result<(), KinesisError> {
        let one = async |record: &Delivery| table.write([record]).await;
        let all = async |batch: Arc<Batch>| table.write(&*batch).await;
        let batch_or_nack = async |batch: Batch| {
            match table.write(&batch).await {
                Ok(()) => batch.ack(),
                Err(reason) => batch.nack_because(reason),
            }
            Ok(())
        };
        let look_up = async |record| {
            sleep(millis(5)).await;
            record
        };
        match self {
            Handle => records.handle(8, one).await,
            Process => records.batches(100)?.process(2, all).await,
            ProcessChunks => records.try_chunks_timeout(100, millis(50)).process_chunks(all).await,
            Loop => records.try_for_each_concurrent(8, |record| table.write_and_settle(record)).await,
            BatchLoop => records.batches(100)?.try_for_each(batch_or_nack).await,
            ChunkLoop => {
                let found = records.map(look_up).buffer_unordered(64);
                found.try_chunks_timeout(100, millis(50)).map_ok(Batch::from_iter).try_for_each(batch_or_nack).await
            }
            HandleInKeyOrder => records.handle(8, one).in_key_order().await,
            ProcessInOrder => records.batches(100)?.process(2, all).in_order().await,
            KeyedLoop => records.buffer_by_key(8, |record| table.write_and_settle(record)).try_collect().await,
        }
    }

    /// Runs one instance for at most so many seconds, and closes it.
    async fn serve(
        self,
        harness: &Harness,
        stream: KinesisStream,
        table: &Table,
        time: u64,
    ) -> Result<(), KinesisError> {
        let records = harness.instance("me").subscribe(stream).await;
        let closer = records.closer();
        let result = self.run(records.close_on(sleep(seconds(time))), table).await;
        closer.close().await;
        result
    }

    /// Like [`Self::serve`], but the small size closes soon after `total` records are rows or dead letters.
    async fn serve_all(
        self,
        harness: &Harness,
        stream: KinesisStream,
        table: &Table,
        (time, total): (u64, usize),
    ) -> Result<(), KinesisError> {
        let records = harness.instance("me").subscribe(stream).await;
        let (closer, end) = (records.closer(), Instant::now() + seconds(time));
        let (stop, stopped) = oneshot::channel::<()>();
        let signal = async move {
            _ = timeout_at(end, stopped).await;
        };
        let watch = async move {
            while Instant::now() < end && scaled(table.len() + dead(harness).len() < total, true) {
                sleep(seconds(5)).await;
            }
            // A record that is wrongly delivered again needs time to show.
            sleep(seconds(10)).await;
            drop(stop);
        };
        let (result, ()) = join(self.run(records.close_on(signal), table), watch).await;
        closer.close().await;
        result
    }
}

fn letters(harness: &Harness) -> usize {
    harness.kinesis.written().len()
}

/// Collects the scenes of a test that go wrong, so that a failure shows them all.
#[derive(Default)]
struct Scenes(Vec<String>);

impl Scenes {
    fn expect<T: PartialEq + Debug>(&mut self, scene: impl Debug, actual: &T, expected: &T) {
        self.0.extend((actual != expected).then(|| format!("{scene:?}: {actual:?} instead of {expected:?}")));
    }

    #[track_caller]
    fn assert_all_right(self) {
        assert!(self.0.is_empty(), "{}", self.0.join("\n"));
    }
}

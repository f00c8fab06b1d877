//! An outage never makes dead letters, and a bad record never stalls a consumer (B3).
//!
//! Each scene runs under every [`Ending`] to which it applies.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use futures::{Stream, StreamExt, TryStreamExt};
use tokio::time::{Duration, Instant, sleep};

use crate::{
    Batch, Delivery, DeliveryStreamExt, KinesisError, KinesisStream, TryChunkStreamExt,
    simulation::model::harness::{Harness, millis, name, reliable, seconds},
    util::mutex::lock,
};

mod bad_records;
mod outages;
mod probes;
mod shared_failures;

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
    /// A loop behind lookups that nacks each record of a chunk that fails.
    ChunkLoop,
    HandleInKeyOrder,
    ProcessInOrder,
    /// A loop under `buffer_by_key`.
    KeyedLoop,
}

use Ending::{BatchLoop, ChunkLoop, Handle, HandleInKeyOrder, KeyedLoop, Loop, Process, ProcessChunks, ProcessInOrder};

const ENDINGS: [Ending; 9] =
    [Handle, Process, ProcessChunks, Loop, BatchLoop, ChunkLoop, HandleInKeyOrder, ProcessInOrder, KeyedLoop];
const ORDERED: [Ending; 3] = [HandleInKeyOrder, ProcessInOrder, KeyedLoop];

/// The settings of the README.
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

/// A table whose writes take 10 ms, and succeed or fail as a whole.
struct Table {
    start: Instant,
    is_down: Box<dyn Fn(Duration) -> bool + Send + Sync>,
    is_bad: Box<dyn Fn(&str) -> bool + Send + Sync>,
    /// How much longer a write takes if it fails.
    hang: Duration,
    /// The name, the key and the attempt of each row, in the order of the writes.
    rows: Mutex<Vec<(String, String, u32)>>,
}

impl Table {
    fn new() -> Self {
        Self {
            start: Instant::now(),
            is_down: Box::new(|_| false),
            is_bad: Box::new(|_| false),
            hang: Duration::ZERO,
            rows: Mutex::default(),
        }
    }

    fn down(self, is_down: impl Fn(Duration) -> bool + Send + Sync + 'static) -> Self {
        Self { is_down: Box::new(is_down), ..self }
    }

    fn refusing(self, is_bad: impl Fn(&str) -> bool + Send + Sync + 'static) -> Self {
        Self { is_bad: Box::new(is_bad), ..self }
    }

    fn failing_after(self, hang: Duration) -> Self {
        Self { hang, ..self }
    }

    async fn write<'a, T: 'a>(&self, records: impl IntoIterator<Item = &'a Delivery<T>>) -> Result<(), &'static str> {
        let row = |it: &Delivery<T>| (name(it).to_owned(), it.partition_key().unwrap().to_owned(), it.attempt());
        let rows: Vec<_> = records.into_iter().map(row).collect();
        sleep(millis(10)).await;
        if (self.is_down)(self.start.elapsed()) || rows.iter().any(|(name, ..)| (self.is_bad)(name)) {
            if !self.hang.is_zero() {
                sleep(self.hang).await;
            }
            return Err("refused");
        }
        lock(&self.rows).extend(rows);
        Ok(())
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
    fn assert_no_older_value(&self, context: impl std::fmt::Debug) {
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
        let one = async |record: &Delivery| table.write([record]).await;
        let all = async |batch: Arc<Batch>| table.write(&*batch).await;
        let batch_or_nack = async |batch: Batch| {
            match table.write(&batch).await {
                Ok(()) => batch.ack(),
                Err(reason) => batch.nack_because(reason),
            }
            Ok(())
        };
        let chunk_or_nack = async |chunk: Vec<Delivery>| {
            let written = table.write(&chunk).await;
            for record in chunk {
                match written {
                    Ok(()) => record.ack(),
                    Err(reason) => record.nack_because(reason),
                }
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
                found.try_chunks_timeout(100, millis(50)).try_for_each(chunk_or_nack).await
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
        let result = Box::pin(self.run(records.close_on(sleep(seconds(time))), table)).await;
        closer.close().await;
        result
    }
}

fn letters(harness: &Harness) -> usize {
    harness.kinesis.written().len()
}

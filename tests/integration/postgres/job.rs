//! A stream of numbers on its way into a table.

use std::{
    ops::Range,
    sync::{Arc, Mutex},
};

use kinesis_stream::{MemoryLeaseStore, PostgresSink, Seeker, payload, prelude::*};
use kinesis_stream_support::{Emulator, unique};
use tokio::{
    task::JoinHandle,
    time::{Duration, timeout},
};
use tokio_postgres::{Client, Transaction};

use super::{PATIENCE, connect_to, url};
use crate::wire::{eventually, hiding, reading};

pub(super) const STREAM: &str = "numbers";

pub(super) type Number = Delivery<i64>;

/// The table has no unique key, so that a repeat shows.
pub(super) struct Job {
    pub(super) kinesis: Emulator,
    pub(super) leases: MemoryLeaseStore,
    pub(super) url: String,
    /// The table of rows. That of the positions ends in `_positions`.
    pub(super) table: String,
    letters: Arc<Mutex<Vec<(String, String)>>>,
}

/// A pipeline in a task.
pub(super) struct Running {
    task: JoinHandle<Result<(), KinesisError>>,
    pub(super) closer: Closer,
    pub(super) seeker: Seeker,
}

impl Job {
    pub(super) async fn new(shards: u32, numbers: Range<i64>) -> Self {
        Self::at(url(), shards, numbers).await
    }

    pub(super) async fn at(url: String, shards: u32, numbers: Range<i64>) -> Self {
        let table = unique("numbers").replace('-', "_").to_lowercase();
        let job =
            Self { kinesis: Emulator::start(), leases: MemoryLeaseStore::new(), url, table, letters: Arc::default() };
        job.kinesis.create_stream(STREAM, shards).await;
        job.publish(STREAM, numbers).await;
        job.sql("CREATE TABLE {table} (n bigint)").await;
        job
    }

    pub(super) async fn publish(&self, stream: &str, numbers: Range<i64>) {
        self.kinesis.put_all(stream, numbers.map(|n| (n.to_string(), n.to_string()))).await;
    }

    pub(super) async fn admin(&self) -> Client {
        connect_to(&self.url).await
    }

    /// Runs statements, in which `{table}` is the table.
    pub(super) async fn sql(&self, sql: &str) {
        self.admin().await.batch_execute(&sql.replace("{table}", &self.table)).await.unwrap();
    }

    pub(super) fn sink(&self) -> PostgresSink {
        self.sink_at(&self.url)
    }

    pub(super) fn sink_at(&self, url: &str) -> PostgresSink {
        PostgresSink::new(url, &format!("{}_positions", self.table)).unwrap()
    }

    /// A single attempt, so that a failure that is charged to a record makes a dead letter.
    pub(super) fn stream(&self, name: &str) -> KinesisStream {
        let letters = Arc::clone(&self.letters);
        let stream = hiding(name).max_attempts(1).lease_ttl(Duration::from_secs(10));
        stream.dead_letter_with(move |letter| {
            let payload = String::from_utf8_lossy(letter.record().payload()).into_owned();
            letters.lock().unwrap().push((payload, letter.reason().to_owned()));
            future::ok::<_, KinesisError>(())
        })
    }

    /// The payload and the reason of each dead letter.
    pub(super) fn letters(&self) -> Vec<(String, String)> {
        self.letters.lock().unwrap().clone()
    }

    pub(super) async fn subscribe(&self, sink: &PostgresSink, stream: KinesisStream) -> Subscription {
        reading(&self.kinesis, &self.leases, sink.resume(stream)).await
    }

    /// Writes with [`insert`], in a task, behind a step that reorders.
    pub(super) fn spawn(&self, sink: PostgresSink, records: Subscription) -> Running {
        let (table, closer, seeker) = (self.table.clone(), records.closer(), records.seeker());
        let task = tokio::spawn(async move {
            let look_up = async |number: Number| {
                if number.payload() % 10 == 3 {
                    tokio::task::yield_now().await;
                }
                Ok(number)
            };
            let numbers = numbers(records).map_ok(look_up).try_buffer_unordered(16);
            sink.write(numbers, async |transaction, rows| insert(&table, transaction, rows).await).await
        });
        Running { task, closer, seeker }
    }

    pub(super) async fn start(&self, sink: PostgresSink, stream: KinesisStream) -> Running {
        let records = self.subscribe(&sink, stream).await;
        self.spawn(sink, records)
    }

    /// Writes all that the stream has with this function.
    pub(super) async fn backfill(
        &self,
        sink: PostgresSink,
        insert: impl AsyncFnOnce(&Transaction<'_>, &[Number]) -> anyhow::Result<()> + Clone + Send,
    ) -> Result<(), KinesisError> {
        // Short pauses show at once if a failure was charged to a record (B3).
        let pause = Duration::from_millis(1);
        let records = self.subscribe(&sink, self.stream(STREAM).retry_backoff(pause..=pause).stop_at_tip()).await;
        let closer = records.closer();
        let written = timeout(PATIENCE, sink.write(numbers(records), insert)).await.expect("the write ends");
        closer.close().await;
        written
    }

    pub(super) async fn rows(&self) -> Vec<i64> {
        let rows = self.admin().await.query_typed(&format!("SELECT n FROM {} ORDER BY n", self.table), &[]).await;
        rows.unwrap().iter().map(|row| row.get(0)).collect()
    }

    /// Waits for as many rows, and checks them.
    pub(super) async fn reaches(&self, expected: impl IntoIterator<Item = i64>) {
        let mut expected = Vec::from_iter(expected);
        expected.sort_unstable();
        let (admin, count) = (self.admin().await, format!("SELECT count(*) FROM {}", self.table));
        let arrived = async || admin.query_typed_one(&count, &[]).await.unwrap().get::<_, i64>(0);
        eventually("the rows arrive", async || arrived().await >= expected.len().try_into().unwrap()).await;
        assert_eq!(self.rows().await, expected);
    }
}

impl Running {
    pub(super) async fn ended(self) -> Result<(), KinesisError> {
        let ended = timeout(PATIENCE, self.task).await.expect("the write ends").unwrap();
        self.closer.close().await;
        ended
    }

    pub(super) async fn close(self) {
        self.closer.close().await;
        self.ended().await.unwrap();
    }
}

pub(super) fn numbers(records: Subscription) -> impl Stream<Item = Result<Number, KinesisError>> {
    records.decode_each(payload::json)
}

pub(super) async fn insert(table: &str, transaction: &Transaction<'_>, rows: &[Number]) -> anyhow::Result<()> {
    let numbers: Vec<i64> = rows.iter().map(|row| *row.payload()).collect();
    transaction.execute(&format!("INSERT INTO {table} SELECT unnest($1::bigint[])"), &[&numbers]).await?;
    Ok(())
}

//! A sink that is stopped and started again costs no dead letter (B3). `nginx.rs` has the case of an HTTP service.
//!
//! The handler returns only plain errors, and succeeds for the records that it ignores, so only the check shows the
//! outage.

use std::sync::Arc;

use futures::future::BoxFuture;
use kinesis_stream::{DeadLetter, MemoryLeaseStore, StatsHandle, prelude::*};
use kinesis_stream_support::programs::connect_postgres;
use kinesis_stream_testing::Emulator;
use tokio::{
    task::JoinHandle,
    time::{Duration, sleep},
};

use crate::{process::eventually, servers::Server};

/// The record that the sink refuses. It is the first one of the outage.
pub(crate) const BAD: u32 = 10;

type Write = Arc<dyn Fn(u32) -> BoxFuture<'static, anyhow::Result<()>> + Send + Sync>;

/// A consumer with the default attempts and backoff. It writes the even numbers, and ignores the odd ones.
pub(crate) struct Consumer {
    kinesis: Emulator,
    broker: ConnectedKinesisBroker,
    stats: StatsHandle,
    task: JoinHandle<Result<(), KinesisError>>,
    published: u32,
}

impl Consumer {
    /// Returns once the records before the bad one are settled. `stream` reads `quakes`, and has the check.
    pub(crate) async fn start(stream: KinesisStream, write: Write) -> Self {
        let kinesis = Emulator::start();
        kinesis.create_stream("quakes", 1).await;
        kinesis.create_stream("quakes-dead", 1).await;
        let broker = KinesisBroker::new().endpoint(kinesis.endpoint()).test_credentials();
        let broker = broker.lease_store(MemoryLeaseStore::new()).connect().await.unwrap();
        let quakes = broker.subscribe(stream.dead_letter("quakes-dead")).await.unwrap();
        let stats = quakes.stats_handle();
        let task = tokio::spawn(async move {
            let store = async |quake: &Delivery| {
                let id: u32 = str::from_utf8(quake.payload())?.parse()?;
                if id.is_multiple_of(2) { write(id).await } else { Ok(()) }
            };
            quakes.handle(32, store).await
        });
        let mut consumer = Self { kinesis, broker, stats, task, published: 0 };
        consumer.publish(BAD).await;
        eventually("the first records are settled", async || consumer.acked() == u64::from(BAD)).await;
        consumer
    }

    /// Publishes two records a second, so that successes separate the failures.
    async fn publish(&mut self, count: u32) {
        for _ in 0..count {
            self.kinesis.put("quakes", &self.published.to_string(), self.published.to_string()).await;
            self.published += 1;
            sleep(Duration::from_millis(500)).await;
        }
    }

    fn acked(&self) -> u64 {
        self.stats.snapshot().shards.iter().map(|shard| shard.acked).sum()
    }

    async fn letters(&self) -> Vec<DeadLetter> {
        let records = self.kinesis.records("quakes-dead", "shardId-000000000000").await;
        records.into_iter().map(|record| DeadLetter::parse(&record.key, record.data).unwrap()).collect()
    }

    /// Publishes for twice as long as five attempts take, and checks that `health()` names the error of the check.
    pub(crate) async fn outlast_outage(&mut self, cause: &str) {
        self.publish(60).await;
        assert_eq!(self.letters().await.len(), 0);
        let health = async || self.stats.snapshot().health().to_string();
        eventually(&format!("the health has {cause:?}"), async || health().await.contains(cause)).await;
    }

    /// Checks that only the bad record is set aside, for this reason. Returns the records that the sink must have.
    pub(crate) async fn recover(mut self, reason: &str) -> Vec<u32> {
        self.publish(10).await;
        eventually("the good records are settled", async || self.acked() + 1 >= u64::from(self.published)).await;
        eventually("the bad record is set aside", async || !self.letters().await.is_empty()).await;
        let letters = self.letters().await;
        self.broker.shutdown().await.unwrap();
        self.task.await.unwrap().unwrap();
        let [letter] = &letters[..] else { panic!("{letters:?}") };
        assert_eq!((letter.record().partition_key(), letter.attempts()), (Some(BAD.to_string().as_str()), 5));
        assert!(letter.reason().contains(reason), "{}", letter.reason());
        (0..self.published).step_by(2).filter(|id| *id != BAD).collect()
    }
}

async fn execute(url: String, statement: String) -> anyhow::Result<()> {
    Ok(connect_postgres(&url).await?.batch_execute(&statement).await?)
}

// B3
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn over_a_restart_of_postgres_only_the_bad_record_becomes_a_dead_letter() {
    let server = Server::primary();
    execute(server.url(), format!("CREATE TABLE quakes (id oid CHECK (id <> {BAD}))")).await.unwrap();
    let (checked, written) = (server.url(), server.url());
    let stream = KinesisStream::reliable("quakes").sink_check(move || execute(checked.clone(), "SELECT 1".into()));
    let write = move |id| execute(written.clone(), format!("INSERT INTO quakes VALUES ({id})")).boxed();
    let mut consumer = Consumer::start(stream, Arc::new(write)).await;

    server.control("stop");
    consumer.outlast_outage("error connecting to server").await;
    server.control("start");
    let expected = consumer.recover("violates check constraint").await;

    let database = connect_postgres(&server.url()).await.unwrap();
    let rows = database.query("SELECT id FROM quakes ORDER BY id", &[]).await.unwrap();
    assert_eq!(rows.iter().map(|row| row.get(0)).collect::<Vec<u32>>(), expected);
}

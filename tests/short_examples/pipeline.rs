//! The README's pipeline on a paused clock, with 1,707 records and lookups of 40 ms that borrow their client.
//! `text.rs` checks that [`archive`] has the printed text.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use anyhow::{Context, ensure};
use kinesis_stream::{
    prelude::*,
    testing::{self, Verdict},
};
use tokio::{
    sync::Semaphore,
    time::{Duration, Instant, sleep, timeout},
};

const RECORDS: usize = 1_707;

struct Client {
    pool: Semaphore,
    /// How many of the first writes take 6 s.
    slow_writes: usize,
    /// The first record whose lookup fails.
    fails_from: usize,
    chunks: Mutex<Vec<Vec<usize>>>,
}

impl Client {
    fn new(connections: usize) -> Self {
        Self { pool: Semaphore::new(connections), slow_writes: 0, fails_from: RECORDS, chunks: Mutex::default() }
    }

    async fn look_up(&self, quake: &Delivery) -> anyhow::Result<usize> {
        let _connection = self.pool.acquire().await?;
        // Two round trips, because a timeout does not fire for a frozen call whose last answer is there.
        sleep(Duration::from_millis(20)).await;
        sleep(Duration::from_millis(20)).await;
        let number = str::from_utf8(quake.payload())?.parse()?;
        ensure!(number < self.fails_from, "no such place");
        Ok(number)
    }

    async fn write(&self, rows: &Batch<usize>) -> anyhow::Result<()> {
        let _connection = self.pool.acquire().await?;
        let is_slow = self.chunks.lock().unwrap().len() < self.slow_writes;
        sleep(Duration::from_millis(if is_slow { 6_000 } else { 10 })).await;
        self.chunks.lock().unwrap().push(rows.payloads().copied().collect());
        Ok(())
    }

    fn rows(&self) -> BTreeSet<usize> {
        self.chunks.lock().unwrap().iter().flatten().copied().collect()
    }
}

async fn archive(quakes: Subscription, client: &Client) -> anyhow::Result<()> {
    let closer = quakes.closer();
    let consumed = quakes
        .map(async |quake| {
            let quake = quake?;
            match timeout(Duration::from_secs(5), client.look_up(&quake))
                .await
                .context("the lookup timed out")
                .flatten()
            {
                Ok(row) => return anyhow::Ok(Some(quake.map(|_| row))),
                Err(error) => quake.nack_because(error), // Delivers the record again, after a pause.
            }
            Ok(None)
        })
        .buffer_unordered(64)
        .try_filter_map(future::ok) // Leaves out the failed lookups.
        .try_chunks_timeout(500, Duration::from_millis(50))
        .process_chunks(async |rows| client.write(&rows).await)
        .timeout(Duration::from_secs(30)) // Cancels and retries a write that hangs.
        .await;
    closer.close().await;
    consumed
}

fn backlog() -> testing::TestSubscription {
    testing::subscription((0..RECORDS).map(|number| number.to_string())).stream(KinesisStream::reliable("quakes"))
}

/// Returns how many seconds it takes.
async fn stores_all_in_a_task(client: Client) -> u64 {
    let (quakes, verdicts) = backlog().await;
    let began = Instant::now();
    let client = Arc::new(client);
    let of_task = Arc::clone(&client);
    let task = tokio::spawn(async move { archive(quakes, &of_task).await });
    timeout(Duration::from_mins(5), task).await.expect("the pipeline ends").unwrap().unwrap();
    assert_eq!(client.rows().len(), RECORDS);
    assert_eq!(verdicts.all(), vec![Verdict::Acked; RECORDS]);
    began.elapsed().as_secs()
}

// B17
#[tokio::test(start_paused = true)]
async fn one_slow_write_times_no_lookup_out() {
    assert_eq!(stores_all_in_a_task(Client { slow_writes: 1, ..Client::new(100) }).await, 6);
}

// B17
#[tokio::test(start_paused = true)]
async fn chunks_fill_during_slow_writes() {
    assert_eq!(stores_all_in_a_task(Client { slow_writes: usize::MAX, ..Client::new(100) }).await, 30);
}

// B17
#[tokio::test(start_paused = true)]
async fn lookups_and_writes_share_a_pool() {
    assert!(stores_all_in_a_task(Client::new(10)).await <= 7);
}

// B15
#[tokio::test(start_paused = true)]
async fn map_retrying_and_the_writes_share_a_pool() {
    let (quakes, verdicts) = backlog().await;
    let client = Client { slow_writes: 1, ..Client::new(10) };
    let rows = quakes.map_retrying(64, async |quake| client.look_up(quake).await).err_into();
    let written = rows.try_chunks_timeout(500, Duration::from_millis(50)).try_for_each_chunk(async |chunk| {
        let rows = Batch::from_iter(chunk);
        client.write(&rows).await.map(|()| rows.ack())
    });
    timeout(Duration::from_secs(15), written).await.unwrap().unwrap();
    assert!((0..RECORDS).all(|record| verdicts.attempts(record) == [Verdict::Acked]));
}

// A2, B17
#[tokio::test(start_paused = true)]
async fn a_lookup_that_ends_the_pipeline_does_not_acknowledge_its_record() {
    for (connections, slow_writes) in [(100, 0), (10, 0), (10, usize::MAX)] {
        let (quakes, verdicts) = backlog().stream(KinesisStream::reliable("quakes")).await;
        let client = Client { fails_from: 1_000, slow_writes, ..Client::new(connections) };
        let look_up = async |quake: Result<Delivery, KinesisError>| {
            let quake = quake?;
            let row = client.look_up(&quake).await?;
            anyhow::Ok(quake.map(|_| row))
        };
        let chunks = quakes.map(look_up).buffer_unordered(64).try_chunks_timeout(500, Duration::from_millis(50));
        let written = chunks.process_chunks(async |rows| client.write(&rows).await);
        let error = timeout(Duration::from_mins(5), written).await.unwrap().unwrap_err();
        assert_eq!(error.to_string(), "no such place");
        let rows = client.rows();
        assert!(rows.len() > 1_000 - 64, "{}", rows.len());
        let is_lost = |record: &usize| verdicts.get(*record) == Verdict::Acked && !rows.contains(record);
        assert_eq!((0..RECORDS).filter(is_lost).count(), 0);
    }
}

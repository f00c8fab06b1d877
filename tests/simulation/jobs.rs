//! A bounded read ends without an error only if its whole range is processed (B6).
//!
//! Each scene runs under every [`Ending`].

use std::{
    collections::BTreeSet,
    future::pending,
    sync::{Arc, Mutex},
};

use futures::{StreamExt, TryStreamExt};
use tokio::time::{Duration, sleep, timeout};

use crate::{
    Batch, BatchFailures, DeliveryStreamExt, HandlerError, KinesisError, KinesisStream, Subscription,
    TryChunkStreamExt,
    simulation::{
        model::harness::{Harness, millis, reliable, seconds, works},
        pipelines::steps::{Bucket, Item, Items, Transactions, files, items},
    },
    sinks::{archive::Archive, database::recovery::FaultKind},
    util::mutex::lock,
};

mod early_ends;
mod expiry;
mod peers;
mod rejections;

/// How a program ends its pipeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    Handle,
    Process,
    ProcessChunks,
    EachChunk,
    Database,
    Archived,
    Loop,
    ConcurrentLoop,
    /// A loop over batches that wait for a long time.
    BatchLoop,
    KeyedLoop,
}

use Ending::{
    Archived, BatchLoop, ConcurrentLoop, Database, EachChunk, Handle, KeyedLoop, Loop, Process, ProcessChunks,
};

const ENDINGS: [Ending; 10] =
    [Handle, Process, ProcessChunks, EachChunk, Database, Archived, Loop, ConcurrentLoop, BatchLoop, KeyedLoop];

/// The endings that are a step of the library, which can report an error after its input has ended.
const STEPS: [Ending; 6] = [Handle, Process, ProcessChunks, EachChunk, Database, Archived];

/// What the sink does with a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Answer {
    Stores,
    Fails,
    Rejects,
    IsDown,
    Hangs,
}

/// A program and its sink, which outlast its runs.
struct Job {
    ending: Ending,
    answer: Box<dyn Fn(&Item) -> Answer + Send + Sync>,
    /// How long a write takes, except in the database.
    write_time: Duration,
    rows: Mutex<Vec<String>>,
    database: Transactions,
    archive: Archive,
}

fn job() -> KinesisStream {
    reliable().dead_letter("dead").sink_check(works).stop_at_tip()
}

fn letters(harness: &Harness) -> usize {
    harness.kinesis.written().len()
}

/// The text of an `Incomplete`.
#[track_caller]
fn incomplete(result: Result<(), KinesisError>, ending: Ending) -> String {
    match result {
        Err(error @ KinesisError::Incomplete { .. }) => error.to_string(),
        other => panic!("{ending:?}: {other:?}"),
    }
}

impl Job {
    fn new(ending: Ending) -> Self {
        Self {
            ending,
            answer: Box::new(|_| Answer::Stores),
            write_time: millis(10),
            rows: Mutex::default(),
            database: Transactions::default(),
            archive: Bucket::default().archive(),
        }
    }

    fn answering(self, answer: impl Fn(&Item) -> Answer + Send + Sync + 'static) -> Self {
        Self { answer: Box::new(answer), ..self }
    }

    /// The number of different rows in the sink.
    fn rows(&self) -> usize {
        BTreeSet::from_iter(&*lock(&self.rows)).len() + self.database.rows().len()
    }

    fn repeats(&self) -> usize {
        let rows = lock(&self.rows);
        rows.len() - BTreeSet::from_iter(&*rows).len()
    }

    fn resume(&self, stream: KinesisStream) -> KinesisStream {
        match self.ending {
            Database => self.database.resumes(stream),
            Archived => self.archive.resume(stream),
            _ => stream,
        }
    }

    async fn subscribe(&self, harness: &Harness, owner: &str, stream: KinesisStream) -> Subscription {
        harness.instance(owner).subscribe(self.resume(stream)).await
    }

    async fn run(&self, harness: &Harness, stream: KinesisStream) -> Result<(), KinesisError> {
        self.write_all(items(self.subscribe(harness, "me", stream).await)).await
    }

    /// Writes the rows or none of them, and returns the worst answer.
    async fn write<'a>(&self, rows: impl IntoIterator<Item = &'a Item> + Clone) -> Answer {
        sleep(self.write_time).await;
        let answer = rows.clone().into_iter().map(&self.answer).max().unwrap_or(Answer::Stores);
        match answer {
            Answer::Stores => lock(&self.rows).extend(rows.into_iter().map(|row| row.payload().clone())),
            Answer::Hangs => pending().await,
            _ => {}
        }
        answer
    }

    async fn write_one(&self, row: &Item) -> anyhow::Result<()> {
        match self.write([row]).await {
            Answer::Stores => Ok(()),
            Answer::Rejects => Err(HandlerError::reject("no such column").into()),
            Answer::IsDown => Err(HandlerError::unavailable("connection refused").into()),
            _ => anyhow::bail!("refused"),
        }
    }

    async fn write_batch(&self, rows: Arc<Batch<String>>) -> anyhow::Result<BatchFailures> {
        let mut failures = BatchFailures::none();
        match self.write(rows.deliveries()).await {
            Answer::Stores => {}
            Answer::Rejects if rows.iter().all(|row| (self.answer)(row) == Answer::Rejects) => {
                (0..rows.len()).for_each(|row| failures.reject(row, "no such column"));
            }
            Answer::IsDown => return Ok(BatchFailures::unavailable("connection refused")),
            _ => anyhow::bail!("refused"),
        }
        Ok(failures)
    }

    async fn write_and_settle(&self, rows: Vec<Item>) -> Result<(), KinesisError> {
        sleep(self.write_time).await;
        for row in rows {
            match (self.answer)(&row) {
                Answer::Stores => {
                    lock(&self.rows).push(row.payload().clone());
                    row.ack();
                }
                Answer::Rejects => row.reject("no such column"),
                Answer::IsDown => Batch::from_iter([row]).unavailable("connection refused"),
                Answer::Fails => row.nack_because("refused"),
                Answer::Hangs => pending().await,
            }
        }
        Ok(())
    }

    async fn write_all(&self, rows: Items) -> Result<(), KinesisError> {
        let (one, batch) = (async |row: &Item| self.write_one(row).await, |rows| self.write_batch(rows));
        let insert = |row: &Item| match (self.answer)(row) {
            Answer::Stores => Ok(()),
            Answer::Rejects => Err(FaultKind::BadRow.with_reason("no such column")),
            Answer::IsDown | Answer::Hangs => Err(FaultKind::Outage.with_reason("connection refused")),
            Answer::Fails => Err(FaultKind::Unknown.with_reason("refused")),
        };
        let (each, all) = (|row| self.write_and_settle(vec![row]), |rows| self.write_and_settle(rows));
        let run = async {
            match self.ending {
                Handle => rows.handle(8, one).await,
                Process => rows.batches(500)?.process(4, batch).await,
                ProcessChunks => rows.try_chunks_timeout(500, millis(50)).process_chunks(batch).await,
                EachChunk => rows.try_chunks_timeout(500, millis(50)).try_for_each_chunk(all).await,
                Database => self.database.write(rows, insert).await,
                Archived => self.archive.write(rows.map_retrying(8, one).map_ok(row_of).boxed(), files(60)).await,
                Loop => rows.try_for_each(each).await,
                ConcurrentLoop => rows.try_for_each_concurrent(64, each).await,
                BatchLoop => {
                    let batches = rows.batches(500)?.max_wait(seconds(100));
                    batches.try_for_each(|rows| all(rows.into_iter().collect())).await
                }
                KeyedLoop => rows.buffer_by_key(8, each).try_collect().await,
            }
        };
        timeout(seconds(900), Box::pin(run)).await.unwrap_or_else(|_| panic!("{:?} does not end", self.ending))
    }
}

fn row_of(written: crate::Delivery<()>) -> Item {
    written.map(|()| String::new())
}

// B6
#[tokio::test(start_paused = true)]
async fn a_whole_range_is_ok_also_with_retries_dead_letters_and_a_split() {
    for ending in ENDINGS {
        let harness = Harness::new(&["a", "z"]);
        harness.kinesis.put("a", 30);
        harness.kinesis.split("a", ["b", "c"]);
        harness.kinesis.put("b", 30);
        let nightly = Job::new(ending).answering(|row| match row.payload().as_str() {
            "a3" => Answer::Rejects,
            "b3" => Answer::Fails,
            _ => Answer::Stores,
        });
        for _ in 0..2 {
            nightly.run(&harness, job()).await.unwrap_or_else(|error| panic!("{ending:?}: {error}"));
            assert_eq!((nightly.rows(), letters(&harness)), (58, 2), "{ending:?}");
        }
    }
}

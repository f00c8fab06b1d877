//! `process_chunks` behind a subscription (B17).

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
};

use futures::{FutureExt, future::LocalBoxFuture};
use tokio::time::{Duration, sleep};

use crate::{
    Batch, DeadLetter, HandlerError, KinesisError, KinesisStream, Subscription, TryChunkStreamExt,
    simulation::{
        model::harness::{Harness, millis, range},
        pipelines::steps::{Items, index, items, look_up},
    },
};

mod answers;
mod endings;
mod pace;
mod shards;

const SHARDS: [&str; 4] = ["a", "b", "c", "d"];

/// What the sink does with a call.
enum Answer {
    Write,
    /// Writes at most so many rows, and refuses the others as overloaded.
    WriteFirst(usize),
    Fail(anyhow::Error),
    Hang,
}

impl Answer {
    fn error(text: &'static str) -> Self {
        Self::Fail(anyhow::anyhow!(text))
    }

    fn of(error: HandlerError) -> Self {
        Self::Fail(error.into())
    }

    /// Refuses each call that has one of the `bad` rows.
    fn unless_any(bad: &[&str], rows: &Batch<String>) -> Self {
        let has_bad_row = rows.payloads().any(|row| bad.contains(&row.as_str()));
        if has_bad_row { Self::error("a row violates a constraint") } else { Self::Write }
    }
}

type AnswerFn<'a> = dyn Fn(&Batch<String>) -> Answer + 'a;

/// A sink that writes all rows of a call or none, in 10 ms.
struct Table<'a> {
    answer: Box<AnswerFn<'a>>,
    rows: RefCell<Vec<String>>,
    /// The highest attempt of a row that was written.
    highest_attempt: Cell<u32>,
    /// How many acknowledged rows were written again as probes (B3). They are not among `rows`.
    probes: Cell<usize>,
    /// The rows of each call.
    calls: RefCell<Vec<usize>>,
}

impl<'a> Table<'a> {
    fn new(answer: impl Fn(&Batch<String>) -> Answer + 'a) -> Self {
        Self {
            answer: Box::new(answer),
            rows: RefCell::default(),
            highest_attempt: Cell::new(0),
            probes: Cell::new(0),
            calls: RefCell::default(),
        }
    }

    #[expect(clippy::future_not_send, reason = "the test runs on one thread")]
    async fn insert(&self, rows: &Batch<String>) -> anyhow::Result<()> {
        self.calls.borrow_mut().push(rows.len());
        sleep(millis(10)).await;
        match (self.answer)(rows) {
            Answer::Write => {}
            Answer::WriteFirst(_) => unreachable!("this table writes all rows or none"),
            Answer::Fail(error) => return Err(error),
            Answer::Hang => std::future::pending().await,
        }
        if rows.iter().any(crate::Delivery::is_probe) {
            self.probes.update(|probes| probes + 1);
            return Ok(());
        }
        self.rows.borrow_mut().extend(rows.payloads().cloned());
        let attempt = rows.iter().map(crate::Delivery::attempt).max().unwrap();
        self.highest_attempt.set(self.highest_attempt.get().max(attempt));
        Ok(())
    }

    /// Writes `rows` in chunks of 100.
    fn write(&self, rows: Items, timeout: Option<Duration>) -> LocalBoxFuture<'_, Result<(), KinesisError>> {
        let chunks = rows.try_chunks_timeout(100, millis(50));
        let mut written = chunks.process_chunks(move |rows| async move { self.insert(&rows).await });
        if let Some(timeout) = timeout {
            written = written.timeout(timeout);
        }
        written.boxed_local()
    }

    fn sorted_rows(&self) -> Vec<String> {
        sorted(self.rows.borrow().clone())
    }

    fn repeats(&self) -> usize {
        let rows = self.rows.borrow();
        rows.len() - rows.iter().collect::<BTreeSet<_>>().len()
    }
}

fn sorted(mut names: Vec<String>) -> Vec<String> {
    names.sort();
    names
}

/// Four shards with so many records each.
fn backlog(records: usize) -> Harness {
    let harness = Harness::new(&SHARDS);
    for shard in SHARDS {
        harness.kinesis.put(shard, records);
    }
    harness
}

/// The sorted names of the records of a [`backlog`].
fn all_except(records: usize, left_out: &[&str]) -> Vec<String> {
    let all = SHARDS.into_iter().flat_map(|shard| range(shard, 0..records));
    sorted(all.filter(|name| !left_out.contains(&name.as_str())).collect())
}

/// Lookups that change the order of the records.
fn looked_up(subscription: Subscription) -> Items {
    look_up(items(subscription), 64, |row| millis(5 + index(row) as u64 * 7 % 30))
}

async fn subscribe(harness: &Harness, stream: KinesisStream) -> Subscription {
    harness.instance("me").subscribe(stream).await
}

/// The sorted names of the dead letters.
fn dead_letters(harness: &Harness) -> Vec<String> {
    let letters = harness.kinesis.written().into_iter().map(|put| DeadLetter::parse(&put.key, put.data).unwrap());
    sorted(letters.map(|letter| String::from_utf8(letter.record().payload().to_vec()).unwrap()).collect())
}

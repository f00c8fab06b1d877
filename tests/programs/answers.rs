//! Programs that return a `HandlerError` for a batch, or as a context of `anyhow`.

use std::{collections::BTreeSet, io, slice, sync::Mutex};

use anyhow::{anyhow, ensure};
use kinesis_stream::{DatabaseSink, prelude::*};
use kinesis_stream_support::scaled;
use tokio::time::{Instant, sleep, timeout};

use self::Step::{Database, Handle, InOrder, MapRetrying, Process};
use crate::{
    database::{MemoryDatabase, States},
    millis, seconds,
    service::{job, with_backlog, working_sink},
};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Process,
    InOrder,
    Database,
    Handle,
    MapRetrying,
}

/// Takes the numbers of the records in a call, and the seconds since the start.
type Answer = fn(&[u64], u64) -> anyhow::Result<()>;

#[derive(Debug, thiserror::Error)]
#[error("the fallback failed after: {0}")]
struct Quoted(HandlerError);

fn number(record: &Delivery) -> u64 {
    let field = |at: usize| u64::from_be_bytes(record.payload()[at..at + 8].try_into().unwrap());
    field(0) * 500 + field(8)
}

fn context(error: HandlerError) -> anyhow::Error {
    anyhow!("the request failed").context(error)
}

/// A built-in sink needs no check.
fn with_letters(step: Step) -> KinesisStream {
    let stream = job().max_attempts(5).dead_letter_with(|_| future::ok::<_, io::Error>(()));
    if step == Database { stream } else { stream.sink_check(working_sink) }
}

/// Two shards of 500 records, and what outlasts a start.
struct World {
    broker: ConnectedKinesisBroker,
    database: MemoryDatabase,
    stored: Mutex<BTreeSet<u64>>,
    began: Instant,
}

impl World {
    async fn new() -> Self {
        let broker = with_backlog(2, 500).await;
        Self { broker, database: MemoryDatabase::default(), stored: Mutex::default(), began: Instant::now() }
    }

    /// Runs a job. Returns None if it has not ended in time.
    async fn run(
        &self,
        step: Step,
        stream: KinesisStream,
        within: u64,
        answer: Answer,
    ) -> Option<Result<(), KinesisError>> {
        let sink = DatabaseSink::new(self.database.clone());
        let records = self.broker.subscribe(if step == Database { sink.resume(stream) } else { stream }).await.unwrap();
        let write = |rows: &[Delivery]| {
            let numbers: Vec<_> = rows.iter().map(number).collect();
            async move {
                sleep(millis(20)).await;
                answer(&numbers, self.began.elapsed().as_secs())?;
                self.stored.lock().unwrap().extend(numbers);
                anyhow::Ok(())
            }
        };
        let write_one = async |record: &Delivery| write(slice::from_ref(record)).await;
        let insert = async |_: &mut States, rows: &[Delivery]| write(rows).await.map_err(io::Error::other);
        let run = async {
            match step {
                Process => records.batches(100)?.process(4, |batch| write(batch.deliveries())).await,
                InOrder => records.batches(100)?.process(4, |batch| write(batch.deliveries())).in_order().await,
                Database => sink.write(records, insert).await,
                Handle => records.handle(32, write_one).await,
                MapRetrying => records.map_retrying(32, write_one).map_ok(Delivery::ack).try_collect().await,
            }
        };
        timeout(seconds(within), Box::pin(run)).await.ok()
    }

    fn stored(&self) -> usize {
        self.stored.lock().unwrap().len()
    }
}

/// Runs one job. Returns how many records it has stored, and whether it has ended well in time.
async fn play(step: Step, stream: KinesisStream, within: u64, answer: Answer) -> (usize, bool) {
    let world = World::new().await;
    let end = world.run(step, stream, within, answer).await;
    (world.stored(), matches!(end, Some(Ok(()))))
}

/// Asserts that the `answer` ends a job, and that the next start, ten seconds later, stores all that is missing.
async fn ends_the_job_and_skips_nothing(step: Step, stream: KinesisStream, answer: Answer) {
    let world = World::new().await;
    let end = world.run(step, stream.clone(), 60, answer).await;
    assert!(matches!(end, Some(Err(KinesisError::AttemptsSpent { .. }))), "{step:?}: {end:?}");
    sleep(seconds(10)).await;
    world.run(step, stream, 60, answer).await.unwrap().unwrap();
    assert_eq!(world.stored(), 1_000, "{step:?}");
}

#[tokio::test(start_paused = true)]
async fn a_rejected_record_is_left_to_the_next_start_unless_there_are_dead_letters() {
    let answer: Answer = |numbers, second| {
        ensure!(!numbers.contains(&7) || second >= 2, context(HandlerError::reject("404")));
        Ok(())
    };
    for (index, step) in [Process, InOrder, Database, Handle, MapRetrying].into_iter().enumerate() {
        for stream in [job(), job().max_attempts(5)].into_iter().skip(scaled(index % 2, 0)).step_by(scaled(2, 1)) {
            ends_the_job_and_skips_nothing(step, stream, answer).await;
        }
        assert_eq!(play(step, with_letters(step), 60, answer).await, (999, true), "{step:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_rejection_of_every_batch_skips_no_record() {
    let direct: Answer = |_, second| if second < 3 { Err(HandlerError::reject("404").into()) } else { Ok(()) };
    let quoted: Answer = |_, second| if second < 3 { Err(Quoted(HandlerError::reject("404")).into()) } else { Ok(()) };
    ends_the_job_and_skips_nothing(Process, job().max_attempts(5), direct).await;
    // An error that only quotes a rejection is a plain error, and so is retried.
    for step in [Process, Handle] {
        assert_eq!(play(step, job().max_attempts(5), 60, quoted).await, (1_000, true), "{step:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_batch_that_is_too_large_gets_through_although_it_looks_like_an_outage() {
    let answer: Answer = |numbers, _| {
        ensure!(numbers.len() <= 30, HandlerError::unavailable("the request timed out"));
        Ok(())
    };
    for step in [Process, InOrder, Database] {
        assert_eq!(play(step, job(), 30, answer).await, (1_000, true), "{step:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_unavailable_tenant_does_not_hold_up_the_others_in_its_batches() {
    let answer: Answer = |numbers, _| {
        ensure!(numbers.iter().all(|number| number % 50 != 7), HandlerError::unavailable("503"));
        Ok(())
    };
    assert_eq!(play(Process, job(), 60, answer).await, (980, false));
}

#[tokio::test(start_paused = true)]
async fn a_record_that_always_meets_an_outage_or_overload_is_not_given_up() {
    let down: Answer = |numbers, _| {
        ensure!(!numbers.contains(&7), context(HandlerError::unavailable("503")));
        Ok(())
    };
    let busy: Answer = |numbers, _| {
        ensure!(!numbers.contains(&7), context(HandlerError::overloaded("429")));
        Ok(())
    };
    // Every second row still has each step and each answer.
    let table = [
        (Handle, down, 999),
        (Process, down, 999),
        (InOrder, down, 507),
        (Database, down, 507),
        (Process, busy, 507),
        (Handle, busy, 999),
        (Database, busy, 507),
    ];
    for (step, answer, stored) in table.into_iter().step_by(scaled(2, 1)) {
        assert_eq!(play(step, with_letters(step), 300, answer).await, (stored, false), "{step:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_search_for_a_size_that_fits_obeys_retry_after() {
    let answer: Answer = |numbers, _| {
        ensure!(numbers.len() <= 30, HandlerError::overloaded("429").retry_after(seconds(10)));
        Ok(())
    };
    assert_eq!(play(Process, job(), 450, answer).await, (1_000, true));
}

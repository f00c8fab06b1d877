//! Shards and instances that change the same rows.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use kinesis_stream::{PostgresSink, prelude::*};
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::{Transaction, error::SqlState, types::Type};

use super::{
    PATIENCE,
    job::{Job, Number, STREAM, numbers},
    log::Log,
};

const EVENTS: i64 = 15_000;

/// Counts each event in one of 10,000 rows, with a statement for each, in the order of arrival.
async fn upsert(job: &Job, transaction: &Transaction<'_>, events: &[Number]) -> Result<(), tokio_postgres::Error> {
    let upsert =
        format!("INSERT INTO {}_counts AS c VALUES ($1, 1) ON CONFLICT (id) DO UPDATE SET n = c.n + 1", job.table);
    for event in events {
        let id = event.payload().pow(2) % 1_000_003 % 10_000;
        transaction.execute_typed(&upsert, &[(&id, Type::INT8)]).await?;
    }
    Ok(())
}

/// The number of events that committed transactions have counted.
async fn committed(job: &Job) -> i64 {
    let sum = format!("SELECT coalesce(sum(n), 0)::bigint FROM {}_counts", job.table);
    job.admin().await.query_typed_one(&sum, &[]).await.unwrap().get(0)
}

/// Waits until nothing has been committed for [`PATIENCE`], and returns the number of events committed before that.
///
/// Each event costs a round trip, so a deadline for the whole backlog would test the speed of the machine.
async fn stall(job: &Job, expected: i64) -> i64 {
    let mut before = 0;
    loop {
        sleep(PATIENCE).await;
        let now = timeout(PATIENCE, committed(job)).await.expect("the database answers");
        assert!(now <= expected, "events were counted twice: {now} of {expected}");
        if now == before {
            return now;
        }
        before = now;
    }
}

/// Writes the backlog with each of these sinks at once, as consumers of their own. Returns the number of conflicts.
async fn conflicts(job: &Job, sinks: &[PostgresSink]) -> usize {
    job.sql("DROP TABLE IF EXISTS {table}_counts, {table}_positions").await;
    job.sql("CREATE TABLE {table}_counts (id bigint PRIMARY KEY, n bigint)").await;
    let (conflicts, begun) = (AtomicUsize::new(0), Instant::now());
    let write = async |(index, sink): (usize, &PostgresSink)| {
        let stream = job.stream(STREAM).consumer(format!("{}-{index}", kinesis_stream_support::unique("counter")));
        let records = job.subscribe(sink, stream.stop_at_tip()).await;
        let count = |error: &tokio_postgres::Error| {
            let codes = [SqlState::T_R_DEADLOCK_DETECTED, SqlState::LOCK_NOT_AVAILABLE];
            conflicts.fetch_add(error.code().is_some_and(|code| codes.contains(code)).into(), Relaxed);
        };
        sink.write(numbers(records), async |to, events| upsert(job, to, events).await.inspect_err(count)).await
    };
    let expected = EVENTS * i64::try_from(sinks.len()).unwrap();
    let written = tokio::select! {
        written = future::try_join_all(sinks.iter().enumerate().map(write)) => written,
        events = stall(job, expected) => panic!("stalled at {events} of {expected} events, {conflicts:?} conflicts"),
    };
    written.unwrap();
    assert_eq!((committed(job).await, job.letters()), (expected, vec![]));
    println!("{} instances: {:?}, {conflicts:?} conflicts", sinks.len(), begun.elapsed());
    conflicts.into_inner()
}

// Z6
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn shards_that_deadlock_are_written_one_at_a_time_with_one_warning() {
    let (job, log) = (Job::new(8, 0..EVENTS).await, Log::capture());
    assert_eq!(conflicts(&job, &[job.sink().max_connections(1).unwrap()]).await, 0);
    // Each of the first eight transactions can conflict, and then one for each widening.
    let found = conflicts(&job, &[job.sink()]).await;
    assert!((1..=12).contains(&found), "{found}");
    let target = "kinesis_stream::sinks::database::write_loop";
    assert_eq!(log.with(&["WARN", target, "sort the rows", "max_connections(1)"]).len(), 1);
}

// Z6
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn two_instances_that_deadlock_both_finish() {
    let job = Job::new(8, 0..EVENTS).await;
    // About 25 conflicts are usual. A slow machine has more, because the batches grow again with time.
    let found = conflicts(&job, &[job.sink(), job.sink()]).await;
    assert!((1..=150).contains(&found), "{found}");
}

// Z6: the statement is that of the manual
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_key_twice_gets_one_warning_and_the_upsert_of_the_manual_none() {
    let page = include_str!("../../../docs/exactly-once.md");
    let sorted = page.split("```sql\n").find(|block| block.starts_with("INSERT")).unwrap().split("```").next().unwrap();
    let naive = "INSERT INTO customers SELECT * FROM unnest($1::bigint[], $2::text[]) \
                 ON CONFLICT (id) DO UPDATE SET name = excluded.name";
    for (upsert, shards, warnings) in [(naive, 1, 1), (sorted, 1, 0), (sorted, 8, 0)] {
        let (job, log) = (Job::new(shards, 0..2_000).await, Log::capture());
        job.sql("CREATE TABLE {table}_customers (id bigint PRIMARY KEY, name text)").await;
        let upsert = upsert.replace("customers", &format!("{}_customers", job.table));
        let written = job.backfill(job.sink(), async |transaction, rows| {
            let (ids, names): (Vec<_>, Vec<_>) =
                rows.iter().map(|row| (row.payload() % 100, row.payload().to_string())).unzip();
            Ok(transaction
                .execute_typed(&upsert, &[(&ids, Type::INT8_ARRAY), (&names, Type::TEXT_ARRAY)])
                .await
                .map(drop)?)
        });
        written.await.unwrap();
        assert_eq!((log.with(&["WARN", "each key once"]).len(), log.with(&["conflict, so"]).len()), (warnings, 0));
        job.sql("INSERT INTO {table} SELECT name::bigint FROM {table}_customers").await;
        assert!(shards > 1 || job.rows().await == (1_900..2_000).collect::<Vec<_>>());
    }
}

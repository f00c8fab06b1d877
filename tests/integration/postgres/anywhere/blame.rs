//! Whether a record, the schema or the moment is to blame for a failed transaction (Z6).

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use kinesis_stream::prelude::*;
use kinesis_stream_support::chain;
use tokio::{
    select,
    sync::Notify,
    time::{Duration, sleep, timeout},
};
use tokio_postgres::{Transaction, types::Type};

use crate::{
    postgres::{
        PATIENCE,
        job::{Job, Number, STREAM, insert, numbers},
        log::Log,
        servers::Exclusive,
    },
    wire::{eventually, hiding},
};

fn lettered(job: &Job) -> Vec<i64> {
    let mut numbers: Vec<i64> = job.letters().iter().map(|(payload, _)| payload.parse().unwrap()).collect();
    numbers.sort_unstable();
    numbers
}

/// Admits only the rows for which this condition holds, if [`insert_as_role`] writes them.
async fn policy(job: &Job, condition: &str) {
    job.sql(&format!(
        "CREATE ROLE {{table}}; GRANT INSERT ON {{table}} TO {{table}}; ALTER TABLE {{table}} ENABLE ROW LEVEL SECURITY;
         CREATE POLICY admitted ON {{table}} WITH CHECK ({condition})"
    ))
    .await;
}

async fn insert_as_role(job: &Job, transaction: &Transaction<'_>, rows: &[Number]) -> anyhow::Result<()> {
    transaction.batch_execute(&format!("SET LOCAL ROLE {}", job.table)).await?;
    insert(&job.table, transaction, rows).await?;
    Ok(transaction.batch_execute("RESET ROLE").await?)
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn rows_that_a_policy_refuses_are_dead_letters_wherever_they_stand() {
    let all_but_one = (0..100).filter(|n| *n != 60).collect();
    for refused in [vec![7], vec![0], vec![99], vec![0, 1, 2, 98, 99], all_but_one] {
        let job = Job::new(1, 0..100).await;
        policy(&job, &format!("n <> ALL (ARRAY{refused:?})")).await;
        job.backfill(job.sink(), async |to, rows| insert_as_role(&job, to, rows).await).await.unwrap();
        job.reaches((0..100).filter(|n| !refused.contains(n))).await;
        assert_eq!(lettered(&job), refused);
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_refused_row_on_a_quiet_stream_is_judged_when_the_next_one_comes() {
    let (job, log) = (Job::new(1, 0..1).await, Log::capture());
    policy(&job, "n <> 1").await;
    let sink = job.sink();
    let records = job.subscribe(&sink, job.stream(STREAM)).await;
    let stats = records.stats_handle();
    let traffic = async {
        job.reaches(0..1).await;
        job.publish(STREAM, 1..2).await;
        eventually("the health shows it", async || !stats.snapshot().health().is_ok()).await;
        assert!(job.letters().is_empty() && !log.with(&["row-level security"]).is_empty());
        job.publish(STREAM, 2..3).await;
        job.reaches([0, 2]).await;
        eventually("the health is ok", async || stats.snapshot().health().is_ok()).await;
    };
    let written = sink.write(numbers(records), async |to, rows| insert_as_role(&job, to, rows).await);
    select! {
        ended = written => panic!("{ended:?}"),
        () = traffic => assert_eq!(lettered(&job), [1]),
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_policy_or_a_syntax_that_refuses_every_row_is_a_wrong_schema() {
    let job = Job::new(2, 0..100).await;
    policy(&job, "false").await;
    let refused = job.backfill(job.sink(), async |to, rows| insert_as_role(&job, to, rows).await).await;
    let malformed = job.backfill(job.sink(), async |to, _| Ok(to.batch_execute("INSERT INTO").await?)).await;
    for (error, cause) in [(refused.unwrap_err(), "row-level security"), (malformed.unwrap_err(), "syntax error")] {
        assert!(matches!(error, KinesisError::Invalid { .. }) && error.to_string().contains(cause), "{error}");
    }
    assert_eq!(job.letters(), []);
}

// X3
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_malformed_value_is_the_fault_of_its_record_and_no_error_quotes_it() {
    for (cast, code) in [("bigint", "22P02"), ("tsquery", "42601")] {
        let (job, log) = (Job::new(1, 0..10).await, Log::capture());
        let (sink, convert) = (job.sink(), format!("SELECT unnest($1)::{cast}::text"));
        let records = job.subscribe(&sink, hiding(STREAM).stop_at_tip()).await;
        let written = sink.write(numbers(records), async |transaction, rows| {
            let texts: Vec<_> = rows.iter().map(|row| if *row.payload() == 7 { "a secret" } else { "1" }).collect();
            transaction.execute_typed(&convert, &[(&texts, Type::TEXT_ARRAY)]).await?;
            insert(&job.table, transaction, rows).await
        });
        let error = timeout(PATIENCE, written).await.unwrap().unwrap_err();
        assert!(matches!(error, KinesisError::AttemptsSpent { .. }) && error.to_string().contains(code), "{error}");
        assert!(!format!("{error} {error:?}").contains("secret") && log.with(&["secret"]).is_empty(), "{error}");
    }
}

const PARTITIONED: &str = "DROP TABLE {table}; CREATE TABLE {table} (n bigint) PARTITION BY RANGE (n);
                           CREATE TABLE {table}_first PARTITION OF {table} FOR VALUES FROM (0) TO (100)";

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn records_wait_for_a_missing_partition() {
    // The first has a late record for the old partition among those for the new one.
    for records in [(1..110).chain([0]).chain(110..300).collect::<Vec<_>>(), (100..300).collect()] {
        let job = Job::new(1, 0..0).await;
        job.kinesis.put_all(STREAM, records.iter().map(|n| ("key".to_owned(), n.to_string()))).await;
        job.sql(PARTITIONED).await;
        let running = job.start(job.sink(), job.stream(STREAM)).await;
        sleep(Duration::from_secs(4)).await;
        job.sql("CREATE TABLE {table}_next PARTITION OF {table} FOR VALUES FROM (100) TO (300)").await;
        assert_eq!(job.letters(), []);
        job.reaches(records).await;
        running.close().await;
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_stray_record_that_fits_no_partition_is_a_dead_letter() {
    let job = Job::new(1, 0..50).await;
    job.publish(STREAM, -1..0).await;
    job.publish(STREAM, 50..100).await;
    job.sql(PARTITIONED).await;
    job.start(job.sink(), job.stream(STREAM).stop_at_tip()).await.ended().await.unwrap();
    assert_eq!((job.rows().await, lettered(&job)), ((0..100).collect(), vec![-1]));
}

#[tokio::test]
#[ignore = "needs PostgreSQL's programs"]
async fn a_merge_that_loses_the_race_for_a_key_is_tried_again() {
    let exclusive = Exclusive::start().await;
    let job = Job::at(exclusive.url(), 1, 0..1).await;
    job.sql("CREATE TABLE {table}_customers (id bigint PRIMARY KEY)").await;
    let merge = format!(
        "MERGE INTO {}_customers USING (SELECT 1 AS new) AS item ON id = new WHEN NOT MATCHED THEN INSERT VALUES (new)",
        job.table
    );
    let (rival, watcher) = (job.admin().await, job.admin().await);
    rival.batch_execute(&format!("BEGIN; {merge}")).await.unwrap();
    let win = async {
        let is_blocked =
            async || !watcher.query_typed("SELECT FROM pg_locks WHERE NOT granted", &[]).await.unwrap().is_empty();
        eventually("the sink waits for the key", is_blocked).await;
        rival.batch_execute("COMMIT").await.unwrap();
    };
    let written = job.backfill(job.sink(), async |transaction, rows| {
        transaction.batch_execute(&merge).await?;
        insert(&job.table, transaction, rows).await
    });
    Box::pin(future::join(written, win)).await.0.unwrap();
    assert_eq!((job.rows().await, job.letters()), (vec![0], vec![]));
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_key_that_stays_taken_is_a_dead_letter_although_attempts_are_unlimited() {
    let job = Job::new(1, 0..10).await;
    job.sql("ALTER TABLE {table} ADD PRIMARY KEY (n); INSERT INTO {table} VALUES (7)").await;
    job.start(job.sink(), job.stream(STREAM).max_attempts(u32::MAX).stop_at_tip()).await.ended().await.unwrap();
    assert_eq!((job.rows().await, lettered(&job)), ((0..10).collect(), vec![7]));
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_row_whose_parent_comes_later_uses_its_attempts() {
    let job = Job::new(1, 0..10).await;
    job.sql(
        "CREATE TABLE {table}_known (n bigint PRIMARY KEY); INSERT INTO {table}_known SELECT generate_series(0, 6);
         ALTER TABLE {table} ADD FOREIGN KEY (n) REFERENCES {table}_known",
    )
    .await;
    let running = job.start(job.sink(), job.stream(STREAM).max_attempts(5).stop_at_tip()).await;
    job.reaches(0..7).await;
    sleep(Duration::from_millis(500)).await;
    job.sql("INSERT INTO {table}_known VALUES (7), (8), (9)").await;
    running.ended().await.unwrap();
    assert_eq!((job.rows().await, job.letters()), ((0..10).collect(), vec![]));

    // Without a limit of attempts and without dead letters, a row whose parent never comes still ends the write.
    job.publish(STREAM, 10..11).await;
    let stream = hiding(STREAM).retry_backoff(Duration::from_millis(10)..=Duration::from_millis(10));
    let error = job.start(job.sink(), stream).await.ended().await.unwrap_err();
    assert!(matches!(error, KinesisError::AttemptsSpent { attempts: 5, .. }), "{error}");
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_batch_beyond_the_limit_of_temporary_files_is_halved() {
    let job = Job::new(1, 0..1_000).await;
    let written = job.backfill(job.sink(), async |transaction, rows| {
        let sort = format!(
            "SET LOCAL work_mem = '64kB'; SET LOCAL temp_file_limit = '512kB';
             SELECT count(*) FROM (SELECT md5(n::text) FROM generate_series(1, {} * 50) AS n ORDER BY 1) AS sorted",
            rows.len()
        );
        transaction.batch_execute(&sort).await?;
        insert(&job.table, transaction, rows).await
    });
    written.await.unwrap();
    assert_eq!((job.rows().await, job.letters()), ((0..1_000).collect(), vec![]));
}

// X2
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_disk_that_stays_full_is_a_lasting_failure() {
    for table in ["{table}", "{table}_positions"] {
        let job = Job::new(1, 0..10).await;
        let running = job.start(job.sink(), job.stream(STREAM).patience(Duration::from_secs(1))).await;
        job.reaches(0..10).await;
        job.sql(&format!(
            "CREATE FUNCTION {{table}}_full() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE disk_full; END';
             CREATE TRIGGER is_full BEFORE INSERT OR UPDATE ON {table} EXECUTE FUNCTION {{table}}_full()"
        ))
        .await;
        job.publish(STREAM, 10..20).await;
        let error = running.ended().await.unwrap_err();
        assert!(error.class() == ErrorClass::Lasting && chain(&error).contains("disk"), "{error:?}");
        assert_eq!(job.letters(), []);
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_write_that_is_dropped_in_a_transaction_spends_no_attempt() {
    let (job, is_writing, calls) = (Job::new(1, 0..20).await, Notify::new(), AtomicUsize::new(0));
    let sink = job.sink();
    let mut records = numbers(job.subscribe(&sink, job.stream(STREAM).stop_at_tip()).await).boxed();
    let write = async |transaction: &Transaction<'_>, rows: &[Number]| {
        insert(&job.table, transaction, rows).await?;
        if calls.fetch_add(1, Relaxed) == 0 {
            is_writing.notify_one();
            future::pending::<()>().await;
        }
        anyhow::Ok(())
    };
    select! {
        ended = sink.write(&mut records, write) => panic!("{ended:?}"),
        () = is_writing.notified() => {}
    }
    timeout(PATIENCE, sink.write(records, write)).await.unwrap().unwrap();
    assert_eq!((job.rows().await, job.letters()), ((0..20).collect(), vec![]));
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_missing_grant_on_a_sequence_that_only_some_records_need_is_a_wrong_setup() {
    let job = Job::new(1, 0..100).await;
    job.sql("CREATE TABLE {table}_tenths (id serial); CREATE ROLE {table}").await;
    job.sql("GRANT INSERT ON {table}, {table}_tenths TO {table}").await;
    let tenth = format!("SET LOCAL ROLE {0}; INSERT INTO {0}_tenths DEFAULT VALUES; RESET ROLE", job.table);
    let written = job.backfill(job.sink(), async |transaction, rows| {
        if rows.iter().any(|row| row.payload() % 10 == 9) {
            transaction.batch_execute(&tenth).await?;
        }
        insert(&job.table, transaction, rows).await
    });
    let error = written.await.unwrap_err();
    assert!(matches!(error, KinesisError::Invalid { .. }) && error.to_string().contains("for sequence"), "{error}");
    assert_eq!(job.letters(), []);
}

// B2, B13
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_function_that_answers_unavailable_or_overloaded_spends_no_attempt() {
    let answers: [fn() -> anyhow::Error; 3] = [
        || HandlerError::unavailable("the price list is down").into(),
        || HandlerError::overloaded("too many requests").retry_after(Duration::from_millis(200)).into(),
        || anyhow::anyhow!("status 429").context(HandlerError::overloaded("too many requests")),
    ];
    for answer in answers {
        let job = Job::new(1, 0..2).await;
        let calls = AtomicUsize::new(0);
        let written = job.backfill(job.sink(), async |to, rows| {
            insert(&job.table, to, rows).await?;
            if calls.fetch_add(1, Relaxed) < 2 { Err(answer()) } else { Ok(()) }
        });
        written.await.unwrap();
        assert_eq!((job.rows().await, job.letters()), (vec![0, 1], vec![]));
    }
}

// A7
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_record_that_the_function_rejects_gets_no_other_attempt() {
    let job = Job::new(1, 0..100).await;
    let sink = job.sink();
    let records = job.subscribe(&sink, job.stream(STREAM).max_attempts(1_000).stop_at_tip()).await;
    let written = sink.write(numbers(records), async |to, rows| {
        anyhow::ensure!(rows.iter().all(|row| *row.payload() != 7), HandlerError::reject("no price"));
        insert(&job.table, to, rows).await
    });
    timeout(PATIENCE, written).await.expect("the write ends").unwrap();
    job.reaches((0..100).filter(|n| *n != 7)).await;
    assert_eq!(job.letters(), [("7".into(), "rejected: no price".into())]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn an_error_of_the_server_keeps_its_meaning_inside_of_an_answer() {
    let job = Job::new(1, 0..2).await;
    job.sql("ALTER TABLE {table} ADD CHECK (n <> 1)").await;
    let calls = AtomicUsize::new(0);
    let written = job.backfill(job.sink(), async |to, rows| {
        if calls.fetch_add(1, Relaxed) < 2 {
            to.batch_execute("DO $$ BEGIN RAISE deadlock_detected; END $$").await.map_err(HandlerError::reject)?;
        }
        Ok(insert(&job.table, to, rows).await.map_err(HandlerError::unavailable)?)
    });
    written.await.unwrap();
    assert_eq!((job.rows().await, lettered(&job)), (vec![0], vec![1]));
}

// X2
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_wrong_parameter_type_ends_the_write_although_the_function_calls_it_unavailable() {
    let job = Job::new(1, 0..2).await;
    let written = job.backfill(job.sink(), async |to, _| {
        to.query_typed("SELECT $1", &[(&"text", Type::INT8)]).await.map_err(HandlerError::unavailable)?;
        anyhow::Ok(())
    });
    let error = timeout(PATIENCE, Box::pin(written)).await.unwrap().unwrap_err();
    assert!(matches!(error, KinesisError::Invalid { .. }), "{}", chain(&error));
}

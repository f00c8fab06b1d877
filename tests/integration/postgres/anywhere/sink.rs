//! `PostgresSink`, also through PgBouncer.

use std::{
    pin::pin,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use anyhow::{Context, anyhow, ensure};
use kinesis_stream::{ErrorClass, SinkClaim, payload, prelude::*, testing};
use kinesis_stream_support::chain;
use tokio::time::{Duration, sleep};
use tokio_postgres::{binary_copy::BinaryCopyInWriter, types::Type};

use crate::{
    postgres::{
        job::{Job, STREAM, insert, numbers},
        servers::Exclusive,
    },
    wire::{hiding, quick, reading, record},
};

// Z6
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_bad_row_is_one_dead_letter_with_the_message_of_the_server() {
    let check = "ALTER TABLE {table} ADD CONSTRAINT not_seven CHECK (n <> 7)";
    let deferred = "CREATE TABLE {table}_known AS SELECT generate_series(0, 499)::bigint AS n EXCEPT SELECT 7;
                    ALTER TABLE {table}_known ADD PRIMARY KEY (n);
                    ALTER TABLE {table} ADD CONSTRAINT not_seven FOREIGN KEY (n) REFERENCES {table}_known
                    INITIALLY DEFERRED";
    for (constraint, code) in [(check, "23514"), (deferred, "23503")] {
        let job = Job::new(1, 0..500).await;
        job.kinesis.put(STREAM, "key", "no number").await;
        job.sql(constraint).await;
        let stream = job.stream(STREAM).max_attempts(if code == "23503" { 2 } else { u32::MAX }).stop_at_tip();
        job.start(job.sink(), stream).await.ended().await.unwrap();
        job.reaches((0..500).filter(|n| *n != 7)).await;
        let mut letters = job.letters();
        letters.sort();
        let [(seven, reason), (malformed, _)] = &letters[..] else { panic!("{letters:?}") };
        assert_eq!([seven, malformed], ["7", "no number"]);
        assert!(reason.ends_with(&format!("constraint \"not_seven\" (SQLSTATE {code})")), "{reason}");
    }
}

// B3, Z6
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_trial_shows_that_the_first_row_is_poison_and_is_rolled_back() {
    let job = Job::new(1, 0..300).await;
    let sink = job.sink();
    let records = job
        .subscribe(
            &sink,
            job.stream(STREAM).retry_backoff(Duration::from_secs(1)..=Duration::from_mins(1)).stop_at_tip(),
        )
        .await;
    let written = sink.write(numbers(records), async |transaction, rows| {
        anyhow::ensure!(*rows[0].payload() != 0, "a bug");
        insert(&job.table, transaction, rows).await
    });
    tokio::time::timeout(Duration::from_mins(1), written).await.expect("the write ends").unwrap();
    assert_eq!((job.rows().await, job.letters()), ((1..300).collect(), vec![("0".into(), "a bug".into())]));
}

// Z6, A9
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_bad_part_rejects_its_whole_record() {
    let job = Job::new(1, 0..0).await;
    job.kinesis.put_all(STREAM, [("key", "0\n1"), ("key", "6\n7\n8"), ("key", "2\n3")]).await;
    job.sql("ALTER TABLE {table} ADD CHECK (n <> 7)").await;
    let sink = job.sink();
    let parts = job.subscribe(&sink, job.stream(STREAM).stop_at_tip()).await.split_each(payload::json_lines);
    sink.write(parts, async |transaction, rows| insert(&job.table, transaction, rows).await).await.unwrap();
    job.reaches(0..4).await;
    assert_eq!(job.letters().len(), 1);
}

// Z6
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn copy_works_and_an_error_is_judged_through_its_wrappers() {
    let job = Job::new(2, 0..100).await;
    job.sql("ALTER TABLE {table} ADD CHECK (n <> 7)").await;
    let written = job.backfill(job.sink(), async |transaction, rows| {
        ensure!(rows.iter().all(|row| *row.payload() != 9), "nine is not welcome");
        let copy = transaction.copy_in(&format!("COPY {} FROM STDIN BINARY", job.table)).await?;
        let mut copy = pin!(BinaryCopyInWriter::new(copy, &[Type::INT8]));
        for row in rows {
            copy.as_mut().write(&[row.payload()]).await?;
        }
        copy.finish().await.map(drop).map_err(std::io::Error::other).context("copying")
    });
    written.await.unwrap();
    job.reaches((0..100).filter(|n| ![7, 9].contains(n))).await;
    let mut letters = job.letters();
    letters.sort();
    assert!(letters[0].1.starts_with("copying: new row for relation"), "{letters:?}");
    assert_eq!(letters[1..], [("9".to_owned(), "nine is not welcome".to_owned())]);
}

// Z6
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_function_that_breaks_its_transaction_advances_no_position() {
    let job = Job::new(1, 0..1).await;
    let rolled_back = job.backfill(job.sink(), async |transaction, rows| {
        insert(&job.table, transaction, rows).await?;
        Ok(transaction.batch_execute("ROLLBACK").await?)
    });
    assert!(rolled_back.await.unwrap_err().to_string().contains("remove COMMIT and ROLLBACK"));
    let committed = job.backfill(job.sink(), async |transaction, _| {
        transaction.batch_execute("COMMIT").await?;
        Err(anyhow!("a retry would repeat what was committed"))
    });
    assert!(committed.await.unwrap_err().to_string().contains("remove COMMIT and ROLLBACK"));
    let lost_its_way =
        job.backfill(job.sink(), async |to, _| Ok(to.batch_execute("SET LOCAL search_path = ''").await?));
    assert!(lost_its_way.await.unwrap_err().to_string().contains("changed the role or search_path"));
    // The second record shows that the sink works.
    job.publish(STREAM, 1..2).await;
    let ignored = job.backfill(job.sink(), async |transaction, rows| {
        insert(&job.table, transaction, rows).await?;
        drop(transaction.batch_execute(&format!("SELECT 1 / {}", rows[0].payload())).await);
        Ok(())
    });
    ignored.await.unwrap();
    assert!(matches!(&job.letters()[..], [(_, reason)] if reason.contains("ignored an error")), "{:?}", job.letters());
    assert_eq!(job.rows().await, [1]);
}

// Z6
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn streams_and_consumers_share_a_table_of_positions() {
    let job = Job::new(2, 0..50).await;
    job.kinesis.create_stream("more", 2).await;
    job.publish("more", 50..80).await;
    let sink = job.sink();
    for _ in 0..2 {
        for stream in [job.stream(STREAM), job.stream("more"), job.stream("more").consumer("second")] {
            job.start(sink.clone(), stream.stop_at_tip()).await.ended().await.unwrap();
        }
        job.reaches((0..80).chain(50..80)).await;
    }
}

// Z6, X2
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_wrong_statement_ends_the_write_and_costs_no_record() {
    let job = Job::new(1, 0..20).await;
    let table = [
        ("INSERT INTO nowhere VALUES ($1)", "relation \"nowhere\" does not exist"),
        ("INSERT INTO {table} (m) VALUES ($1)", "column \"m\""),
        ("INSERT INTO {table} VALUES ($1::text::bigint)", "cannot convert between"),
        ("INSERT INTO {table} VALUES (1)", "expected 0 parameters but got 1"),
    ];
    for (statement, cause) in table {
        let statement = statement.replace("{table}", &job.table);
        let written = job.backfill(job.sink(), async |transaction, rows| {
            Ok(transaction.execute(&statement, &[rows[0].payload()]).await.map(drop)?)
        });
        let error = written.await.unwrap_err();
        assert!(matches!(error, KinesisError::Invalid { .. }) && error.to_string().contains(cause), "{error}");
    }
    let narrow = job.backfill(job.sink(), async |transaction, _| {
        let copy = transaction.copy_in(&format!("COPY {} FROM STDIN BINARY", job.table)).await?;
        let mut copy = pin!(BinaryCopyInWriter::new(copy, &[Type::INT4]));
        copy.as_mut().write(&[&1_i32]).await?;
        Ok(copy.finish().await.map(drop)?)
    });
    assert!(matches!(narrow.await, Err(KinesisError::Invalid { .. })));
    assert_eq!(job.letters(), []);
}

// Z1
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_seek_that_was_written_does_not_outrank_a_sink_that_is_emptied_later() {
    let job = Job::new(1, 0..20).await;
    let running = job.start(job.sink(), job.stream(STREAM)).await;
    job.reaches(0..20).await;
    let record = job.kinesis.records(STREAM, "shardId-000000000000").await.remove(15).sequence_number;
    running.seeker.seek(KinesisPosition::sequence("shardId-000000000000", &*record)).await.unwrap();
    job.reaches((0..20).chain(15..20)).await;
    running.close().await;
    job.sql("TRUNCATE {table}, {table}_positions").await;
    job.start(job.sink(), job.stream(STREAM).stop_at_tip()).await.ended().await.unwrap();
    assert_eq!(job.rows().await, (0..20).collect::<Vec<_>>());
}

// B6
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_backfill_is_incomplete_if_any_of_its_subscriptions_is() {
    let job = Job::new(1, 0..20).await;
    let (sink, table) = (job.sink(), &job.table);
    let subscribe = async |consumer| job.subscribe(&sink, job.stream(STREAM).consumer(consumer).stop_at_tip()).await;
    let (closed, whole) = (subscribe("closed").await, subscribe("whole").await);
    assert!(!closed.closer().close().await.is_complete());
    let both = stream::select(numbers(closed), numbers(whole));
    let written = sink.write(both, async |to, rows| insert(table, to, rows).await).await;
    assert!(matches!(written, Err(KinesisError::Incomplete { .. })), "{written:?}");
    sink.write(numbers(subscribe("later").await), async |to, rows| insert(table, to, rows).await).await.unwrap();
}

// Z6, X2
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_schema_that_becomes_wrong_is_waited_for_until_the_patience_ends() {
    let job = Job::new(1, 0..10).await;
    let running = job.start(job.sink(), job.stream(STREAM).patience(Duration::from_secs(3))).await;
    job.reaches(0..10).await;
    job.sql("ALTER TABLE {table} RENAME TO {table}_away").await;
    job.publish(STREAM, 10..20).await;
    sleep(Duration::from_millis(300)).await;
    job.sql("ALTER TABLE {table}_away RENAME TO {table}").await;
    job.reaches(0..20).await;
    job.sql("DROP TABLE {table}").await;
    job.publish(STREAM, 20..30).await;
    let error = running.ended().await.unwrap_err();
    assert!(error.class() == ErrorClass::Lasting && chain(&error).contains("does not exist"), "{error:?}");
    assert_eq!(job.letters(), []);
}

// Z6, B2
#[tokio::test]
#[ignore = "needs PostgreSQL's programs"]
async fn an_outage_spends_no_attempt() {
    let exclusive = Exclusive::start().await;
    let (job, calls) = (Job::at(exclusive.url(), 1, 0..20).await, AtomicUsize::new(0));
    let sink = job.sink().timeout(Duration::from_secs(1)).unwrap();
    let written = job.backfill(sink, async |transaction, rows| {
        insert(&job.table, transaction, rows).await?;
        let die = "SELECT pg_terminate_backend(pg_backend_pid())";
        match calls.fetch_add(1, Relaxed) {
            0 => transaction.batch_execute(die).await?,
            1 => transaction.batch_execute("DO 'BEGIN RAISE deadlock_detected; END'").await?,
            // The search for a bad row must not begin with an error that has lost its cause.
            2 => transaction.batch_execute(die).await.map_err(|_| anyhow!("it failed"))?,
            3 => assert_eq!(transaction.batch_execute("SELECT pg_sleep(60)").await.ok(), None),
            4 => future::pending().await,
            _ => {}
        }
        Ok(())
    });
    written.await.unwrap();
    job.reaches(0..20).await;
    assert_eq!(job.letters(), []);
}

// Z2, Z6
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn an_overtaken_instance_writes_nothing_even_with_the_same_epoch() {
    let mut job = Job::new(1, 0..10).await;
    let (first, second) = (job.sink(), job.sink());
    let mut paused = job.subscribe(&first, job.stream(STREAM).stop_at_tip()).await;
    let held = record(&mut paused).await;
    job.leases = kinesis_stream::MemoryLeaseStore::new();
    let taker = job.subscribe(&second, job.stream(STREAM).stop_at_tip()).await;
    let table = &job.table;
    let items = stream::iter([Ok(held)]).chain(paused).decode_each(payload::json);
    let is_fenced = async |transaction: &tokio_postgres::Transaction<'_>, rows: &[Delivery<i64>]| {
        assert!(rows[0].epoch() > 1, "the claim of epoch 1 is another instance's");
        insert(table, transaction, rows).await
    };
    first.write(items, is_fenced).await.unwrap();
    job.spawn(second, taker).ended().await.unwrap();
    job.reaches(0..10).await;
}

// Z6
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn transactions_that_the_database_has_lost_are_written_again() {
    let job = Job::new(1, 0..10).await;
    let running = job.start(job.sink(), job.stream(STREAM)).await;
    job.reaches(0..10).await;
    job.sql("CREATE TABLE {table}_then AS TABLE {table}_positions").await;
    job.publish(STREAM, 10..20).await;
    job.reaches(0..20).await;
    job.sql(
        "DELETE FROM {table} WHERE n >= 10;
             UPDATE {table}_positions SET position = (SELECT position FROM {table}_then)",
    )
    .await;
    job.publish(STREAM, 20..30).await;
    job.reaches(0..30).await;
    running.close().await;
    assert_eq!(job.letters(), []);
}

// Z1
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_seek_holds_although_no_transaction_follows_it_before_a_restart() {
    let job = Job::new(2, 0..100).await;
    let running = job.start(job.sink(), job.stream(STREAM)).await;
    job.reaches(0..100).await;
    job.sql("ALTER TABLE {table} RENAME TO {table}_away").await;
    running.seeker.seek(KinesisPosition::horizon()).await.unwrap();
    running.close().await;
    job.sql("ALTER TABLE {table}_away RENAME TO {table}").await;
    for _ in 0..2 {
        job.start(job.sink(), job.stream(STREAM).stop_at_tip()).await.ended().await.unwrap();
        job.reaches((0..100).chain(0..100)).await;
    }
}

// Z6: the statement is that of the manual
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_table_of_the_recipe_is_refused_until_it_is_migrated() {
    let job = Job::new(1, 0..10).await;
    let claim = async |_, epoch| Ok::<_, KinesisError>(SinkClaim::new(epoch, None));
    let mut old = reading(&job.kinesis, &job.leases, quick(STREAM).resume_from(claim)).await;
    let written = record(&mut old).await.sink_position();
    old.close().await;
    job.sql(&format!(
        "CREATE TABLE {{table}}_positions (shard text PRIMARY KEY, epoch bigint NOT NULL, position text);
         INSERT INTO {{table}}_positions VALUES ('{}', 1, '{written}'); INSERT INTO {{table}} VALUES (0)",
        written.shard()
    ))
    .await;
    let refused = job.start(job.sink(), job.stream(STREAM)).await.ended().await.unwrap_err();
    assert!(refused.to_string().contains("migrate it as docs/formats.md shows"), "{refused}");

    let page = include_str!("../../../../docs/formats.md");
    let migration = page.split("```sql\n").find(|block| block.starts_with("ALTER")).unwrap().split("```").next();
    let migration = migration.unwrap().replace("'orders'", "'numbers'");
    job.sql(&migration.replace("positions", "{table}_positions")).await;
    job.start(job.sink(), job.stream(STREAM).stop_at_tip()).await.ended().await.unwrap();
    job.reaches(0..10).await;
}

// Z6: rows of format 1 are stored like this
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_row_of_format_1_resumes_and_any_other_is_left_alone() {
    let job = Job::new(1, 0..10).await;
    let fourth = job.kinesis.records(STREAM, "shardId-000000000000").await.remove(3).sequence_number;
    job.sql(&format!(
        "CREATE TABLE {{table}}_positions (consumer text NOT NULL, stream text NOT NULL, shard text NOT NULL,
             format integer NOT NULL, epoch bigint NOT NULL, writer text, arn text, position text,
             PRIMARY KEY (consumer, stream, shard));
         INSERT INTO {{table}}_positions
             VALUES ('default', 'numbers', 'shardId-000000000000', 2, 7, 'gone', NULL,
                     'shardId-000000000000.7.3.{fourth}.0')"
    ))
    .await;
    let impatient = job.stream(STREAM).patience(Duration::from_secs(1));
    let refused = job.start(job.sink(), impatient).await.ended().await.unwrap_err();
    assert!(refused.class() == ErrorClass::Lasting && chain(&refused).contains("format is not 1"), "{refused:?}");
    job.sql("UPDATE {table}_positions SET format = 1 WHERE epoch = 7 AND writer = 'gone'").await;
    job.start(job.sink(), job.stream(STREAM).stop_at_tip()).await.ended().await.unwrap();
    job.reaches(4..10).await;

    job.sql("UPDATE {table}_positions SET arn = replace(arn, 'us-east-1', 'eu-west-1')").await;
    let impatient = job.stream(STREAM).patience(Duration::from_secs(1));
    let refused = job.start(job.sink(), impatient).await.ended().await.unwrap_err();
    assert!(chain(&refused).contains("a stream in another region or account"), "{refused:?}");
}

// Z6
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn items_need_a_claim_unless_they_are_of_a_test() {
    let job = Job::new(1, 0..10).await;
    let (sink, table) = (job.sink(), &job.table);
    let write = async |records| sink.write(numbers(records), async |to, rows| insert(table, to, rows).await).await;
    let unclaimed = reading(&job.kinesis, &job.leases, hiding(STREAM)).await;
    assert!(write(unclaimed).await.unwrap_err().to_string().contains("subscribe to `sink.resume(..)`"));
    for _ in 0..2 {
        write(testing::subscription(["1", "2"]).await.0).await.unwrap();
    }
    job.reaches([1, 1, 2, 2]).await;
}

// A13
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_new_column_ends_the_write_before_good_records_become_dead_letters() {
    let job = Job::new(1, 0..300).await;
    job.sql("ALTER TABLE {table} ADD region text NOT NULL").await;
    let stream = job.stream(STREAM).stop_after_rejections(20).stop_at_tip();
    let error = job.start(job.sink(), stream).await.ended().await.unwrap_err().to_string();
    assert!(error.contains("stop_after_rejections") && error.contains("SQLSTATE 23502"), "{error}");
    job.sql("ALTER TABLE {table} DROP region").await;
    job.start(job.sink(), job.stream(STREAM).stop_at_tip()).await.ended().await.unwrap();
    assert!(job.letters().len() <= 21, "{:?}", job.letters());
    let letters: Vec<i64> = job.letters().iter().map(|(payload, _)| payload.parse().unwrap()).collect();
    job.reaches((0..300).filter(|number| !letters.contains(number))).await;
}

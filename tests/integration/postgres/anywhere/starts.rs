//! Where `PostgresSink` begins and resumes. `simulation::pipelines::starts` has more cases, on a model of the table.

use std::ops::Range;

use anyhow::ensure;
use kinesis_stream::{MemoryLeaseStore, prelude::*};
use tokio::time::{Duration, sleep, timeout};

use crate::{
    postgres::{
        PATIENCE,
        job::{Job, STREAM, insert, numbers},
        log::Log,
    },
    wire::{eventually, hiding, instance, quick, reading},
};

const FIRST_SHARD: &str = "shardId-000000000000";

fn at_latest() -> KinesisStream {
    hiding(STREAM).initial_position(KinesisPosition::latest())
}

/// Runs a process without a lease store, until the table has the numbers up to the last of those that `arrive`.
async fn serve_without_leases(job: &Job, arrive: Range<i64>) {
    let sink = job.sink();
    let running =
        job.spawn(sink.clone(), reading(&job.kinesis, &MemoryLeaseStore::new(), sink.resume(at_latest())).await);
    job.publish(STREAM, arrive.clone()).await;
    job.reaches(0..arrive.end).await;
    running.close().await;
}

async fn catch_up(job: &Job, stream: KinesisStream) {
    job.start(job.sink(), stream.stop_at_tip()).await.ended().await.unwrap();
}

// Z1
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_split_while_nothing_runs_loses_no_row_without_a_lease_store() {
    let job = Job::new(1, 0..0).await;
    serve_without_leases(&job, 0..100).await;
    job.publish(STREAM, 100..200).await;
    job.kinesis.split(STREAM, FIRST_SHARD).await;
    job.publish(STREAM, 200..300).await;
    sleep(Duration::from_secs(3)).await;
    serve_without_leases(&job, 300..400).await;
}

// Z1
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn shards_without_rows_resume_where_the_sink_first_began() {
    let job = Job::new(4, 0..0).await;
    serve_without_leases(&job, 0..1).await;
    job.publish(STREAM, 1..100).await;
    sleep(Duration::from_secs(3)).await;
    serve_without_leases(&job, 100..200).await;
}

// Z1
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_backup_from_before_a_split_is_filled_up() {
    let job = Job::new(1, 0..100).await;
    catch_up(&job, job.stream(STREAM)).await;
    job.sql("CREATE TABLE {table}_1 AS TABLE {table}; CREATE TABLE {table}_2 AS TABLE {table}_positions").await;
    job.publish(STREAM, 100..200).await;
    job.kinesis.split(STREAM, FIRST_SHARD).await;
    job.publish(STREAM, 200..300).await;
    catch_up(&job, job.stream(STREAM)).await;
    job.sql(
        "TRUNCATE {table}, {table}_positions;
         INSERT INTO {table} TABLE {table}_1; INSERT INTO {table}_positions TABLE {table}_2",
    )
    .await;
    catch_up(&job, job.stream(STREAM)).await;
    assert_eq!(job.rows().await, (0..300).collect::<Vec<_>>());
}

// Z7
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn starts_that_end_at_a_refused_row_skip_nothing() {
    for (shards, records, check) in [(1, 300, "false"), (4, 1_000, "n % 25 <> 7")] {
        let job = Job::new(shards, 0..0).await;
        job.sql(&format!("ALTER TABLE {{table}} ADD CONSTRAINT mistake CHECK ({check})")).await;
        for start in 0..3 {
            let running = job.start(job.sink(), at_latest()).await;
            job.publish(STREAM, 0..if start == 0 { records } else { 0 }).await;
            let failed = running.ended().await;
            assert!(matches!(failed, Err(KinesisError::AttemptsSpent { .. })), "{failed:?}");
        }
        job.sql("ALTER TABLE {table} DROP CONSTRAINT mistake").await;
        catch_up(&job, at_latest()).await;
        assert_eq!(job.rows().await, (0..records).collect::<Vec<_>>());
    }
}

// Z2
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn two_programs_without_names_are_told_to_name_their_consumers() {
    let (job, mut stats, mut running) = (Job::new(1, 0..0).await, Vec::new(), Vec::new());
    for sink in [job.sink(), job.sink()] {
        let records = reading(&job.kinesis, &MemoryLeaseStore::new(), sink.resume(at_latest())).await;
        stats.push(records.stats_handle());
        running.push(job.spawn(sink, records));
    }
    eventually("the health says to name the consumers", async || {
        job.publish(STREAM, 0..1).await;
        stats.iter().any(|stats| stats.snapshot().health().to_string().contains("`consumer`"))
    })
    .await;
    for running in running {
        running.close().await;
    }
}

// Z1
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_bounded_read_repeats_no_record_that_was_filtered_or_is_a_dead_letter() {
    let job = Job::new(1, 0..500).await;
    job.kinesis.put(STREAM, "key", "no number").await;
    job.publish(STREAM, 500..999).await;
    for expected in [1_000, 0, 0] {
        let sink = job.sink();
        let records =
            reading(&job.kinesis, &MemoryLeaseStore::new(), sink.resume(job.stream(STREAM).stop_at_tip())).await;
        let (stats, kept) = (records.stats_handle(), numbers(records).filter_acking(|number| *number.payload() == 0));
        let write = sink.write(kept, async |transaction, rows| {
            ensure!(!rows.is_empty());
            insert(&job.table, transaction, rows).await
        });
        timeout(PATIENCE, write).await.unwrap().unwrap();
        assert_eq!(stats.snapshot().shards[0].records, expected);
    }
    assert_eq!((job.rows().await, job.letters().len()), (vec![0], 1));
}

// Z1
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn the_sink_adopts_the_checkpoints_of_a_consumer_without_one() {
    let job = Job::new(2, 0..500).await;
    job.kinesis.split(STREAM, FIRST_SHARD).await;
    job.publish(STREAM, 500..1_000).await;
    let old = reading(&job.kinesis, &job.leases, quick(STREAM).stop_at_tip()).await;
    let closer = old.closer();
    old.map_ok(Delivery::ack).try_collect::<()>().await.unwrap();
    closer.close().await;
    job.publish(STREAM, 1_000..1_001).await;
    catch_up(&job, job.stream(STREAM).adopt_checkpoints()).await;
    // The table has all that was adopted.
    let sink = job.sink();
    let records = reading(&job.kinesis, &MemoryLeaseStore::new(), sink.resume(job.stream(STREAM).stop_at_tip())).await;
    job.spawn(sink, records).ended().await.unwrap();
    assert_eq!(job.rows().await, [1_000]);
}

// Z1
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_warning_names_the_consumer_that_a_migration_has_put_into_the_table() {
    let job = Job::new(1, 0..10).await;
    let sink = job.sink();
    job.spawn(sink.clone(), job.subscribe(&sink, job.stream(STREAM).stop_at_tip()).await).ended().await.unwrap();
    job.sql("UPDATE {table}_positions SET consumer = 'order-table', writer = NULL").await;
    let log = Log::capture();
    let records = reading(&job.kinesis, &MemoryLeaseStore::new(), sink.resume(job.stream(STREAM))).await;
    records.close().await;
    let warnings = log.with(&["WARN", "order-table"]);
    assert!(warnings.first().is_some_and(|line| line.contains("default")), "{warnings:?}");
}

// Z1
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_backup_from_before_the_adoption_ends_each_start() {
    let job = Job::new(1, 0..100).await;
    let old = reading(&job.kinesis, &job.leases, quick(STREAM).stop_at_tip()).await;
    let closer = old.closer();
    old.map_ok(Delivery::ack).try_collect::<()>().await.unwrap();
    closer.close().await;
    job.publish(STREAM, 100..200).await;
    let adopting = || job.stream(STREAM).adopt_checkpoints();
    catch_up(&job, adopting()).await;
    job.sql("TRUNCATE {table}; DROP TABLE {table}_positions").await;
    for _ in 0..3 {
        let sink = job.sink();
        let broker = instance(&job.kinesis, &job.leases).await;
        let ended = match broker.subscribe(sink.resume(adopting().stop_at_tip())).await {
            Ok(records) => job.spawn(sink, records).ended().await,
            Err(error) => Err(error),
        };
        assert!(ended.unwrap_err().to_string().contains("restored"));
    }
}

// Z1, H7
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn the_states_of_a_deleted_stream_do_not_hide_the_rest_of_a_parent() {
    let job = Job::new(4, 0..0).await;
    serve_without_leases(&job, 0..100).await;
    job.kinesis.delete_stream(STREAM).await;
    // The emulator tells the time of the creation in seconds.
    sleep(Duration::from_secs(3)).await;
    job.kinesis.create_stream(STREAM, 1).await;
    serve_without_leases(&job, 100..200).await;
    job.publish(STREAM, 200..300).await;
    job.kinesis.split(STREAM, FIRST_SHARD).await;
    sleep(Duration::from_secs(3)).await;
    serve_without_leases(&job, 300..400).await;
}

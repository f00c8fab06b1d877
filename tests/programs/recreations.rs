//! Starts under `latest` after the stream was recreated.

mod world;

use kinesis_stream::{Held, LeaseStore, Take, Write, prelude::*};
use tokio::time::sleep;

use self::world::{BACKLOG, World};
use crate::{millis, seconds, service::live};

const CONSUMER: &str = "archive";

fn latest() -> KinesisStream {
    live().consumer(CONSUMER).initial_position(KinesisPosition::latest())
}

fn with_errors() -> KinesisStream {
    latest().yield_handled_errors()
}

/// A consumer has begun to read a stream of so many shards, and has stopped.
async fn stopped(shards: u64, has_crashed: bool) -> World {
    let world = World::new();
    world.create(0..shards).await;
    let process = world.start().await;
    let mut records = process.broker.subscribe(live().consumer(CONSUMER)).await.unwrap();
    records.try_next().await.unwrap().unwrap().commit().await.unwrap();
    if has_crashed {
        process.kill();
    }
    process.broker.shutdown().await.unwrap();
    world
}

/// Runs a service for half a minute, or until its first error unless it `is_tolerant`. Counts its records.
async fn serve(world: &World, is_tolerant: bool) -> u64 {
    let broker = world.start().await.broker;
    let mut records = broker.subscribe(with_errors()).await.unwrap().close_on(sleep(seconds(30)));
    let mut count = 0;
    while let Some(item) = records.next().await {
        match item {
            Ok(record) => {
                count += 1;
                record.ack();
            }
            Err(_) if is_tolerant => {}
            Err(_) => break,
        }
    }
    broker.shutdown().await.unwrap();
    count
}

#[tokio::test(start_paused = true)]
async fn an_exit_at_the_recreation_skips_no_shard_that_the_old_stream_lacked() {
    for has_crashed in [false, true] {
        let world = stopped(1, has_crashed).await;
        world.create(0..4).await;
        let count = serve(&world, false).await + serve(&world, true).await;
        assert_eq!(count, 4 * BACKLOG, "crashed: {has_crashed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_take_and_an_exit_skip_no_shard_after_a_crash_and_a_recreation() {
    for throttled in [None, Some(1)] {
        let mut world = stopped(1, true).await;
        world.create(0..4).await;
        // The listing is quicker than the table, so that it is fresh when the old lease expires.
        world.table_latency = millis(30);
        world.throttled = throttled;
        let first = serve(&world, false).await;
        world.throttled = None;
        assert_eq!(first + serve(&world, true).await, 4 * BACKLOG, "throttled: {throttled:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_service_that_clears_its_state_at_the_recreation_keeps_all_new_records() {
    for has_crashed in [false, true] {
        let mut world = stopped(200, has_crashed).await;
        world.create(0..2).await;
        world.table_latency = millis(30);
        let broker = world.start().await.broker;
        let records = broker.subscribe(with_errors()).await.unwrap().close_on(sleep(seconds(15)));
        let kept = records.map_ok(Delivery::ack).fold(0, async |kept, item| match item {
            Ok(()) => kept + 1,
            Err(KinesisError::StreamRecreated { .. }) => 0,
            Err(error) => panic!("{error}"),
        });
        assert_eq!(kept.await, 2 * BACKLOG, "crashed: {has_crashed}");
    }
}

/// Writes each row again without the creation time of its stream, which the KCL does not store.
async fn forget_creation(leases: &impl LeaseStore) {
    for row in leases.leases(CONSUMER, "quakes").await.unwrap() {
        _ = leases.delete(&row.key, row.seen()).await.unwrap();
        let Write::Applied(taken) = leases.take(&Take::new(row.key, "kcl")).await.unwrap() else { panic!("refused") };
        let held = Held::new(taken.key, "kcl", taken.epoch);
        _ = leases.checkpoint(&held, &row.checkpoint.unwrap()).await.unwrap();
        _ = leases.release(&held).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_row_without_a_creation_time_does_not_end_a_later_shard_of_its_id() {
    for has_creation_time in [true, false] {
        let world = stopped(2, false).await;
        if !has_creation_time {
            forget_creation(&world.leases).await;
        }
        world.create([0]).await;
        let broker = world.start().await.broker;
        let job = broker.subscribe(latest().stop_at_tip()).await.unwrap();
        // Without a creation time, the row looks like that of an unread shard of this stream.
        let ended = job.map_ok(Delivery::ack).try_collect::<()>().await.and(broker.shutdown().await.map(drop));
        assert!(matches!((&ended, has_creation_time), (Ok(()), true) | (Err(KinesisError::ShardGone { .. }), false)));
        world.add(Some(0), [1, 2]).await;
        assert_eq!(serve(&world, true).await, 2 * BACKLOG, "creation time: {has_creation_time}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_that_acknowledges_before_it_writes_gets_its_records_in_one_of_two_runs() {
    for is_tolerant in [true, false] {
        let world = stopped(1, false).await;
        world.create(0..2).await;
        let mut written = 0;
        for _ in 0..2 {
            let broker = world.start().await.broker;
            let stream = if is_tolerant { latest() } else { with_errors() };
            let records = broker.subscribe(stream.stop_at_tip()).await.unwrap();
            written += records.map_ok(Delivery::ack).try_fold(0, async |rows, ()| Ok(rows + 1)).await.unwrap_or(0);
            // A run that has ended at the error is incomplete.
            _ = broker.shutdown().await;
        }
        assert_eq!(written, 2 * BACKLOG, "tolerant: {is_tolerant}");
    }
}

//! Jobs over ranges of time, which follow or overlap each other. Each shard gets a record every second.

use std::{cell::RefCell, collections::BTreeSet, io, ops::Range};

use kinesis_stream::{Held, LeaseStore, MemoryLeaseStore, Take, Write, prelude::*};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    lineage::{Lineage, NEVER, arrival},
    millis, seconds,
    service::{START, live},
    wrapper::Wrapper,
};

fn kinesis(shards: usize) -> Lineage {
    Lineage::new(1, [vec![(0..NEVER, &[][..]); shards]])
}

fn at(second: u64) -> KinesisPosition {
    KinesisPosition::timestamp(i64::try_from((START + second) * 1_000).unwrap())
}

fn range(times: &Range<u64>) -> KinesisStream {
    live().start_at(at(times.start)).stop_at(at(times.end))
}

/// Returns the result, and the arrival times of the handled records.
#[expect(clippy::future_not_send, reason = "no test spawns it")]
async fn backfill(broker: ConnectedKinesisBroker, times: &Range<u64>) -> (Result<(), KinesisError>, BTreeSet<u64>) {
    let handled = RefCell::new(BTreeSet::new());
    let store = async |record: &Delivery| {
        sleep(seconds(5)).await;
        handled.borrow_mut().insert(arrival(record));
        io::Result::Ok(())
    };
    let result = async { broker.subscribe(range(times)).await?.handle(32, store).await }.await;
    (result.and(broker.shutdown().await.map(drop)), handled.into_inner())
}

// R6, B6
#[tokio::test(start_paused = true)]
async fn a_backfill_that_overlaps_another_fails_and_leaves_it_its_whole_range() {
    for shards in [1, 4] {
        for [earlier, later] in [[500..900, 100..400], [100..400, 500..900]] {
            let (kinesis, leases) = (kinesis(shards), MemoryLeaseStore::new());
            let (first, second) =
                tokio::join!(async { backfill(kinesis.connect(1_000, leases.clone()).await, &earlier).await }, async {
                    backfill(kinesis.connect(1_005, leases.clone()).await, &later).await
                },);
            let error = second.0.expect_err("the second run cannot have read its range");
            assert!(matches!(error, KinesisError::Invalid { .. }) && error.to_string().contains("start_at"), "{error}");
            assert_eq!(second.1, BTreeSet::new());
            first.0.unwrap();
            assert_eq!(first.1, earlier.collect());
        }
    }
}

// R6, B6
#[tokio::test(start_paused = true)]
async fn a_backfill_after_a_killed_one_reads_its_range_even_if_the_lease_store_fails_meanwhile() {
    for outage in [0, 8, 30] {
        let (kinesis, leases) = (kinesis(2), MemoryLeaseStore::new());
        backfill(kinesis.connect(1_000, leases.clone()).await, &(500..900)).await.0.unwrap();
        for row in leases.leases("default", "quakes").await.unwrap() {
            leases.take(&Take::new(row.key.clone(), "killed").with_seen(Some(row.seen()))).await.unwrap();
        }
        let from = Instant::now() + seconds(2);
        let failing = Wrapper::new(leases).fail_reads(from..from + seconds(outage));
        let (result, handled) = backfill(kinesis.connect(kinesis.now(), failing).await, &(100..400)).await;
        result.unwrap();
        assert_eq!(handled, (100..400).collect(), "after an outage of {outage} s");
    }
}

// L7, B6
#[tokio::test(start_paused = true)]
async fn shutdown_reports_a_failed_range_unless_a_later_subscription_has_finished_it() {
    let resumed = live().stop_at(at(100));
    for (next, is_finished) in [(range(&(100..200)), false), (range(&(0..100)), true), (resumed, true)] {
        let broker = kinesis(1).connect(1_000, MemoryLeaseStore::new()).await;
        for (job, fails) in [(range(&(0..100)), true), (next, false)] {
            let records = broker.subscribe(job).await.unwrap();
            let ended = records.try_for_each_concurrent(32, async |record| {
                if fails && arrival(&record) == 50 {
                    sleep(seconds(10)).await;
                    record.nack();
                } else {
                    record.ack();
                }
                Ok(())
            });
            ended.await.unwrap();
        }
        match broker.shutdown().await {
            Ok(_) => assert!(is_finished),
            Err(error) => assert!(!is_finished && matches!(error, KinesisError::Incomplete { .. }), "{error}"),
        }
    }
}

// B6
#[tokio::test(start_paused = true)]
async fn a_job_that_ends_in_a_step_retries_a_lookup_that_times_out_at_its_end() {
    for limit in [3, 5, 60] {
        let broker = kinesis(1).connect(1_000, MemoryLeaseStore::new()).await;
        let rows = RefCell::new(BTreeSet::new());
        let records = broker.subscribe(range(&(0..100))).await.unwrap();
        let written = records
            .map(async |record| {
                let record = record?;
                let hangs = arrival(&record) == 50 && record.attempt() == 1;
                match timeout(seconds(limit), sleep(if hangs { seconds(NEVER) } else { millis(20) })).await {
                    Ok(()) => return Ok::<_, KinesisError>(Some(record)),
                    Err(error) => record.nack_because(error),
                }
                Ok(None)
            })
            .buffer_unordered(64)
            .try_filter_map(future::ok)
            .try_chunks_timeout(500, millis(50))
            .process_chunks(async |chunk| {
                rows.borrow_mut().extend(chunk.deliveries().iter().map(arrival));
                io::Result::Ok(())
            });
        written.await.unwrap_or_else(|error| panic!("with a timeout of {limit} s: {error}"));
        assert_eq!(rows.into_inner(), (0..100).collect());
    }
}

// B6
#[tokio::test(start_paused = true)]
async fn a_missed_deadline_names_a_lease_store_that_has_failed_from_the_start() {
    for deadline in [5, 45] {
        let now = Instant::now();
        let failing = Wrapper::new(MemoryLeaseStore::new()).fail_reads(now..now + seconds(NEVER));
        let broker = kinesis(1).connect(1_000, failing).await;
        let records = broker.subscribe(range(&(0..100)).deadline(seconds(deadline))).await.unwrap();
        let error = records.handle(1, async |_| io::Result::Ok(())).await.unwrap_err().to_string();
        assert!(error.contains("deadline") && error.contains("the lease store failed"), "{error}");
    }
}

// R6, B6
#[tokio::test(start_paused = true)]
async fn a_backfill_is_not_kept_from_a_shard_that_a_dead_instance_has_asked_for() {
    let (kinesis, leases) = (kinesis(1), MemoryLeaseStore::new());
    backfill(kinesis.connect(1_000, leases.clone()).await, &(500..900)).await.0.unwrap();
    let row = leases.leases("default", "quakes").await.unwrap().remove(0);
    let take = Take::new(row.key.clone(), "stopped").with_seen(Some(row.seen()));
    let Write::Applied(row) = leases.take(&take).await.unwrap() else { panic!("the lease is free") };
    assert_eq!(leases.ask(&row.key, row.seen(), "killed").await.unwrap(), Write::Applied(()));
    assert_eq!(leases.release(&Held::new(row.key, "stopped", row.epoch)).await.unwrap(), Write::Applied(()));
    let (result, handled) = backfill(kinesis.connect(5_000, leases).await, &(100..400)).await;
    result.unwrap();
    assert_eq!(handled, (100..400).collect());
}

// L7
#[tokio::test(start_paused = true)]
async fn shutdown_does_not_repeat_the_error_of_a_range_that_the_program_has_retried() {
    let broker = kinesis(1).connect(1_000, MemoryLeaseStore::new()).await;
    let store = async |_: &Delivery| {
        sleep(seconds(1)).await;
        io::Result::Ok(())
    };
    let hurried = broker.subscribe(range(&(0..100)).deadline(seconds(10))).await.unwrap();
    assert!(matches!(hurried.handle(1, store).await, Err(KinesisError::Incomplete { .. })));
    broker.subscribe(range(&(0..110))).await.unwrap().handle(1, store).await.unwrap();
    broker.shutdown().await.unwrap();
}

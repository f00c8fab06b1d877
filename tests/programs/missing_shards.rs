//! Programs that meet an expired shard, or a shard without a lease row.

use kinesis_stream::{Checkpoint, LeaseStore, MemoryLeaseStore, prelude::*};
use kinesis_stream_support::Op;
use serde_json::{Value, json};
use tokio::time::{Duration, Instant, sleep, timeout};

use crate::{
    lineage::{Lineage, NEVER, arrival},
    millis,
    retention::{ARN, DAY},
    seconds,
    service::{self, Response, START},
    wrapper::Wrapper,
};

fn latest() -> KinesisStream {
    service::live().initial_position(KinesisPosition::latest())
}

/// Runs a job that exits at an error, or after five idle seconds. Returns how many records it has acknowledged.
async fn run_job(kinesis: &Lineage, at: u64, leases: &MemoryLeaseStore) -> Result<usize, KinesisError> {
    let broker = kinesis.connect(at, leases.clone()).await;
    let mut records = broker.subscribe(latest()).await?;
    let mut count = 0;
    while let Ok(Some(record)) = timeout(seconds(5), records.next()).await {
        record?.ack();
        count += 1;
    }
    broker.shutdown().await.unwrap();
    Ok(count)
}

#[tokio::test(start_paused = true)]
async fn a_short_job_reads_the_children_of_an_expired_shard_and_its_other_shard() {
    // Shard 0 splits, and expires unread. Shard 1 stays open, and its checkpoint does not expire.
    let shards = vec![(0..1_000, &[][..]), (0..NEVER, &[]), (1_000..NEVER, &[0]), (1_000..NEVER, &[0])];
    let (kinesis, leases) = (Lineage::new(12 * 3_600, [shards]), MemoryLeaseStore::new());
    assert_eq!(run_job(&kinesis, 100, &leases).await.unwrap(), 0);
    // Each open shard has two records.
    assert_eq!(run_job(&kinesis, DAY + 2_000, &leases).await.unwrap(), 6);
}

#[tokio::test(start_paused = true)]
async fn a_shard_whose_row_was_deleted_keeps_its_backlog() {
    let shards = vec![(0..NEVER, &[][..]), (0..NEVER, &[])];
    let (kinesis, leases) = (Lineage::new(100, [shards]), MemoryLeaseStore::new());
    assert_eq!(run_job(&kinesis, 1_010, &leases).await.unwrap(), 0);
    let row = leases.leases("default", "quakes").await.unwrap().remove(0);
    leases.delete(&row.key, row.seen()).await.unwrap();
    assert_eq!(run_job(&kinesis, 2_010, &leases).await.unwrap(), 20);
}

/// Runs a service for `length` seconds. Returns its errors, and the shard and arrival time of each record.
async fn serve(
    kinesis: &Lineage,
    at: u64,
    length: u64,
    leases: impl LeaseStore,
) -> Vec<Result<(String, u64), KinesisError>> {
    let broker = kinesis.connect(at, leases).await;
    let records = broker.subscribe(latest().yield_handled_errors()).await.unwrap().take_until(sleep(seconds(length)));
    let items = records.map_ok(|record| {
        let seen = (record.shard().to_string(), arrival(&record));
        record.ack();
        seen
    });
    let items = items.collect().await;
    broker.shutdown().await.unwrap();
    items
}

/// Shard 0 splits, and expires unread. Shard 1 stays open, and its checkpoint does not expire.
async fn with_an_expired_shard() -> (Lineage, MemoryLeaseStore) {
    let shards = vec![(0..1_000, &[][..]), (0..NEVER, &[]), (1_000..NEVER, &[0]), (1_000..NEVER, &[0])];
    let (kinesis, leases) = (Lineage::new(12 * 3_600, [shards]), MemoryLeaseStore::new());
    serve(&kinesis, 100, 5, leases.clone()).await;
    (kinesis, leases)
}

fn is_gone<T>(item: &Result<T, KinesisError>) -> bool {
    matches!(item, Err(KinesisError::ShardGone { .. }))
}

#[tokio::test(start_paused = true)]
async fn shard_gone_precedes_the_records_of_the_children() {
    let (kinesis, leases) = with_an_expired_shard().await;
    let items = serve(&kinesis, DAY + 2_000, 30, leases).await;
    let before = &items[..items.iter().position(is_gone).unwrap()];
    assert_eq!(before.iter().flatten().filter(|(shard, _)| !shard.ends_with('1')).count(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_service_that_restarts_after_five_seconds_still_gets_shard_gone() {
    let (kinesis, leases) = with_an_expired_shard().await;
    let mut items = serve(&kinesis, DAY + 2_000, 5, leases.clone()).await;
    items.extend(serve(&kinesis, DAY + 2_020, 60, leases).await);
    assert_eq!(items.iter().filter(|item| is_gone(item)).count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_new_fleet_on_a_resharded_stream_gets_no_old_records() {
    let children = [&[0][..], &[0], &[1], &[1]].map(|parent| (1_000..NEVER, parent));
    let kinesis = Lineage::new(100, [[vec![(0..1_000, &[][..]); 2], children.into()].concat()]);
    let leases = Wrapper::new(MemoryLeaseStore::new()).throttle_takes(&['4', '5'], seconds(10_015));
    let instances = [10_010, 10_011, 10_013].map(|at| serve(&kinesis, at, 15, leases.clone()));
    assert_eq!(future::join_all(instances).await.iter().flatten().flatten().count(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_later_child_does_not_inherit_the_time_of_an_unfinished_first_start() {
    let shards = [vec![(0..10_050, &[][..])], vec![(0..NEVER, &[]); 5], vec![(10_050..NEVER, &[0]); 2]];
    let (kinesis, table) = (Lineage::new(100, [shards.concat()]), MemoryLeaseStore::new());
    let leases = Wrapper::new(table.clone()).throttle_takes(&['4', '5'], seconds(10_020));
    future::join_all([(10_010, 30), (10_017, 50)].map(|(at, length)| serve(&kinesis, at, length, leases.clone())))
        .await;
    // Once that time has expired, a restart would report `CheckpointLost`.
    let child = table.leases("default", "quakes").await.unwrap().pop().unwrap();
    assert_eq!(child.checkpoint, Some(Checkpoint::Since(0)), "{child:?}");
}

#[tokio::test(start_paused = true)]
async fn a_child_does_not_inherit_the_time_of_a_first_start_that_ended_early() {
    let shards = [vec![(0..15_050, &[][..])], vec![(0..NEVER, &[]); 5], vec![(15_050..NEVER, &[0]); 2]];
    let (kinesis, table) = (Lineage::new(100, [shards.concat()]), MemoryLeaseStore::new());
    let leases = Wrapper::new(table.clone()).throttle_takes(&['4', '5'], seconds(10_020));
    serve(&kinesis, 10_010, 6, leases.clone()).await;
    serve(&kinesis, 15_060, 15, leases).await;
    let child = table.leases("default", "quakes").await.unwrap().pop().unwrap();
    assert_eq!(child.checkpoint, Some(Checkpoint::Since(0)), "{child:?}");
}

/// One open shard with one record. Its parent has expired, and `lookup` is the answer to a request for its iterator.
/// Returns how many seconds a subscription waits for that record.
async fn wait_below_an_expired_parent(round_trip: Duration, lookup: Response) -> u64 {
    let client = service::client(Instant::now(), move |op, request: Value| {
        let lookup = lookup.clone();
        Box::pin(async move {
            sleep(round_trip).await;
            let body = match op {
                Op::GetShardIterator if request["ShardId"] == "shardId-000000000000" => return lookup,
                Op::GetShardIterator => json!({ "ShardIterator": "first" }),
                Op::GetRecords => {
                    let record = json!({
                        "SequenceNumber": "5", "ApproximateArrivalTimestamp": START,
                        "PartitionKey": "key", "Data": "YWJj",
                    });
                    let records = Vec::from_iter((request["ShardIterator"] == "first").then_some(record));
                    json!({ "Records": records, "MillisBehindLatest": 0, "NextShardIterator": "tip" })
                }
                Op::ListShards => json!({ "Shards": [{
                    "ShardId": "shardId-000000000001",
                    "ParentShardId": "shardId-000000000000",
                    "HashKeyRange": { "StartingHashKey": "0", "EndingHashKey": u128::MAX.to_string() },
                    "SequenceNumberRange": { "StartingSequenceNumber": "1" },
                }] }),
                _ => json!({ "StreamDescriptionSummary": {
                    "StreamName": "quakes", "StreamARN": ARN, "StreamStatus": "ACTIVE", "RetentionPeriodHours": 24,
                    "StreamCreationTimestamp": START - 9 * DAY, "OpenShardCount": 1,
                } }),
            };
            (200, body)
        })
    });
    let broker = service::broker(client, MemoryLeaseStore::new()).connect().await.unwrap();
    let began = Instant::now();
    let mut records = broker.subscribe(service::live().yield_handled_errors()).await.unwrap();
    let record = timeout(seconds(60), records.next()).await.unwrap().unwrap().unwrap();
    assert_eq!(record.shard().as_str(), "shardId-000000000001");
    began.elapsed().as_secs()
}

// H6
#[tokio::test(start_paused = true)]
async fn on_a_line_too_slow_for_lookups_the_child_of_an_expired_parent_starts_after_the_second_listing() {
    let not_found = service::error(400, "ResourceNotFoundException", "no such shard");
    let wait = wait_below_an_expired_parent(millis(2_100), not_found).await;
    // The listings are 10 s apart, and the start needs up to six more calls.
    assert!((10..24).contains(&wait), "{wait} s");
}

// H6
#[tokio::test(start_paused = true)]
async fn a_failed_lookup_delays_a_child_until_the_second_listing_only_if_a_retry_could_help() {
    for (status, kind, expected) in [(400, "InvalidArgumentException", 0..1), (500, "InternalFailure", 10..12)] {
        let wait = wait_below_an_expired_parent(millis(10), service::error(status, kind, "")).await;
        assert!(expected.contains(&wait), "{kind}: {wait} s");
    }
}

//! Many partitions, many shards, and a store that is slow or denies.

use std::{
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use kinesis_stream::{
    Health,
    archive::{
        Archive, Files, JsonLines,
        object_store::{ObjectMeta, ObjectStore, memory::InMemory},
    },
    payload,
    prelude::*,
    testing::{self, Verdict},
};
use kinesis_stream_support::{Emulator, chain, scaled};
use tokio::time::{sleep, timeout};

use super::{
    FIRST_CLAIM, FIRST_COMMIT, Job, finish, spawn,
    store::{Fault, FaultyStore},
    two_files,
};
use crate::wire::{PATIENCE, hiding, reading};

async fn published(bucket: &InMemory) -> Vec<ObjectMeta> {
    bucket.list(Some(&"data".into())).try_collect().await.unwrap()
}

/// Each record is one number, and the shards take turns.
pub(super) fn on_shards(shards: u64, records: u64) -> impl Iterator<Item = testing::TestRecord> {
    (0..records).map(move |n| testing::delivery(n.to_string()).shard(format!("shardId-{:012}", n % shards)))
}

#[tokio::test(start_paused = true)]
async fn thousands_of_partitions_get_one_file_each() {
    // Each partition gets a second record after all others have had their first.
    let count = scaled(6_000, 12_000);
    for tenants in scaled(vec![3_000], vec![600, 3_000]) {
        let bucket = Arc::<InMemory>::default();
        let archive = Archive::new(Arc::clone(&bucket) as _, "");
        let (records, _) = testing::subscription(on_shards(1, count)).stream(archive.resume("events")).await;
        let tenant = move |n: &Delivery<u64>| (n.payload() % tenants).to_string();
        let files = Files::new(JsonLines::plain).partition_by("tenant", tenant).time_by(|_| UNIX_EPOCH);
        spawn(records, archive, files).await.unwrap().unwrap();
        assert_eq!(published(&bucket).await.len() as u64, tenants);
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_shard_of_a_slow_upload_waits() {
    assert_eq!(with_a_slow_upload(Files::new(JsonLines::plain).max_bytes(1)).await, 440);
    // Two folds of the slow shard would fill this bound.
    let by_number = Files::new(JsonLines::plain).partition_by("n", |n: &Delivery<u64>| n.payload().to_string());
    assert_eq!(with_a_slow_upload(by_number.max_total_bytes(20 << 10).max_wait(Duration::from_secs(5))).await, 440);
}

/// Returns the number of files.
async fn with_a_slow_upload(files: Files<u64, JsonLines>) -> usize {
    let bucket = Arc::<InMemory>::default();
    let store = FaultyStore::new(&bucket, Fault::Pause, FIRST_COMMIT.start);
    let archive = Archive::new(Arc::clone(&store) as _, "");
    let alone = on_shards(1, 40).collect::<Vec<_>>();
    let others = (0..400).map(|n| testing::delivery(n.to_string()).shard("shardId-000000000001"));
    let stream = archive.resume("events");
    let (records, verdicts) = testing::subscription(alone.into_iter().chain(others)).stream(stream).await;
    // The other shard begins once the upload hangs.
    let other = "shardId-000000000001";
    let pauser = records.pauser();
    pauser.pause_shard(other);
    let running = spawn(records, archive, files);
    sleep(Duration::from_secs(1)).await;
    pauser.resume_shard(other);
    sleep(Duration::from_secs(20)).await;
    let acked = |verdicts: &[Verdict]| verdicts.iter().filter(|verdict| **verdict == Verdict::Acked).count();
    assert_eq!((acked(&verdicts.all()[..40]), acked(&verdicts.all()[40..])), (0, 400));
    store.resume.notify_one();
    running.await.unwrap().unwrap();
    published(&bucket).await.len()
}

// X2
#[tokio::test]
async fn a_denial_becomes_lasting_and_an_outage_does_not() {
    let kinesis = Emulator::start();
    let case = async |(fault, from): (Fault, usize)| {
        let job = Job::new(&kinesis, 1, 0..20).await;
        let (archive, store) = job.faulty(fault, from);
        let stream = archive.resume(hiding(&job.stream).stop_at_tip().patience(Duration::from_secs(1)));
        let records = reading(&kinesis, &kinesis_stream::MemoryLeaseStore::new(), stream).await;
        let (stats, (lasting, mut told)) = (records.stats_handle(), tokio::sync::mpsc::unbounded_channel());
        let numbers = records.split_each(payload::json_lines);
        let numbers =
            numbers.filter_map(move |item| future::ready(item.map_err(|error| lasting.send(error)).ok().map(Ok)));
        let running = tokio::spawn(async move { archive.write(numbers, two_files()).await });
        if fault == Fault::Outage {
            assert!(timeout(Duration::from_secs(4), told.recv()).await.is_err(), "{store}");
            assert!(!matches!(stats.snapshot().health(), Health::Denied { .. }), "{store}");
        } else {
            let error = timeout(PATIENCE, told.recv()).await.unwrap().unwrap();
            assert!(matches!(error, KinesisError::Lasting { .. }) && chain(&error).contains("injected"), "{error:?}");
            let Health::Denied { error, .. } = stats.snapshot().health() else { panic!("{store}") };
            assert!(chain(&error).contains("permissions"), "{store}: {}", chain(&error));
        }
        store.repair();
        finish(running).await;
        job.assert_holds(0..20, &store.to_string()).await;
    };
    let faults = [Fault::Deny, Fault::Outage].map(|fault| (fault, FIRST_CLAIM.start));
    future::join_all(faults.into_iter().chain([(Fault::DenyUploads, 0)]).map(case)).await;
}

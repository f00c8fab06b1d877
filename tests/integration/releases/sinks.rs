//! Exactly-once sinks resume where 0.1.3 and 0.1.4 left them. `postgres/format.rs` has the same for PostgreSQL.

use std::{collections::BTreeMap, convert::Infallible, fs, future::ready, sync::Arc};

use kinesis_stream::{
    EmbeddedLeaseStore, LeaseStore, MemoryLeaseStore, SinkPosition,
    archive::{Archive, Files, JsonLines},
    payload,
    prelude::*,
};
use tokio::time::timeout;

use super::{
    PATIENCE, bucket_with,
    fixed_stream::{self, Shards},
    items, json, objects, stored, table, unpacked,
};

const RELEASE: &str = "61715a1";

/// The shard and the number of a record in the fixed stream.
pub(crate) type RecordId = (usize, u64);

/// The records that the sink of the fixtures lacks. The README of the fixtures says why.
pub(crate) fn missing_from_the_sink() -> Vec<RecordId> {
    let resumes_at = [7, 7, 3, 1, 7];
    resumes_at.into_iter().enumerate().flat_map(|(shard, first)| (first..=7).map(move |n| (shard, n))).collect()
}

/// The records that the sinks of 0.1.4 lack.
pub(crate) const MISSING_BY_THE_MARKS: [RecordId; 5] = [(1, 7), (2, 4), (2, 5), (2, 6), (2, 7)];

/// What is delivered with these leases, to a sink with the positions that go with `file`.
async fn resumed(store: impl LeaseStore, release: &str, shards: usize, file: &str) -> Vec<RecordId> {
    let positions = json::<BTreeMap<String, Vec<SinkPosition>>>(release, "sink-positions.json").remove(file).unwrap();
    let (_server, broker) = fixed_stream::start(Shards::Open(shards), store).await;
    let stream = fixed_stream::job().resume_from(move |shard, _| {
        ready(Ok::<_, Infallible>(positions.iter().find(|position| *position.shard() == shard).cloned()))
    });
    delivered(broker, stream).await
}

pub(super) fn acked_json<T: serde::de::DeserializeOwned>(record: kinesis_stream::Delivery) -> T {
    let (record, acker) = record.json::<T>().unwrap().into_parts();
    acker.ack();
    record.into_payload()
}

/// The records of a bounded read, in ascending order.
pub(super) async fn delivered(broker: ConnectedKinesisBroker, stream: KinesisStream) -> Vec<RecordId> {
    let records = broker.subscribe(stream).await.unwrap().map_ok(acked_json::<RecordId>).try_collect::<Vec<_>>();
    let mut records = timeout(PATIENCE, records).await.unwrap().unwrap();
    records.sort_unstable();
    broker.shutdown().await.unwrap();
    records
}

// R14, Z1
#[tokio::test]
async fn the_marks_in_a_lease_file_say_where_a_sink_resumes() {
    let copy = unpacked(RELEASE, "leases.redb.gz");
    assert_eq!(
        resumed(EmbeddedLeaseStore::open(&copy).unwrap(), RELEASE, 5, "leases.redb.gz").await,
        missing_from_the_sink()
    );
    fs::remove_file(copy).unwrap();
}

// R14, Z1
#[tokio::test]
async fn the_marks_in_a_lease_table_say_where_a_sink_resumes() {
    let (_server, store) = table(items(RELEASE)).await;
    assert_eq!(resumed(store, RELEASE, 5, "dynamodb.json").await, missing_from_the_sink());
}

// Z1
#[tokio::test]
async fn a_lease_file_says_where_a_sink_began_and_which_records_had_no_rows() {
    let copy = unpacked("0.1.4", "leases.redb.gz");
    let store = EmbeddedLeaseStore::open(&copy).unwrap();
    assert_eq!(resumed(store, "0.1.4", 3, "leases.redb.gz").await, MISSING_BY_THE_MARKS);
    fs::remove_file(copy).unwrap();
}

/// The records that are added to an archive with these objects, which must all stay as they are.
pub(super) async fn archived(old: BTreeMap<String, Vec<u8>>, shards: Shards) -> Vec<RecordId> {
    let bucket = bucket_with(&old).await;
    let (_server, broker) = fixed_stream::start(shards, MemoryLeaseStore::new()).await;
    let archive = Archive::new(Arc::clone(&bucket) as _, "archive");
    let records = broker.subscribe(archive.resume(fixed_stream::job())).await.unwrap();
    let records = records.tolerant_with(move |error| shards.assert_expected(error));
    let writing = archive.write(records.decode_each(payload::json::<RecordId>), Files::new(JsonLines::plain));
    timeout(PATIENCE, writing).await.unwrap().unwrap();

    let mut new = objects(&bucket).await;
    for (path, content) in old {
        assert_eq!(new.remove(&path), Some(content), "{path}");
    }
    new.retain(|path, _| path.starts_with("archive/data/"));
    let mut added: Vec<RecordId> = new.values().flat_map(|content| payload::json_lines(content).unwrap()).collect();
    added.sort_unstable();
    added
}

// Z1
#[tokio::test]
async fn an_archive_says_where_its_shards_began_and_ended() {
    assert_eq!(archived(stored("0.1.4", "archive.json"), Shards::Open(3)).await, MISSING_BY_THE_MARKS);
}

#[tokio::test]
async fn an_interrupted_archive_publishes_its_last_commit_and_keeps_its_hive_names() {
    let old = stored(RELEASE, "archive.json");
    let bucket = bucket_with(&old).await;
    let (_server, broker) = fixed_stream::start(Shards::Open(2), MemoryLeaseStore::new()).await;
    let archive = Archive::new(Arc::clone(&bucket) as _, "archive");
    let records = broker.subscribe(archive.resume(fixed_stream::job())).await.unwrap();
    let files = Files::new(JsonLines::plain).partition_by("city", |_| "München".to_owned()).daily("day");
    timeout(PATIENCE, archive.write(records.decode_each(payload::json::<RecordId>), files)).await.unwrap().unwrap();

    let mut new = objects(&bucket).await;
    let (staged, kept): (BTreeMap<_, _>, BTreeMap<_, _>) =
        old.into_iter().partition(|(path, _)| path.starts_with("archive/_staging/"));
    let commit = "000000000003-212bbb15f9c4471483936cc47257d843";
    for (index, city) in ["__HIVE_DEFAULT_PARTITION__", "München", "a%2Fb"].into_iter().enumerate() {
        let published =
            format!("archive/data/city={city}/day=2026-01-01/shardId-000000000000-{commit}-{index}.parquet");
        let upload = &staged[&format!("archive/_staging/shardId-000000000000/{commit}-{index}")];
        assert_eq!(new.get(&published), Some(upload), "{published}");
        new.retain(|path, _| *path != published || kept.contains_key(path));
    }
    for (path, content) in kept {
        assert_eq!(new.remove(&path), Some(content), "{path}");
    }
    let mut added = Vec::new();
    for (path, content) in new.iter().filter(|(path, _)| !path.starts_with("archive/_log/")) {
        assert!(path.starts_with("archive/data/city=München/day=2026-01-01/"), "{path}");
        added.extend(payload::json_lines::<RecordId>(content).unwrap());
    }
    assert_eq!(added, [(0, 7), (1, 4), (1, 5), (1, 6), (1, 7)]);
}

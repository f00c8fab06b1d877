//! Files in object storage, exactly once.

mod limits;
mod settings;
mod store;

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use kinesis_stream::{
    Bytes, MemoryLeaseStore,
    archive::{
        Archive, Encoder, Files, JsonLines,
        object_store::{ObjectStore, ObjectStoreExt, memory::InMemory, path::Path},
    },
    payload,
    prelude::*,
    testing,
};
use kinesis_stream_support::{Emulator, chain, scaled, unique};
use serde_json::{Value, json, value::RawValue};
use tokio::{task::JoinHandle, time::timeout};

use self::store::{Fault, FaultyStore};
use crate::wire::{PATIENCE, eventually, hiding, item, quick, reading, rows};

/// The writes of a claim are its entry, the check of conditional puts, and the entry that says where the shard began.
const FIRST_CLAIM: Range<usize> = 0..3;
/// The writes of a commit by `two_files` are two uploads, the entry and two copies.
const FIRST_COMMIT: Range<usize> = 3..8;
const LOG: &str = "_log/shardId-000000000000";

/// A stream of numbers, and the bucket of its archive.
struct Job<'a> {
    kinesis: &'a Emulator,
    stream: String,
    bucket: Arc<InMemory>,
}

type Running = JoinHandle<Result<(), KinesisError>>;

impl<'a> Job<'a> {
    async fn new(kinesis: &'a Emulator, shards: u32, numbers: Range<u64>) -> Self {
        let job = Self { kinesis, stream: unique("numbers"), bucket: Arc::default() };
        kinesis.create_stream(&job.stream, shards).await;
        job.publish(numbers).await;
        job
    }

    /// Two numbers make a record.
    async fn publish(&self, numbers: Range<u64>) {
        let records = numbers.step_by(2).map(|n| (n.to_string(), format!("{n}\n{}", n + 1)));
        self.kinesis.put_all(&self.stream, records).await;
    }

    fn archive(&self) -> Archive {
        Archive::new(Arc::clone(&self.bucket) as _, "")
    }

    fn faulty(&self, fault: Fault, nth: usize) -> (Archive, Arc<FaultyStore>) {
        let store = FaultyStore::new(&self.bucket, fault, nth);
        (Archive::new(Arc::clone(&store) as _, ""), store)
    }

    /// Each subscription has its own leases, so only the archive prevents duplicates.
    async fn subscribe(&self, archive: &Archive) -> Subscription {
        reading(self.kinesis, &MemoryLeaseStore::new(), archive.resume(hiding(&self.stream).stop_at_tip())).await
    }

    async fn run(&self, archive: Archive, files: Files<u64, JsonLines>) {
        finish(spawn(self.subscribe(&archive).await, archive, files)).await;
    }

    async fn objects(&self, folder: &str) -> BTreeMap<String, Bytes> {
        let (mut objects, mut listing) = (BTreeMap::new(), self.bucket.list(Some(&folder.into())));
        while let Some(object) = listing.try_next().await.unwrap() {
            let content = self.bucket.get(&object.location).await.unwrap().bytes().await.unwrap();
            objects.insert(object.location.to_string(), content);
        }
        objects
    }

    async fn put(&self, path: &str, content: impl Into<Bytes> + Send) {
        self.bucket.put(&Path::parse(path).unwrap(), content.into().into()).await.unwrap();
    }

    async fn assert_holds(&self, expected: Range<u64>, case: &str) {
        let mut archived: Vec<_> = self.objects("data").await.values().flat_map(numbers).collect();
        archived.sort_unstable();
        assert_eq!(archived, expected.collect::<Vec<_>>(), "{case}");
        assert_eq!(self.objects("_staging").await, BTreeMap::new(), "{case}");
    }
}

fn numbers(file: &Bytes) -> Vec<u64> {
    payload::json_lines(&payload::decompress(file).unwrap()).unwrap()
}

fn spawn(records: Subscription, archive: Archive, files: Files<u64, JsonLines>) -> Running {
    tokio::spawn(async move { archive.write(records.split_each(payload::json_lines), files).await })
}

async fn finish(running: Running) {
    timeout(PATIENCE, running).await.expect("the archive ends in time").unwrap().unwrap();
}

/// Commits a file of even and a file of odd numbers every few records.
fn two_files() -> Files<u64, JsonLines> {
    let files = Files::new(JsonLines::plain).partition_by("odd", |n: &Delivery<u64>| (n.payload() % 2).to_string());
    files.time_by(|_| UNIX_EPOCH).max_bytes(9)
}

#[tokio::test]
async fn a_failure_at_any_write_loses_and_repeats_nothing() {
    let kinesis = Emulator::start();
    let case = async |(fault, nth)| {
        let job = Job::new(&kinesis, 1, 0..20).await;
        let (archive, store) = job.faulty(fault, nth);
        job.run(archive, two_files()).await;
        assert!(store.was_hit());
        job.assert_holds(0..20, &store.to_string()).await;
    };
    let faults = [Fault::Fail, Fault::ApplyThenFail, Fault::ApplyTwice, Fault::DropCopy].into_iter();
    let cases = faults.flat_map(|fault| FIRST_CLAIM.chain(FIRST_COMMIT).map(move |nth| (fault, nth)));
    // A third of the cases has each fault and each write.
    future::join_all(cases.step_by(scaled(3, 1)).map(case)).await;
}

// Z2
#[tokio::test]
async fn an_owner_that_is_paused_or_dies_at_any_write_adds_no_duplicate() {
    let kinesis = Emulator::start();
    let case = async |(nth, dies): (usize, bool)| {
        let job = Job::new(&kinesis, 1, 0..20).await;
        let (archive, store) = job.faulty(Fault::Pause, nth);
        let old = spawn(job.subscribe(&archive).await, archive, two_files());
        eventually("the old owner is paused", async || store.was_hit()).await;
        if dies {
            old.abort();
        }
        job.run(job.archive(), Files::new(JsonLines::gzip)).await;
        if !dies {
            store.resume.notify_one();
            finish(old).await;
        }
        job.assert_holds(0..20, &format!("{store}, dies: {dies}")).await;
    };
    let cases = FIRST_CLAIM.chain(FIRST_COMMIT).flat_map(|nth| [(nth, false), (nth, true)]);
    // The small size has each write once, with a death and a pause in turn.
    let cases = cases.filter(|&(nth, dies)| scaled(dies == nth.is_multiple_of(2), true));
    future::join_all(cases.map(case)).await;
}

#[tokio::test]
async fn a_hand_over_and_a_close_commit_the_open_files() {
    let (kinesis, leases) = (Emulator::start(), MemoryLeaseStore::new());
    let job = Job::new(&kinesis, 2, 0..4_000).await;
    let (seen, mut count) = tokio::sync::watch::channel(0);
    let start = async || {
        let (archive, seen) = (job.archive(), seen.clone());
        let records = reading(&kinesis, &leases, archive.resume(hiding(&job.stream))).await;
        let files = Files::new(JsonLines::zstd).max_wait(Duration::MAX).time_by(move |_| {
            seen.send_modify(|count| *count += 1);
            UNIX_EPOCH
        });
        (records.closer(), spawn(records, archive, files))
    };
    let first = start().await;
    timeout(PATIENCE, count.wait_for(|count| *count >= 4_000)).await.unwrap().unwrap();
    job.assert_holds(0..0, "the files are open").await;
    let second = start().await;
    eventually("a shard has moved", async || rows(&leases, &job.stream).await.values().any(|row| row.epoch > 1)).await;
    eventually("its file is committed", async || !job.objects("data").await.is_empty()).await;
    for (closer, running) in [second, first] {
        closer.close().await;
        finish(running).await;
    }
    job.assert_holds(0..4_000, "both have closed").await;
}

#[tokio::test]
async fn files_roll_by_size_at_whole_records_and_by_time() {
    let kinesis = Emulator::start();
    let job = Job::new(&kinesis, 1, 0..8).await;
    let files = || Files::new(JsonLines::plain).time_by(|_| UNIX_EPOCH).max_bytes(5);
    job.run(job.archive(), files()).await;
    job.publish(8..10).await;
    let archive = job.archive();
    let records = reading(&kinesis, &MemoryLeaseStore::new(), archive.resume(hiding(&job.stream))).await;
    let _running = spawn(records, archive, files().max_wait(Duration::from_millis(10)));
    eventually("the last file is committed", async || job.objects("data").await.len() >= 3).await;
    assert_eq!(job.objects("data").await.into_values().collect::<Vec<_>>(), ["0\n1\n2\n3\n", "4\n5\n6\n7\n", "8\n9\n"]);
}

#[tokio::test]
async fn the_open_files_of_a_shard_are_bounded() {
    let kinesis = Emulator::start();
    let job = Job::new(&kinesis, 1, 0..600).await;
    let files = Files::new(JsonLines::plain).partition_by("n", |n: &Delivery<u64>| n.payload().to_string());
    job.run(job.archive(), files.max_files(501)).await;
    let files = |entry: Bytes| payload::json::<Value>(&entry).unwrap()["files"].as_array().unwrap().len();
    assert_eq!(job.objects(LOG).await.into_values().map(files).collect::<Vec<_>>(), [0, 0, 502, 98]);
}

#[tokio::test]
async fn partitions_are_escaped_and_an_impossible_folder_rejects_its_record() {
    let kinesis = Emulator::start();
    let job = Job::new(&kinesis, 1, 0..8).await;
    let tenants = ["../../_log", "", &"x".repeat(250), &"/".repeat(90), "a", "a", "ä =%#1\\\n", "ok"].map(String::from);
    let hours = [0, 1, 0, 0, 100_000_000, 100_000_000, 23, 24];
    let index = |n: &Delivery<u64>| usize::try_from(*n.payload()).unwrap();
    let files = Files::new(JsonLines::gzip)
        .partition_by("a/b", move |n| tenants[index(n)].clone())
        .time_by(move |n| UNIX_EPOCH + Duration::from_secs(hours[index(n)] * 3_600 + 3_599));
    let archive = job.archive();
    let stream = archive.resume(hiding(&job.stream).stop_at_tip().dead_letter("bad").dead_letter_if_missing(1));
    finish(spawn(reading(&kinesis, &MemoryLeaseStore::new(), stream).await, archive, files)).await;
    let objects = job.objects("data").await;
    let folders: Vec<_> =
        objects.iter().map(|(path, file)| (path.rsplit_once('/').unwrap().0, numbers(file))).collect();
    let expected = [
        ("data/a%2Fb=..%2F..%2F_log/date=1970-01-01/hour=00", vec![0]),
        ("data/a%2Fb=__HIVE_DEFAULT_PARTITION__/date=1970-01-01/hour=01", vec![1]),
        ("data/a%2Fb=ok/date=1970-01-02/hour=00", vec![7]),
        ("data/a%2Fb=ä%20%3D%25%231%5C%0A/date=1970-01-01/hour=23", vec![6]),
    ];
    assert_eq!(folders, expected);
    assert_eq!(kinesis.records("bad", "shardId-000000000000").await.len(), 2);
}

// B3
#[tokio::test(start_paused = true)]
async fn a_test_subscription_with_dead_letters_needs_no_check_for_an_archive() {
    let bucket = Arc::new(InMemory::new());
    let archive = Archive::new(Arc::clone(&bucket) as _, "");
    let stream = archive.resume(KinesisStream::reliable("orders").dead_letter("bad"));
    let (records, verdicts) = testing::subscription(["1", "two", "3"]).stream(stream).await;
    finish(spawn(records, archive, Files::new(JsonLines::plain).no_time_folders())).await;
    let files: Vec<_> = bucket.list(Some(&"data".into())).try_collect().await.unwrap();
    let ([file], [letter]) = (&files[..], &verdicts.dead_letters()[..]) else { panic!("{files:?}") };
    assert_eq!(numbers(&bucket.get(&file.location).await.unwrap().bytes().await.unwrap()), [1, 3]);
    assert_eq!(letter.record().payload(), "two");
}

#[tokio::test(start_paused = true)]
async fn json_lines_has_one_line_for_each_item_that_it_accepts() {
    let formats = [
        (JsonLines::plain(), "jsonl", b'['),
        (JsonLines::gzip(), "jsonl.gz", 0x1f),
        (JsonLines::zstd(), "jsonl.zst", 0x28),
    ];
    let (delivery, long) = (|| testing::delivery("").build().0, "x".repeat(300_000));
    for (mut file, extension, first_byte) in formats {
        assert_eq!(Encoder::<u8>::extension(&file), extension);
        assert_eq!(file.add(&delivery().map(|_| RawValue::from_string("[1,\r\n2.50]".into()).unwrap())).unwrap(), 11);
        file.add(&delivery().map(|_| &long)).unwrap();
        let refused = file.add(&delivery().map(|_| BTreeMap::from([((1, 2), 3)]))).unwrap_err();
        assert_eq!(refused.to_string(), "cannot encode the item as JSON: key must be a string");
        file.add(&delivery().map(|_| "a\nb")).unwrap();
        let content = Encoder::<u8>::finish(file).unwrap();
        assert_eq!(content[0], first_byte);
        assert_eq!(payload::decompress(&content).unwrap(), format!("[1,  2.50]\n\"{long}\"\n\"a\\nb\"\n"));
    }
}

#[tokio::test]
async fn a_long_log_resumes_after_older_entries_and_files_have_expired() {
    let kinesis = Emulator::start();
    let job = Job::new(&kinesis, 1, 0..10).await;
    job.run(job.archive(), two_files()).await;
    let (_, last) = job.objects(LOG).await.pop_last().unwrap();
    let job = Job { bucket: Arc::default(), ..job };
    job.put(&format!("{LOG}/000000000/000000000997.json"), last).await;
    for numbers in [10..20, 20..30] {
        job.publish(numbers).await;
        job.run(job.archive(), two_files()).await;
    }
    job.assert_holds(10..30, "expired").await;
    assert!(job.objects(LOG).await.contains_key(&format!("{LOG}/000000001/000000001000.json")));
}

#[tokio::test]
async fn an_archive_that_cannot_keep_its_promise_says_why() {
    let kinesis = Emulator::start();
    let job = Job::new(&kinesis, 1, 0..2).await;
    let assert_refused = async |archive: Archive, cause: &str| {
        let mut records = reading(&kinesis, &MemoryLeaseStore::new(), archive.resume(quick(&job.stream))).await;
        let error = item(&mut records).await.unwrap().unwrap_err();
        assert!(matches!(error, KinesisError::Resume { .. }) && chain(&error).contains(cause), "{}", chain(&error));
    };
    assert_refused(job.faulty(Fault::IgnoreConditions, 0).0, "ignores conditional puts").await;
    let entries = [
        (json!({"version": 2}), "it has version 2, and this release reads 1"),
        (json!({"version": 1}), "000000000009.json: it is malformed"),
        (json!({"version": 1, "id": "a", "stream": "other", "epoch": 1, "files": []}), "belongs to the stream other"),
    ];
    for (entry, cause) in entries {
        job.put(&format!("{LOG}/000000000/000000000009.json"), entry.to_string()).await;
        assert_refused(job.archive(), cause).await;
    }
    let unclaimed = testing::subscription(["1"]).await.0;
    let error = spawn(unclaimed, job.archive(), two_files()).await.unwrap().unwrap_err();
    assert!(error.to_string().contains("subscribe to `archive.resume(..)`"), "{error}");
}

/// The fixture has each object of an archive whose writer died while it published its second commit. Never write it
/// again: add one for a new version.
#[tokio::test]
async fn an_interrupted_archive_of_version_1_is_completed() {
    let kinesis = Emulator::start();
    kinesis.create_stream("numbers", 1).await;
    let job = Job { kinesis: &kinesis, stream: "numbers".into(), bucket: Arc::default() };
    let fixture = std::fs::read(concat!(env!("CARGO_MANIFEST_DIR"), "/data/archive-v1.json")).unwrap();
    for (path, content) in payload::json::<BTreeMap<String, String>>(&fixture).unwrap() {
        job.put(&path, content).await;
    }
    assert_eq!(job.objects("_staging").await.len(), 1);
    let _subscription = job.subscribe(&job.archive()).await;
    eventually("the shard is claimed", async || job.objects(LOG).await.len() > 3).await;
    job.assert_holds(0..12, "version 1").await;
    let log: Vec<Value> = job.objects(LOG).await.values().map(|entry| payload::json(entry).unwrap()).collect();
    assert_eq!(log[3]["position"].as_str().unwrap(), log[2]["position"]);
}

#[tokio::test(start_paused = true)]
async fn a_test_subscription_is_archived_and_a_last_commit_that_fails_late_is_retried() {
    for fails_at in [usize::MAX, FIRST_COMMIT.start] {
        let bucket = Arc::<InMemory>::default();
        let archive = Archive::new(FaultyStore::new(&bucket, Fault::FailAfterAMinute, fails_at), "");
        let (records, verdicts) = testing::subscription(["0\n1", "2\n3"]).stream(archive.resume("numbers")).await;
        let closer = records.closer();
        spawn(records, archive, Files::new(JsonLines::plain)).await.unwrap().unwrap();
        let files: Vec<_> = bucket.list(Some(&"data".into())).try_collect().await.unwrap();
        let [file] = &files[..] else { panic!("{fails_at}: {files:?}") };
        assert_eq!(numbers(&bucket.get(&file.location).await.unwrap().bytes().await.unwrap()), [0, 1, 2, 3]);
        assert_eq!(verdicts.all(), [testing::Verdict::Acked, testing::Verdict::Acked]);
        assert!(closer.close().await.is_complete());
    }
}

//! What earlier releases stored still opens.

use std::{
    collections::{BTreeMap, HashMap},
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    slice,
    sync::Arc,
    time::{Duration, SystemTime},
};

use aws_sdk_dynamodb::types::AttributeValue;
use flate2::read::GzDecoder;
use futures::{StreamExt, TryStreamExt};
use kinesis_stream::{
    Checkpoint, ConnectedKinesisBroker, DeadLetter, DeliveryStreamExt, DynamoDbLeaseStore, EmbeddedLeaseStore,
    ExtendedSequenceNumber, Held, KinesisBroker, KinesisStream, Lease, LeaseKey, LeaseStore, MemoryLeaseStore,
    Outgoing, Record, Seen, SinkPosition, Take, Write,
    archive::{
        Archive, Files, JsonLines,
        object_store::{ObjectStore, ObjectStoreExt, memory::InMemory, path::Path as ObjectPath},
    },
    payload,
};
use kinesis_stream_support::{DynamoDb, Emulator, unique};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{sleep, timeout};

pub(crate) mod crashes;
mod empty_sink;
pub(crate) mod fixed_stream;
pub(crate) mod gone_parent;
pub(crate) mod marks;
pub(crate) mod modes;
pub(crate) mod probes;
pub(crate) mod recreated;
pub(crate) mod sinks;
pub(crate) mod split;

/// The releases with a file for each format. Later ones have only what they added.
const RELEASES: [&str; 2] = ["170130a", "17a39a2"];
const STREAM: &str = "stream";
const TABLE: &str = "leases";
const NUMBER: &str = "49590338271490256608559692538361571095921575989136588898";
const PATIENCE: Duration = Duration::from_secs(30);

type Item = HashMap<String, AttributeValue>;

pub(crate) fn path(release: &str, file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("data/releases").join(release).join(file)
}

fn json<T: DeserializeOwned>(release: &str, file: &str) -> T {
    serde_json::from_slice(&fs::read(path(release, file)).expect("the file exists")).expect("it is JSON")
}

/// The data in a file: of records by partition key, or of objects by path.
fn stored(release: &str, file: &str) -> BTreeMap<String, Vec<u8>> {
    let texts: BTreeMap<String, String> = json(release, file);
    texts.into_iter().map(|(key, text)| (key, aws_smithy_types::base64::decode(text).expect("Base64"))).collect()
}

/// As [`stored`], for a file that has the data as text.
fn stored_as_text(release: &str, file: &str) -> BTreeMap<String, Vec<u8>> {
    let texts: BTreeMap<String, String> = json(release, file);
    texts.into_iter().map(|(key, text)| (key, text.into_bytes())).collect()
}

/// What each release published, in the order of the keys.
fn originals() -> [Outgoing; 5] {
    [
        Outgoing::new("binary", vec![0, 255, 254]),
        Outgoing::new("magic", "RSK2\0\0\0\0x"),
        Outgoing::new("one", r#"{"a":1}"#).header("traceparent", "00-ab-cd-01"),
        Outgoing::new("plain", "text"),
        Outgoing::new("several", vec![255]).header("ü", vec![0, 255]).header("a", "").header("a", "2"),
    ]
}

fn shard(index: usize) -> String {
    format!("shardId-{index:012}")
}

async fn start(shards: u32, store: impl LeaseStore) -> (Emulator, ConnectedKinesisBroker) {
    let kinesis = Emulator::start();
    kinesis.create_stream(STREAM, shards).await;
    let broker =
        KinesisBroker::new().consumer("default").endpoint(kinesis.endpoint()).region("us-east-1").test_credentials();
    (kinesis, broker.owner_id("new").lease_store(store).connect().await.expect("the configuration is complete"))
}

/// What a subscription makes of the records in a file.
async fn delivered(release: &str, file: &str) -> Vec<Record> {
    let (kinesis, broker) = start(1, MemoryLeaseStore::new()).await;
    for (key, data) in stored(release, file) {
        kinesis.put(STREAM, &key, data).await;
    }
    let all = KinesisStream::reliable(STREAM).stop_at_tip().yield_handled_errors();
    let records = broker.subscribe(all).await.expect("the stream exists").map_ok(|delivery| {
        let (record, acker) = delivery.into_parts();
        acker.ack();
        record
    });
    timeout(PATIENCE, records.try_collect()).await.expect("it stops at the tip").expect("every record is read")
}

async fn copies(release: &str, file: &str) -> Vec<Outgoing> {
    delivered(release, file).await.into_iter().map(Outgoing::from).collect()
}

#[tokio::test]
async fn records_and_aggregates_are_read_with_their_headers() {
    let user_records = ["0", "1", "2"].map(|payload| Outgoing::new("k", payload).header("h", "v"));
    for release in RELEASES {
        assert_eq!(copies(release, "records.json").await, originals(), "{release}");
        assert_eq!(copies(release, "aggregate.json").await, user_records, "{release}");
    }
}

#[tokio::test]
async fn records_are_published_with_the_same_bytes() {
    let (kinesis, broker) = start(1, MemoryLeaseStore::new()).await;
    for record in originals() {
        broker.publisher().publish(STREAM, record).await.unwrap();
    }
    let written: Vec<_> = kinesis.records(STREAM, &shard(0)).await.into_iter().map(|record| record.data).collect();
    for release in RELEASES {
        assert_eq!(written, stored(release, "records.json").into_values().collect::<Vec<_>>(), "{release}");
    }
}

#[tokio::test]
async fn an_envelope_with_too_many_headers_is_delivered_whole_as_the_payload() {
    let data = stored("170130a", "1025-headers.json").remove("many").unwrap();
    assert_eq!(copies("170130a", "1025-headers.json").await, [Outgoing::new("many", data)]);
}

// A7
#[tokio::test]
async fn dead_letters_give_back_their_originals() {
    let envelopes = RELEASES.map(|release| (release, "letters-envelope.json"));
    for (release, file) in envelopes.into_iter().chain([("17a39a2", "letters-json.json")]) {
        let (data, records) = (stored(release, file), delivered(release, file).await);
        assert_eq!(records.len(), originals().len());
        for (record, original) in records.iter().zip(originals()) {
            let key = original.partition_key();
            let letter = DeadLetter::try_from(record).unwrap_or_else(|error| panic!("{release}/{file} {key}: {error}"));
            assert_eq!(DeadLetter::parse(key, data[key].clone()).unwrap(), letter);
            assert_eq!(letter.original(), original, "{release}/{file} {key}");
            assert_eq!((letter.consumer(), letter.attempts(), letter.reason()), ("default", 1, "no good"));
            assert_eq!((letter.record().stream(), letter.record().shard().as_str()), (STREAM, &*shard(0)));
            assert!(letter.record().arrived_at().is_some() && !letter.is_rejected());
        }
    }
}

// A7
#[test]
fn dead_letters_without_a_payload_name_their_records() {
    let letters = stored_as_text(recreated::RELEASE, "letters-reference.json");
    // The key, the record, its place in an aggregate, its hash key, the attempts, and whether it was rejected.
    let table = [
        ("plain", 1, None, None, 1, true),
        ("headers", 2, None, None, 2, false),
        ("part", 3, Some(1), Some("7"), 1, true),
    ];
    assert_eq!(letters.len(), table.len());
    for (key, number, part, hash_key, attempts, is_rejected) in table {
        let letter = DeadLetter::parse(key, letters[key].clone()).unwrap();
        assert_eq!((letter.consumer(), letter.reason()), ("default", "no good"), "{key}");
        assert_eq!((letter.attempts(), letter.is_rejected()), (attempts, is_rejected), "{key}");
        let record = letter.record();
        assert!(!letter.has_payload() && record.payload().is_empty() && record.headers().is_empty(), "{key}");
        assert_eq!((record.stream(), record.shard().as_str()), ("large", &*shard(0)), "{key}");
        assert_eq!(record.sequence_number().as_str(), format!("{}000{number}", fixed_stream::NUMBER_PREFIX));
        assert_eq!(record.sub_sequence_number(), part, "{key}");
        assert_eq!((record.partition_key(), record.explicit_hash_key()), (Some(key), hash_key));
        let arrived_at = SystemTime::UNIX_EPOCH + Duration::from_secs(fixed_stream::arrival(number));
        assert_eq!(record.arrived_at(), Some(arrived_at), "{key}");
    }
}

#[test]
fn sink_positions_keep_their_text_their_meaning_and_their_order() {
    let texts = fs::read_to_string(path("17a39a2", "sink-positions.txt")).unwrap();
    let positions: Vec<SinkPosition> = texts.lines().map(|text| text.parse().unwrap()).collect();
    let meant = [(0, 0), (0, 7), (7, 0), (7, 1), (10, 2), (u64::MAX, u64::MAX)];
    assert_eq!(positions.len(), meant.len());
    for ((text, position), (epoch, sub)) in texts.lines().zip(&positions).zip(meant) {
        assert_eq!((position.shard().as_str(), position.epoch()), (&*shard(2), epoch));
        assert_eq!(position.extended_sequence_number(), &ExtendedSequenceNumber::new(NUMBER, sub));
        assert_eq!(position.to_string(), text);
        assert_eq!(serde_json::to_value(position).unwrap(), text);
    }
    // The first two are of no lease, so there is no order between them.
    assert!(positions[1..].is_sorted_by(|older, newer| older < newer));
}

/// The leases that a release stored.
fn leases(release: &str) -> Vec<Lease> {
    let after = |sub| Some(Checkpoint::After(ExtendedSequenceNumber::new(NUMBER, sub)));
    let rows = [
        (1, None, Some("owner"), None),
        (2, Some(Checkpoint::Since(1_700_000_000_123)), Some("owner"), None),
        (3, Some(Checkpoint::At(NUMBER.into())), Some("owner"), Some("asker")),
        (2, after(0), Some("owner"), None),
        (3, Some(Checkpoint::ShardEnd), None, None),
        (2, after(7), Some("owner"), None),
    ];
    let (count, ttl) = if release == "170130a" { (5, None) } else { (6, Some(Duration::from_secs(10))) };
    let leases = rows.into_iter().take(count).enumerate().map(|(index, (counter, checkpoint, owner, wanted_by))| {
        Lease::new(LeaseKey::new("default", STREAM, shard(index)), Seen::new(1, counter))
            .with_checkpoint(checkpoint)
            .with_owner(owner.map(Arc::from))
            .with_wanted_by(wanted_by.map(Arc::from))
            .with_parents(vec!["p1".into(), "p2".into()])
            .with_stream_created(Some(1_600_000_000_456))
            .with_ttl(ttl)
    });
    leases.collect()
}

async fn rows(store: &impl LeaseStore) -> Vec<Lease> {
    let mut rows = store.leases("default", STREAM).await.expect("every row is readable");
    rows.sort_by(|one, other| one.key.cmp(&other.key));
    rows
}

/// Checks every field of every row, and that a take keeps the checkpoint.
async fn take_over(store: impl LeaseStore, release: &str) {
    assert_eq!(rows(&store).await, leases(release), "{release}");
    for row in leases(release) {
        let taken = store.take(&Take::new(row.key.clone(), "new").with_seen(Some(row.seen()))).await;
        let Ok(Write::Applied(lease)) = taken else { panic!("{release}: {taken:?}") };
        assert_eq!((lease.epoch, lease.checkpoint), (2, row.checkpoint), "{release}");
    }
}

/// A copy of a lease file, which the test removes.
fn unpacked(release: &str, file: &str) -> PathBuf {
    let copy = Path::new(env!("CARGO_TARGET_TMPDIR")).join(unique("release"));
    let mut packed = GzDecoder::new(File::open(path(release, file)).expect("the file exists"));
    io::copy(&mut packed, &mut File::create(&copy).expect("the folder is writable")).expect("it is gzip");
    copy
}

#[tokio::test]
async fn lease_files_are_taken_over_also_after_a_kill() {
    for release in RELEASES {
        for file in ["leases.redb.gz", "leases-killed.redb.gz"] {
            let copy = unpacked(release, file);
            take_over(EmbeddedLeaseStore::open(&copy).unwrap(), release).await;
            fs::remove_file(copy).unwrap();
        }
    }
}

fn item(attributes: HashMap<String, BTreeMap<String, Value>>) -> Item {
    let text = |value: &Value| value.as_str().expect("a string").to_owned();
    let attribute = |mut typed: BTreeMap<String, Value>| match typed.pop_first().expect("a type") {
        (_, Value::Bool(value)) => AttributeValue::Bool(value),
        (_, Value::Array(values)) => AttributeValue::Ss(values.iter().map(text).collect()),
        (kind, value) if kind == "N" => AttributeValue::N(text(&value)),
        (_, value) => AttributeValue::S(text(&value)),
    };
    attributes.into_iter().map(|(name, typed)| (name, attribute(typed))).collect()
}

fn items(release: &str) -> Vec<Item> {
    json::<Vec<_>>(release, "dynamodb.json").into_iter().map(item).collect()
}

async fn table(items: Vec<Item>) -> (DynamoDb, DynamoDbLeaseStore) {
    let server = DynamoDb::start();
    server.create_table(TABLE, "leaseKey").await;
    for item in items {
        server.put(TABLE, item).await;
    }
    let store = DynamoDbLeaseStore::from_client(TABLE, server.client()).expect("the name is valid");
    (server, store)
}

#[tokio::test]
async fn lease_tables_are_taken_over() {
    for release in RELEASES {
        let (_server, store) = table(items(release)).await;
        take_over(store, release).await;
    }
}

/// Checks every field of the row that 0.1.2 stored, and that a take keeps the checkpoint.
async fn take_over_idle_shard(store: impl LeaseStore, weight: Option<u64>) {
    let row = Lease::new(LeaseKey::new("default", STREAM, shard(0)), Seen::new(1, 2))
        .with_checkpoint(Some(Checkpoint::Since(1_700_000_000_123)))
        .with_owner(Some("owner".into()))
        .with_quiet(Some("quiet/1 1 1767225600000 since 1700000000123 ms".into()))
        .with_weight(weight);
    assert_eq!(rows(&store).await, slice::from_ref(&row));
    assert_eq!(row.quiet_until(), Some(1_767_225_600_000));
    let taken = store.take(&Take::new(row.key.clone(), "new").with_seen(Some(row.seen()))).await;
    let Ok(Write::Applied(lease)) = taken else { panic!("{taken:?}") };
    assert_eq!((lease.epoch, lease.checkpoint), (2, row.checkpoint));
}

#[tokio::test]
async fn a_lease_file_with_a_quiet_mark_is_taken_over() {
    let copy = unpacked("a2508d8", "leases.redb.gz");
    take_over_idle_shard(EmbeddedLeaseStore::open(&copy).unwrap(), None).await;
    fs::remove_file(copy).unwrap();
}

#[tokio::test]
async fn a_lease_table_with_a_quiet_mark_and_a_weight_is_taken_over() {
    let (_server, store) = table(vec![item(json("a2508d8", "dynamodb.json"))]).await;
    take_over_idle_shard(store, Some(4_096)).await;
}

async fn bucket_with(objects: &BTreeMap<String, Vec<u8>>) -> Arc<InMemory> {
    let bucket = Arc::new(InMemory::new());
    for (path, content) in objects {
        bucket.put(&ObjectPath::parse(path).unwrap(), content.clone().into()).await.unwrap();
    }
    bucket
}

async fn objects(bucket: &InMemory) -> BTreeMap<String, Vec<u8>> {
    let (mut objects, mut listing) = (BTreeMap::new(), bucket.list(None));
    while let Some(object) = listing.try_next().await.unwrap() {
        let content = bucket.get(&object.location).await.unwrap().bytes().await.unwrap();
        objects.insert(object.location.to_string(), content.to_vec());
    }
    objects
}

#[tokio::test]
async fn an_archive_is_continued_after_its_position_and_keeps_its_files() {
    let (kinesis, broker) = start(1, MemoryLeaseStore::new()).await;
    let (_, archived) = kinesis.put(STREAM, "key", r#""old""#).await;
    let (_, added) = kinesis.put(STREAM, "key", r#""new""#).await;
    let position = |entry: &[u8]| -> SinkPosition {
        payload::json::<Value>(entry).unwrap()["position"].as_str().unwrap().parse().unwrap()
    };
    // The emulator refuses the sequence numbers of other streams, so the last commit gets one of this stream.
    let mut old = stored("a2508d8", "archive.json");
    let commit = old.get_mut("archive/_log/shardId-000000000000/000000000/000000000001.json").unwrap();
    let number = position(commit).extended_sequence_number().sequence_number().clone();
    *commit = str::from_utf8(commit).unwrap().replace(number.as_str(), &archived).into();
    let resumed_at = position(commit);
    let bucket = bucket_with(&old).await;

    let archive = Archive::new(Arc::clone(&bucket) as _, "archive");
    let all = KinesisStream::reliable(STREAM).stop_at_tip().yield_handled_errors();
    let texts = broker.subscribe(archive.resume(all)).await.unwrap().split_each(payload::json_lines::<String>);
    timeout(PATIENCE, archive.write(texts, Files::new(JsonLines::plain))).await.unwrap().unwrap();

    let mut objects = objects(&bucket).await;
    for (path, content) in old {
        assert_eq!(objects.remove(&path), Some(content), "{path}");
    }
    let (log, files): (Vec<_>, Vec<_>) = objects.iter().partition(|(path, _)| path.starts_with("archive/_log/"));
    let [(path, content)] = files[..] else { panic!("{files:?}") };
    assert!(path.starts_with("archive/data/"), "{path}");
    assert_eq!(payload::json_lines::<String>(content).unwrap(), ["new"]);
    assert_eq!(position(log[0].1), resumed_at, "the claim keeps the position");
    let committed = position(log[log.len() - 1].1);
    assert!(committed.epoch() > resumed_at.epoch());
    assert_eq!(committed.extended_sequence_number().sequence_number().as_str(), added);
}

/// A lease that 0.1.0 holds, of a shard without parents.
fn held_by_170130a(key: String) -> Item {
    let mut item = items("170130a").swap_remove(0);
    item.retain(|name, _| name != "parentShardId" && name != "streamCreated");
    item.insert("leaseKey".to_owned(), AttributeValue::S(key));
    item
}

// E5
#[tokio::test]
async fn an_instance_of_170130a_is_asked_for_half_of_its_shards() {
    let held = (0..4).map(|index| held_by_170130a(format!("default/{STREAM}/{}", shard(index))));
    let (server, old) = table(held.collect()).await;
    let (_kinesis, broker) = start(4, DynamoDbLeaseStore::from_client(TABLE, server.client()).unwrap()).await;
    // No lease expires during the test.
    let stream = KinesisStream::reliable(STREAM).renew_interval(Duration::from_millis(500)).lease_ttl(PATIENCE * 4);
    let subscription = broker.subscribe(stream).await.unwrap();
    let of = async |owner| rows(&old).await.into_iter().filter(move |row| row.owner.as_deref() == Some(owner));
    // As that release does: renews its leases, and releases those that are asked for.
    let sharing = async {
        while of("new").await.count() < 2 {
            for row in of("owner").await {
                let held = Held::new(row.key, "owner", row.epoch);
                let write = if row.wanted_by.is_some() { old.release(&held) } else { old.renew(&held) };
                write.await.unwrap();
            }
            sleep(Duration::from_millis(500)).await;
        }
    };
    tokio::select! {
        shared = timeout(PATIENCE, sharing) => shared.expect("the new instance gets two shards"),
        _ = subscription.count() => panic!("the subscription ended"),
    }
    assert_eq!(of("owner").await.count(), 2);
}

// E5
#[tokio::test]
async fn a_lease_of_170130a_stays_foreign_where_the_kcl_may_have_taken_it() {
    let (_server, store) = table(vec![held_by_170130a(shard(0))]).await;
    assert!(rows(&store.bare_shard_ids()).await[0].is_foreign);
}

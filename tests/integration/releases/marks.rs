//! The leases of 0.1.8 list acknowledged records, and say where a bounded read has stopped.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    fs,
    future::ready,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use aws_smithy_types::{DateTime, base64, date_time::Format};
use axum::{
    Router,
    http::{HeaderMap, StatusCode},
    routing::post,
};
use futures::{TryStreamExt, future::join_all};
use kinesis_stream::{
    ConnectedKinesisBroker, EmbeddedLeaseStore, KinesisBroker, KinesisPosition, KinesisStream, LeaseStore,
    SinkPosition, WireFormat,
};
use kinesis_stream_support::{Op, Server, canned::aggregate};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{
    PATIENCE,
    fixed_stream::{CREATED, Shards, described},
    items, json, shard, table, unpacked,
};

pub(crate) const RELEASE: &str = "02fb13e";

/// The digit of the shard follows, and four of the record.
pub(super) const NUMBER_PREFIX: &str = "495903382714902566085596925383615710959215759891365";

/// In minutes.
pub(super) const RETENTION: u64 = 24 * 60;

/// One of the three streams, so many minutes after its creation. Only the first of its two shards has records.
#[derive(Clone, Copy)]
pub(super) struct Served {
    pub(super) name: &'static str,
    pub(super) minute: u64,
}

impl Served {
    fn last(self) -> u32 {
        match self.name {
            "dense" => 4_000,
            "packed" => 6,
            _ => 20,
        }
    }

    fn arrival(self, record: u32) -> Duration {
        let interval = if self.name == "dense" { Duration::from_millis(100) } else { Duration::from_mins(10) };
        Duration::from_secs(CREATED) + interval * record
    }

    pub(super) fn now(self) -> Duration {
        Duration::from_secs(CREATED) + Duration::from_mins(self.minute)
    }

    fn record(self, number: u32) -> Value {
        let data = if self.name == "packed" {
            // The key `b` belongs to the second shard.
            let key = if number == 4 { "b" } else { "a" };
            aggregate(key, (0..5).map(|item| (10 * number + item).to_string()))
        } else {
            number.to_string().into_bytes()
        };
        json!({
            "SequenceNumber": format!("{NUMBER_PREFIX}0{number:04}"),
            "ApproximateArrivalTimestamp": self.arrival(number).as_secs_f64(),
            "PartitionKey": "a",
            "Data": base64::encode(data),
        })
    }

    /// An iterator is the number of its next record.
    fn iterator(self, request: &Value) -> u32 {
        let end = self.last() + 1;
        let named = || request["StartingSequenceNumber"].as_str().unwrap()[NUMBER_PREFIX.len()..].parse().unwrap();
        match request["ShardIteratorType"].as_str().unwrap() {
            _ if request["ShardId"] != shard(0) => end,
            "TRIM_HORIZON" => 1,
            "AT_SEQUENCE_NUMBER" => named(),
            "AFTER_SEQUENCE_NUMBER" => named() + 1,
            "AT_TIMESTAMP" => {
                let time = request["Timestamp"].as_f64().unwrap();
                (1..end).find(|record| self.arrival(*record).as_secs_f64() >= time).unwrap_or(end)
            }
            _ => end,
        }
    }

    pub(super) fn answer(self, op: Op, request: &Value) -> Value {
        match op {
            Op::DescribeStreamSummary => described(self.name, Shards::Uneven),
            Op::ListShards => {
                let listed = |index| {
                    json!({
                        "ShardId": shard(index),
                        "HashKeyRange": Shards::Uneven.hash_keys(index),
                        "SequenceNumberRange": { "StartingSequenceNumber": format!("{NUMBER_PREFIX}{index}0000") },
                    })
                };
                json!({ "Shards": [listed(0), listed(1)] })
            }
            Op::GetShardIterator => json!({ "ShardIterator": self.iterator(request).to_string() }),
            Op::GetRecords => {
                let next: u32 = request["ShardIterator"].as_str().unwrap().parse().unwrap();
                let is_kept = |number: &u32| self.arrival(*number) + Duration::from_mins(RETENTION) > self.now();
                let records: Vec<_> = (next..=self.last()).filter(is_kept).map(|number| self.record(number)).collect();
                let end = self.last() + 1;
                json!({ "Records": records, "NextShardIterator": end.to_string(), "MillisBehindLatest": 0 })
            }
            _ => panic!("the stream does not serve {op:?}"),
        }
    }
}

/// A response, or the type of an error.
pub(super) type Answer = Result<Value, &'static str>;

/// Connects this consumer to a service whose clock shows `now`.
pub(super) async fn connect(
    now: Duration,
    answer: impl Fn(Op, &Value) -> Answer + Copy + Send + Sync + 'static,
    store: Arc<dyn LeaseStore>,
    consumer: &str,
) -> (Server, ConnectedKinesisBroker) {
    let handler = move |headers: HeaderMap, body: String| {
        let op = Op::named(headers["x-amz-target"].to_str().unwrap());
        let date = DateTime::from(UNIX_EPOCH + now).fmt(Format::HttpDate).unwrap();
        let (status, body) = match answer(op, &serde_json::from_str(&body).unwrap()) {
            Ok(response) => (StatusCode::OK, response),
            Err(error) => (StatusCode::BAD_REQUEST, json!({ "__type": error })),
        };
        ready((status, [("date", date)], body.to_string()))
    };
    let server = Server::start("marked-stream", Router::new().route("/", post(handler))).unwrap();
    let broker = KinesisBroker::new().endpoint(server.endpoint()).region("us-east-1").test_credentials();
    (server, broker.wire_format(WireFormat::Json).consumer(consumer).lease_store(store).connect().await.unwrap())
}

/// What a run of this consumer gets from a service whose clock shows `now`. Fails at any error, such as a loss.
pub(super) async fn delivered<T: DeserializeOwned + Copy + Send>(
    now: Duration,
    answer: impl Fn(Op, &Value) -> Answer + Copy + Send + Sync + 'static,
    store: Arc<dyn LeaseStore>,
    consumer: &str,
    stream: KinesisStream,
) -> Vec<T> {
    let (_server, broker) = connect(now, answer, store, consumer).await;
    let records = broker.subscribe(stream.yield_handled_errors()).await.unwrap();
    let payloads = records.map_ok(super::sinks::acked_json::<T>).try_collect();
    let payloads = timeout(PATIENCE, payloads).await.expect(consumer).expect(consumer);
    broker.shutdown().await.unwrap();
    payloads
}

/// Runs each consumer on the leases from this file.
pub(crate) async fn check(store: impl LeaseStore, file: &str) {
    let store: Arc<dyn LeaseStore> = Arc::new(store);
    let position = json::<BTreeMap<String, SinkPosition>>(RELEASE, "sink-positions.json").remove(file).unwrap();
    let job = |name| KinesisStream::reliable(name).stop_at_tip();
    let with_sink = job("stream").resume_from(move |shard, _| {
        ready(Ok::<_, Infallible>((shard.as_str() == position.shard().as_str()).then(|| position.clone())))
    });
    let stop = KinesisPosition::at(UNIX_EPOCH + Duration::from_secs(CREATED) + Duration::from_mins(45));
    let consumers = [
        ("few", "dense", 300, job("dense").remember_acks(), vec![3, 4, 104, 3_990]),
        ("cut", "dense", 300, job("dense").remember_acks(), (2..2_856).step_by(2).chain(2_856..=4_000).collect()),
        ("first", "stream", 300, job("stream").remember_acks(), [1, 4].into_iter().chain(7..=20).collect()),
        ("parts", "packed", 300, job("packed").remember_acks(), vec![22, 30, 34, 51, 63, 64]),
        ("own-parts", "packed", 300, job("packed").remember_acks().discard_foreign_hash_keys(), vec![20, 52]),
        ("job", "stream", RETENTION + 63, job("stream"), (7..=20).collect()),
        ("range", "stream", RETENTION + 63, KinesisStream::reliable("stream").stop_at(stop), Vec::new()),
        ("own", "stream", RETENTION + 63, with_sink, (7..=20).collect()),
    ];
    let runs = consumers.map(|(consumer, name, minute, stream, expected)| {
        let served = Served { name, minute };
        let answer = move |op, request: &Value| Ok(served.answer(op, request));
        let run = Box::pin(delivered::<u32>(served.now(), answer, Arc::clone(&store), consumer, stream));
        async move { assert_eq!(run.await, expected, "{consumer}") }
    });
    join_all(runs).await;
}

// A17, H7
#[tokio::test]
async fn a_lease_file_keeps_its_remembered_acks_and_stops() {
    let copy = unpacked(RELEASE, "leases.redb.gz");
    check(EmbeddedLeaseStore::open(&copy).unwrap(), "leases.redb.gz").await;
    fs::remove_file(copy).unwrap();
}

// A17, H7
#[tokio::test]
async fn a_lease_table_keeps_its_remembered_acks_and_stops() {
    let (_server, store) = table(items(RELEASE)).await;
    check(store, "dynamodb.json").await;
}

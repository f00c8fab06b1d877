//! A stream that can be split and recreated, and a lease table whose clients can be killed.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use kinesis_stream::{
    Held, Lease, LeaseKey, LeaseStore, Leases, MemoryLeaseStore, Renewal, Seen, StoreError, Take, Write,
    lease::StoreFuture, prelude::*,
};
use kinesis_stream_support::Op;
use serde_json::{Value, json};
use tokio::time::{Duration, Instant, sleep};

use crate::{
    millis, seconds,
    service::{self, Response, START},
};

/// The records of each shard. All arrive when it is created.
pub(super) const BACKLOG: u64 = 10;

pub(super) fn id(shard: u64) -> String {
    format!("shardId-{shard:012}")
}

pub(super) struct Shard {
    parent: Option<u64>,
    created: u64,
}

#[derive(Default)]
pub(super) struct Kinesis {
    created: u64,
    pub(super) shards: BTreeMap<u64, Shard>,
}

impl Kinesis {
    fn first_number(&self, shard: u64) -> u64 {
        self.created * 100_000 + shard * 100
    }

    fn is_closed(&self, shard: u64) -> bool {
        self.shards.values().any(|child| child.parent == Some(shard))
    }

    fn answer(&self, op: Op, request: &Value) -> Response {
        let body = match op {
            Op::GetShardIterator => return self.iterator(request),
            Op::GetRecords => self.page(request["ShardIterator"].as_str().unwrap().parse().unwrap()),
            Op::ListShards => {
                json!({ "Shards": self.shards.keys().map(|shard| self.entry(*shard)).collect::<Vec<_>>() })
            }
            _ => json!({ "StreamDescriptionSummary": {
                "StreamName": "quakes",
                "StreamARN": "arn:aws:kinesis:us-east-1:000000000000:stream/quakes",
                "StreamStatus": "ACTIVE",
                "RetentionPeriodHours": 24,
                "StreamCreationTimestamp": self.created,
                "EnhancedMonitoring": [],
                "OpenShardCount": 1,
            } }),
        };
        (200, body)
    }

    fn entry(&self, shard: u64) -> Value {
        let first = self.first_number(shard);
        json!({
            "ShardId": id(shard),
            "ParentShardId": self.shards[&shard].parent.map(id),
            "HashKeyRange": { "StartingHashKey": "0", "EndingHashKey": u128::MAX.to_string() },
            "SequenceNumberRange": {
                "StartingSequenceNumber": first.to_string(),
                "EndingSequenceNumber": self.is_closed(shard).then(|| (first + BACKLOG).to_string()),
            },
        })
    }

    /// An iterator is the sequence number of its next record.
    fn iterator(&self, request: &Value) -> Response {
        let Some(&shard) = self.shards.keys().find(|shard| request["ShardId"] == id(**shard)) else {
            return service::error(400, "ResourceNotFoundException", "the shard does not exist");
        };
        let first = self.first_number(shard);
        let number = || request["StartingSequenceNumber"].as_str().unwrap().parse::<u64>().unwrap();
        let arrival = seconds(self.shards[&shard].created).as_secs_f64();
        let next = match request["ShardIteratorType"].as_str().unwrap() {
            "TRIM_HORIZON" => first,
            "AT_TIMESTAMP" if request["Timestamp"].as_f64().unwrap() <= arrival => first,
            "AT_SEQUENCE_NUMBER" => number(),
            "AFTER_SEQUENCE_NUMBER" => number() + 1,
            _ => first + BACKLOG,
        };
        if next < first {
            return service::error(400, "InvalidArgumentException", "StartingSequenceNumber is invalid");
        }
        (200, json!({ "ShardIterator": next.to_string() }))
    }

    fn page(&self, next: u64) -> Value {
        let shard = next % 100_000 / 100;
        let end = self.first_number(shard) + BACKLOG;
        let record = |number: u64| {
            json!({
                "SequenceNumber": number.to_string(),
                "ApproximateArrivalTimestamp": self.shards[&shard].created,
                "PartitionKey": "key",
                "Data": "YWJj",
            })
        };
        json!({
            "Records": (next..end).map(record).collect::<Vec<_>>(),
            "NextShardIterator": (!self.is_closed(shard)).then(|| end.to_string()),
            "MillisBehindLatest": 0,
        })
    }
}

#[derive(Clone)]
pub(super) struct World {
    began: Instant,
    kinesis: Arc<Mutex<Kinesis>>,
    pub(super) leases: MemoryLeaseStore,
    pub(super) kinesis_latency: Duration,
    pub(super) table_latency: Duration,
    /// The takes of this shard fail in the processes that start now.
    pub(super) throttled: Option<u64>,
}

impl World {
    pub(super) fn new() -> Self {
        Self {
            began: Instant::now(),
            kinesis: Arc::default(),
            leases: MemoryLeaseStore::new(),
            kinesis_latency: millis(20),
            table_latency: millis(5),
            throttled: None,
        }
    }

    pub(super) fn kinesis(&self) -> MutexGuard<'_, Kinesis> {
        self.kinesis.lock().unwrap()
    }

    fn now(&self) -> u64 {
        START + self.began.elapsed().as_secs()
    }

    /// Replaces the stream, and lets a minute pass.
    pub(super) async fn create(&self, shards: impl IntoIterator<Item = u64>) {
        *self.kinesis() = Kinesis { created: self.now(), ..Kinesis::default() };
        self.add(None, shards).await;
    }

    /// Adds shards, and lets a minute pass.
    pub(super) async fn add(&self, parent: Option<u64>, shards: impl IntoIterator<Item = u64>) {
        let created = self.now();
        self.kinesis().shards.extend(shards.into_iter().map(|shard| (shard, Shard { parent, created })));
        sleep(seconds(60)).await;
    }

    /// Starts a process with an owner id of its own.
    pub(super) async fn start(&self) -> Process {
        let world = self.clone();
        let client = service::client(self.began, move |op, request| {
            let answer = world.kinesis().answer(op, &request);
            sleep(world.kinesis_latency).map(|()| answer).boxed()
        });
        let is_killed = Arc::default();
        let table = Table {
            leases: self.leases.clone(),
            latency: self.table_latency,
            throttled: self.throttled,
            is_killed: Arc::clone(&is_killed),
        };
        let broker = service::broker(client, table).owner_id(self.began.elapsed().as_millis().to_string());
        Process { broker: broker.connect().await.unwrap(), is_killed }
    }
}

pub(super) struct Process {
    pub(super) broker: ConnectedKinesisBroker,
    is_killed: Arc<AtomicBool>,
}

impl Process {
    /// No further call reaches the lease table.
    pub(super) fn kill(&self) {
        self.is_killed.store(true, Relaxed);
    }
}

#[derive(Debug)]
struct Table {
    leases: MemoryLeaseStore,
    latency: Duration,
    throttled: Option<u64>,
    is_killed: Arc<AtomicBool>,
}

impl Table {
    fn call<'a, T: 'a>(&'a self, call: impl FnOnce() -> StoreFuture<'a, T> + Send + 'a) -> StoreFuture<'a, T> {
        Box::pin(async move {
            sleep(self.latency).await;
            if self.is_killed.load(Relaxed) { Err(StoreError::new("killed")) } else { call().await }
        })
    }
}

impl LeaseStore for Table {
    fn read_leases<'a>(&'a self, consumer: &'a str, stream: &'a str) -> StoreFuture<'a, Leases> {
        self.call(|| self.leases.read_leases(consumer, stream))
    }

    fn take<'a>(&'a self, take: &'a Take) -> StoreFuture<'a, Write<Lease>> {
        if self.throttled.map(id) == Some(take.key.shard.to_string()) {
            return self.call(|| future::err(StoreError::new("throttled")).boxed());
        }
        self.call(|| self.leases.take(take))
    }

    fn renew_with<'a>(&'a self, held: &'a Held, renewal: &'a Renewal) -> StoreFuture<'a, Write> {
        self.call(|| self.leases.renew_with(held, renewal))
    }

    fn release<'a>(&'a self, held: &'a Held) -> StoreFuture<'a, Write> {
        self.call(|| self.leases.release(held))
    }

    fn ask<'a>(&'a self, key: &'a LeaseKey, seen: Seen, by: &'a str) -> StoreFuture<'a, Write> {
        self.call(move || self.leases.ask(key, seen, by))
    }

    fn delete<'a>(&'a self, key: &'a LeaseKey, seen: Seen) -> StoreFuture<'a, Write> {
        self.call(move || self.leases.delete(key, seen))
    }
}

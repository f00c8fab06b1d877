//! A shard whose records arrive at given times, and expire after a day. All times are in seconds.

use std::sync::Arc;

use kinesis_stream::{LeaseStore, MemoryLeaseStore, prelude::*};
use kinesis_stream_support::Op;
use serde_json::{Value, json};
use tokio::time::{Duration, Instant, sleep, sleep_until};

use crate::service::{self, Response, START};

pub(crate) const HOUR: u64 = 3_600;
pub(crate) const DAY: u64 = 24 * HOUR;

pub(crate) const ARN: &str = "arn:aws:kinesis:us-east-1:000000000000:stream/quakes";

/// The sequence number of the first record.
const FIRST_NUMBER: usize = 1_000_000;

/// The arrivals of a record in the middle of each interval, for twelve days.
pub(crate) fn every(interval: u64) -> impl Iterator<Item = u64> {
    (0..12 * DAY / interval).map(move |index| index * interval + interval / 2)
}

/// What Kinesis does with an expired position.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum OnExpired {
    Continues,
    Refuses,
    Sticks,
}

#[derive(Clone)]
pub(crate) struct Shard {
    began: Instant,
    arrivals: Arc<[u64]>,
    on_expired: OnExpired,
    /// Stands for a durable store.
    pub(crate) leases: MemoryLeaseStore,
}

impl Shard {
    pub(crate) fn new(on_expired: OnExpired, arrivals: impl Iterator<Item = u64>) -> Self {
        let mut arrivals: Vec<_> = arrivals.collect();
        arrivals.sort_unstable();
        Self { began: Instant::now(), arrivals: arrivals.into(), on_expired, leases: MemoryLeaseStore::new() }
    }

    /// Waits until this time, and starts a program.
    pub(crate) async fn connect(&self, at: u64, leases: impl LeaseStore) -> ConnectedKinesisBroker {
        sleep_until(self.began + Duration::from_secs(at)).await;
        let shard = self.clone();
        let client = service::client(self.began, move |op, request| shard.clone().answer(op, request).boxed());
        service::broker(client, leases).connect().await.unwrap()
    }

    pub(crate) fn now(&self) -> u64 {
        self.began.elapsed().as_secs()
    }

    /// The index of the first record that arrives at this time or later.
    fn first_since(&self, time: u64) -> usize {
        self.arrivals.partition_point(|arrival| *arrival < time)
    }

    fn oldest(&self) -> usize {
        self.first_since(self.now().saturating_sub(DAY))
    }

    async fn answer(self, op: Op, request: Value) -> Response {
        sleep(Duration::from_millis(10)).await;
        let body = match op {
            Op::GetShardIterator => return self.iterator(&request),
            Op::PutRecords => return service::error(500, "InternalFailureException", "the target is down"),
            Op::GetRecords => self.page(&request),
            Op::ListShards => json!({ "Shards": [{
                "ShardId": "shardId-000000000000",
                "HashKeyRange": { "StartingHashKey": "0", "EndingHashKey": u128::MAX.to_string() },
                "SequenceNumberRange": { "StartingSequenceNumber": "1" },
            }] }),
            _ => json!({ "StreamDescriptionSummary": {
                "StreamName": "quakes",
                "StreamARN": ARN,
                "StreamStatus": "ACTIVE",
                "RetentionPeriodHours": 24,
                "StreamCreationTimestamp": START - 1_000,
                "EnhancedMonitoring": [],
                "OpenShardCount": 1,
            } }),
        };
        (200, body)
    }

    /// An iterator is the index of its next record, or `stuck`.
    fn iterator(&self, request: &Value) -> Response {
        let Some(number) = request["StartingSequenceNumber"].as_str() else {
            assert_eq!(request["ShardIteratorType"], "TRIM_HORIZON");
            return (200, json!({ "ShardIterator": "0" }));
        };
        let index = number.parse::<usize>().unwrap() - FIRST_NUMBER;
        let iterator = match self.on_expired {
            OnExpired::Refuses if index < self.oldest() => {
                return service::error(400, "InvalidArgumentException", "StartingSequenceNumber is invalid");
            }
            OnExpired::Sticks if index < self.oldest() => "stuck".to_owned(),
            _ if request["ShardIteratorType"] == "AFTER_SEQUENCE_NUMBER" => (index + 1).to_string(),
            _ => index.to_string(),
        };
        (200, json!({ "ShardIterator": iterator }))
    }

    fn page(&self, request: &Value) -> Value {
        let Ok(asked) = request["ShardIterator"].as_str().unwrap().parse() else {
            return json!({ "Records": [], "NextShardIterator": "stuck", "MillisBehindLatest": DAY * 1_000 });
        };
        let first = self.oldest().max(asked);
        let limit = usize::try_from(request["Limit"].as_u64().unwrap()).unwrap();
        let end = self.first_since(self.now()).min(first + limit);
        let record = |index: usize| {
            json!({
                "SequenceNumber": (FIRST_NUMBER + index).to_string(),
                "ApproximateArrivalTimestamp": START + self.arrivals[index],
                "PartitionKey": "key",
                "Data": "YWJj",
            })
        };
        json!({
            "Records": (first..end).map(record).collect::<Vec<_>>(),
            "NextShardIterator": end.to_string(),
            "MillisBehindLatest": self.arrivals.get(end).map_or(0, |next| self.now().saturating_sub(*next) * 1_000),
        })
    }
}

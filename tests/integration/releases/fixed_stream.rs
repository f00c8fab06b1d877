//! A server with the stream that the fixtures from 0.1.3 on were written from. The emulator cannot serve it, because it
//! chooses its own sequence numbers and times.

use std::ops::RangeInclusive;

use axum::{Router, http::HeaderMap, routing::post};
use kinesis_stream::{ConnectedKinesisBroker, KinesisBroker, LeaseStore, WireFormat};
use kinesis_stream_support::{Op, Server};
use serde_json::{Value, json};

use super::{STREAM, shard};

/// 2026-01-01T00:00:00Z in Unix seconds. Record N of each shard arrives 10 N minutes later.
const CREATED: u64 = 1_767_225_600;
/// The service's clock. A quiet mark counts for 23 hours.
const NOW: &str = "Thu, 01 Jan 2026 02:00:00 GMT";
/// The fixtures know the records 1 to 6.
const LAST_RECORD: u64 = 7;
/// The digits of the shard and of the record follow.
const NUMBER_PREFIX: &str = "495903382714902566085596925383615710959215759891365888";

/// The shard that splits, after this record, and its children.
const PARENT: usize = 3;
const LAST_OF_PARENT: u64 = 4;
const CHILDREN: [usize; 2] = [4, 5];

/// The shards of the stream.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shards {
    /// This many, all open.
    Open(usize),
    /// Four, of which the last has split.
    Split,
    /// As `Split`, for a sink that has the end of the parent. No iterator is served for that shard.
    SplitAndDone,
}

impl Shards {
    fn count(self) -> usize {
        match self {
            Self::Open(count) => count,
            Self::Split | Self::SplitAndDone => PARENT + 1 + CHILDREN.len(),
        }
    }

    fn is_closed(self, index: usize) -> bool {
        !matches!(self, Self::Open(_)) && index == PARENT
    }

    fn is_child(self, index: usize) -> bool {
        !matches!(self, Self::Open(_)) && CHILDREN.contains(&index)
    }

    fn records(self, index: usize) -> RangeInclusive<u64> {
        let first = if self.is_child(index) { LAST_OF_PARENT + 1 } else { 1 };
        let last = if self.is_closed(index) { LAST_OF_PARENT } else { LAST_RECORD };
        first..=last
    }

    fn hash_keys(self, index: usize) -> Value {
        // Which of how many equal parts the shard has.
        let (part, parts) = match self {
            Self::Open(count) => (index, count),
            _ if self.is_child(index) => (2 * PARENT + index - CHILDREN[0], 2 * (PARENT + 1)),
            _ => (index, PARENT + 1),
        };
        let width = u128::MAX / parts as u128 + 1;
        let first = width * part as u128;
        let last = first.saturating_add(width - 1);
        json!({ "StartingHashKey": first.to_string(), "EndingHashKey": last.to_string() })
    }
}

/// The payload of a record is `[SHARD, RECORD]`.
pub(crate) async fn start(shards: Shards, store: impl LeaseStore) -> (Server, ConnectedKinesisBroker) {
    let handler = async move |headers: HeaderMap, body: String| {
        let op = Op::named(headers["x-amz-target"].to_str().unwrap());
        ([("date", NOW)], answer(shards, op, &serde_json::from_str(&body).unwrap()).to_string())
    };
    let server = Server::start("fixed-stream", Router::new().route("/", post(handler))).unwrap();
    let broker = KinesisBroker::new().endpoint(server.endpoint()).region("us-east-1").test_credentials();
    (server, broker.wire_format(WireFormat::Json).lease_store(store).connect().await.unwrap())
}

pub(crate) fn sequence_number(shard: usize, record: u64) -> String {
    format!("{NUMBER_PREFIX}{shard}{record}")
}

fn arrival(record: u64) -> u64 {
    CREATED + record * 600
}

/// An iterator is the digit of its shard and that of its next record.
fn answer(shards: Shards, op: Op, request: &Value) -> Value {
    match op {
        Op::DescribeStreamSummary => json!({ "StreamDescriptionSummary": {
            "StreamName": STREAM,
            "StreamARN": format!("arn:aws:kinesis:us-east-1:000000000000:stream/{STREAM}"),
            "StreamStatus": "ACTIVE",
            "RetentionPeriodHours": 24,
            "StreamCreationTimestamp": CREATED,
            "EnhancedMonitoring": [],
            "OpenShardCount": (0..shards.count()).filter(|index| !shards.is_closed(*index)).count(),
        } }),
        Op::ListShards => {
            json!({ "Shards": (0..shards.count()).map(|index| listed(index, shards)).collect::<Vec<_>>() })
        }
        Op::GetShardIterator => {
            let index = (0..shards.count()).find(|index| request["ShardId"] == shard(*index)).unwrap();
            assert!(shards != Shards::SplitAndDone || index != PARENT, "a shard is read again after its end");
            json!({ "ShardIterator": format!("{index}{}", first_record(request)) })
        }
        Op::GetRecords => {
            let (index, next) = request["ShardIterator"].as_str().unwrap().split_at(1);
            page(shards, index.parse().unwrap(), next.parse().unwrap())
        }
        _ => panic!("the fixed stream does not serve {op:?}"),
    }
}

fn listed(index: usize, shards: Shards) -> Value {
    let mut listed = json!({
        "ShardId": shard(index),
        "HashKeyRange": shards.hash_keys(index),
        "SequenceNumberRange": { "StartingSequenceNumber": sequence_number(index, 0) },
    });
    if shards.is_closed(index) {
        listed["SequenceNumberRange"]["EndingSequenceNumber"] = sequence_number(index, LAST_OF_PARENT + 1).into();
    }
    if shards.is_child(index) {
        listed["ParentShardId"] = shard(PARENT).into();
    }
    listed
}

/// All records of a shard from `next` on.
fn page(shards: Shards, index: usize, next: u64) -> Value {
    let records = shards.records(index).filter(|number| *number >= next).map(|number| record(index, number));
    let mut page = json!({ "Records": records.collect::<Vec<_>>(), "MillisBehindLatest": 0 });
    if shards.is_closed(index) {
        let child = |index| {
            let hash_keys = shards.hash_keys(index);
            json!({ "ShardId": shard(index), "ParentShards": [shard(PARENT)], "HashKeyRange": hash_keys })
        };
        page["ChildShards"] = CHILDREN.map(child).into();
    } else {
        page["NextShardIterator"] = format!("{index}{}", LAST_RECORD + 1).into();
    }
    page
}

#[expect(clippy::cast_precision_loss, reason = "a time in seconds has far fewer than 52 bits")]
fn first_record(request: &Value) -> u64 {
    let named = || request["StartingSequenceNumber"].as_str().unwrap()[NUMBER_PREFIX.len() + 1..].parse().unwrap();
    match request["ShardIteratorType"].as_str().unwrap() {
        "TRIM_HORIZON" => 1,
        "AT_SEQUENCE_NUMBER" => u64::max(named(), 1),
        "AFTER_SEQUENCE_NUMBER" => named() + 1,
        "AT_TIMESTAMP" => {
            let time = request["Timestamp"].as_f64().unwrap();
            (1..=LAST_RECORD).find(|record| arrival(*record) as f64 >= time).unwrap_or(LAST_RECORD + 1)
        }
        _ => LAST_RECORD + 1,
    }
}

fn record(shard: usize, number: u64) -> Value {
    json!({
        "SequenceNumber": sequence_number(shard, number),
        "ApproximateArrivalTimestamp": arrival(number),
        "PartitionKey": "key",
        "Data": aws_smithy_types::base64::encode(format!("[{shard},{number}]")),
    })
}

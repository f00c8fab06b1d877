//! A server with the stream that the fixtures from 0.1.3 on were written from. The emulator cannot serve it, because it
//! chooses its own sequence numbers and times.

use std::ops::RangeInclusive;

use axum::{
    Router,
    http::{HeaderMap, StatusCode},
    routing::post,
};
use kinesis_stream::{
    ConnectedKinesisBroker, KinesisBroker, KinesisError, KinesisPosition, KinesisStream, LeaseStore, WireFormat,
};
use kinesis_stream_support::{Op, Server};
use serde_json::{Value, json};

use super::{STREAM, shard};

/// 2026-01-01T00:00:00Z in Unix seconds. Record N of each shard arrives 10 N minutes later.
pub(super) const CREATED: u64 = 1_767_225_600;
/// The service's clock. A quiet mark counts for 23 hours.
const NOW: &str = "Thu, 01 Jan 2026 02:00:00 GMT";
/// Two digits for the stream follow, then that of the shard and that of the record.
pub(super) const NUMBER_PREFIX: &str = "4959033827149025660855969253836157109592157598913658";
/// The minute at which the stream of 0.1.5 is created again.
const RECREATED: u64 = 27;

/// The shards of the stream.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shards {
    /// This many, all open.
    Open(usize),
    /// Two open ones, with eight and four records.
    Uneven,
    /// Four, of which the last has split.
    Split,
    /// As `Split`, for a sink that has the end of the parent. No iterator is served for that shard.
    SplitAndDone,
    /// The stream was created again with one shard, which has split.
    Recreated,
}

impl Shards {
    fn created(self) -> u64 {
        if self == Self::Recreated { CREATED + RECREATED * 60 } else { CREATED }
    }

    /// What all sequence numbers of the stream begin with.
    fn prefix(self) -> String {
        let stream = match self {
            Self::Recreated => RECREATED,
            Self::Uneven => 0,
            Self::Open(_) | Self::Split | Self::SplitAndDone => 88,
        };
        format!("{NUMBER_PREFIX}{stream:02}")
    }

    pub(crate) fn sequence_number(self, shard: usize, record: u64) -> String {
        format!("{}{shard}{record}", self.prefix())
    }

    /// The shard that splits, if one does.
    fn parent(self) -> usize {
        if self == Self::Recreated { 0 } else { 3 }
    }

    fn children(self) -> [usize; 2] {
        [self.parent() + 1, self.parent() + 2]
    }

    fn count(self) -> usize {
        match self {
            Self::Open(count) => count,
            Self::Uneven => 2,
            Self::Split | Self::SplitAndDone | Self::Recreated => self.parent() + 1 + self.children().len(),
        }
    }

    fn is_closed(self, index: usize) -> bool {
        !matches!(self, Self::Open(_) | Self::Uneven) && index == self.parent()
    }

    fn is_child(self, index: usize) -> bool {
        !matches!(self, Self::Open(_) | Self::Uneven) && self.children().contains(&index)
    }

    fn records(self, index: usize) -> RangeInclusive<u64> {
        match self {
            Self::Recreated if self.is_closed(index) => 3..=6,
            Self::Recreated => 7..=8,
            Self::Uneven if index == 0 => 1..=8,
            Self::Uneven => 1..=4,
            _ if self.is_closed(index) => 1..=4,
            _ if self.is_child(index) => 5..=7,
            _ => 1..=7,
        }
    }

    /// The number after that of the last record of a shard.
    fn end(self, index: usize) -> u64 {
        self.records(index).end() + 1
    }

    /// Fails at any error but the refusal of a position that a child has from the deleted stream.
    pub(crate) fn assert_expected(self, error: &KinesisError) {
        let is_of_child =
            matches!(error, KinesisError::CheckpointLost { shard: lost, .. } if lost.as_str() != shard(self.parent()));
        assert!(self == Self::Recreated && is_of_child, "{error}");
    }

    pub(super) fn hash_keys(self, index: usize) -> Value {
        // Which of how many equal parts the shard has.
        let (part, parts) = match self {
            Self::Open(_) | Self::Uneven => (index, self.count()),
            _ if self.is_child(index) => (2 * self.parent() + index - self.children()[0], 2 * (self.parent() + 1)),
            _ => (index, self.parent() + 1),
        };
        let span = u128::MAX / parts as u128;
        let first = span.saturating_add(1) * part as u128;
        let last = first.saturating_add(span);
        json!({ "StartingHashKey": first.to_string(), "EndingHashKey": last.to_string() })
    }
}

/// A bounded read that yields every error. It starts at `latest`, as the consumers of the fixtures did.
pub(crate) fn job() -> KinesisStream {
    job_of(STREAM)
}

/// As [`job`], for another stream.
pub(super) fn job_of(name: &str) -> KinesisStream {
    KinesisStream::reliable(name).initial_position(KinesisPosition::latest()).stop_at_tip().yield_handled_errors()
}

/// The payload of a record is `[SHARD, RECORD]`.
pub(crate) async fn start(shards: Shards, store: impl LeaseStore) -> (Server, ConnectedKinesisBroker) {
    let handler = async move |headers: HeaderMap, body: String| {
        let op = Op::named(headers["x-amz-target"].to_str().unwrap());
        let request: Value = serde_json::from_str(&body).unwrap();
        if request["StartingSequenceNumber"].as_str().is_some_and(|number| !number.starts_with(&shards.prefix())) {
            let refusal = json!({ "__type": "InvalidArgumentException", "message": "the number is of another stream" });
            return (StatusCode::BAD_REQUEST, [("date", NOW)], refusal.to_string());
        }
        (StatusCode::OK, [("date", NOW)], answer(shards, op, &request).to_string())
    };
    let server = Server::start("fixed-stream", Router::new().route("/", post(handler))).unwrap();
    let broker =
        KinesisBroker::new().consumer("default").endpoint(server.endpoint()).region("us-east-1").test_credentials();
    (server, broker.wire_format(WireFormat::Json).lease_store(store).connect().await.unwrap())
}

pub(super) fn arrival(record: u64) -> u64 {
    CREATED + record * 600
}

/// An iterator is the digit of its shard and that of its next record.
pub(super) fn answer(shards: Shards, op: Op, request: &Value) -> Value {
    match op {
        Op::DescribeStreamSummary => described(STREAM, shards),
        Op::ListShards => {
            json!({ "Shards": (0..shards.count()).map(|index| listed(index, shards)).collect::<Vec<_>>() })
        }
        Op::GetShardIterator => {
            let index = (0..shards.count()).find(|index| request["ShardId"] == shard(*index)).unwrap();
            assert!(shards != Shards::SplitAndDone || !shards.is_closed(index), "a shard is read again after its end");
            json!({ "ShardIterator": format!("{index}{}", first_record(request, shards.end(index))) })
        }
        Op::GetRecords => {
            let (index, next) = request["ShardIterator"].as_str().unwrap().split_at(1);
            page(shards, index.parse().unwrap(), next.parse().unwrap())
        }
        _ => panic!("the fixed stream does not serve {op:?}"),
    }
}

pub(super) fn described(name: &str, shards: Shards) -> Value {
    json!({ "StreamDescriptionSummary": {
        "StreamName": name,
        "StreamARN": format!("arn:aws:kinesis:us-east-1:000000000000:stream/{name}"),
        "StreamStatus": "ACTIVE",
        "RetentionPeriodHours": 24,
        "StreamCreationTimestamp": shards.created(),
        "EnhancedMonitoring": [],
        "OpenShardCount": (0..shards.count()).filter(|index| !shards.is_closed(*index)).count(),
    } })
}

fn listed(index: usize, shards: Shards) -> Value {
    let mut listed = json!({
        "ShardId": shard(index),
        "HashKeyRange": shards.hash_keys(index),
        "SequenceNumberRange": { "StartingSequenceNumber": shards.sequence_number(index, 0) },
    });
    if shards.is_closed(index) {
        listed["SequenceNumberRange"]["EndingSequenceNumber"] = shards.sequence_number(index, shards.end(index)).into();
    }
    if shards.is_child(index) {
        listed["ParentShardId"] = shard(shards.parent()).into();
    }
    listed
}

/// All records of a shard from `next` on.
fn page(shards: Shards, index: usize, next: u64) -> Value {
    let records = shards.records(index).filter(|number| *number >= next).map(|number| record(shards, index, number));
    let mut page = json!({ "Records": records.collect::<Vec<_>>(), "MillisBehindLatest": 0 });
    if shards.is_closed(index) {
        let child = |index| {
            let hash_keys = shards.hash_keys(index);
            json!({ "ShardId": shard(index), "ParentShards": [shard(shards.parent())], "HashKeyRange": hash_keys })
        };
        page["ChildShards"] = shards.children().map(child).into();
    } else {
        page["NextShardIterator"] = format!("{index}{}", shards.end(index)).into();
    }
    page
}

#[expect(clippy::cast_precision_loss, reason = "a time in seconds has far fewer than 52 bits")]
fn first_record(request: &Value, end: u64) -> u64 {
    let named = || request["StartingSequenceNumber"].as_str().unwrap()[NUMBER_PREFIX.len() + 3..].parse().unwrap();
    match request["ShardIteratorType"].as_str().unwrap() {
        "TRIM_HORIZON" => 1,
        "AT_SEQUENCE_NUMBER" => u64::max(named(), 1),
        "AFTER_SEQUENCE_NUMBER" => named() + 1,
        "AT_TIMESTAMP" => {
            let time = request["Timestamp"].as_f64().unwrap();
            (1..end).find(|record| arrival(*record) as f64 >= time).unwrap_or(end)
        }
        _ => end,
    }
}

fn record(shards: Shards, shard: usize, number: u64) -> Value {
    json!({
        "SequenceNumber": shards.sequence_number(shard, number),
        "ApproximateArrivalTimestamp": arrival(number),
        "PartitionKey": "key",
        "Data": aws_smithy_types::base64::encode(format!("[{shard},{number}]")),
    })
}

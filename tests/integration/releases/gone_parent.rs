//! The leases of 0.1.9 end the row of an expired shard, and have a list of acks that ends before a skipped record.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    fs,
    future::ready,
    ops::{Range, RangeInclusive},
    sync::Arc,
    time::Duration,
};

use aws_smithy_types::base64;
use futures::future::join_all;
use kinesis_stream::{EmbeddedLeaseStore, LeaseStore, SinkPosition};
use kinesis_stream_support::Op;
use serde_json::{Value, json};

use super::{
    fixed_stream::{CREATED, Shards, arrival, described, job_of},
    items, json,
    marks::{Answer, NUMBER_PREFIX, RETENTION, delivered},
    shard,
    sinks::RecordId,
    table, unpacked,
};

pub(crate) const RELEASE: &str = "48e4549f";

/// The stream `once` or `twice`, so many minutes after its creation. Shard N has the children 2 N + 1 and 2 N + 2.
///
/// It is served only while no closed shard is listed: before the first split, or a day after the last one.
#[derive(Clone, Copy)]
struct Served {
    name: &'static str,
    minute: u64,
}

impl Served {
    fn open_shards(self) -> Range<usize> {
        match self.name {
            _ if self.minute < 100 => 0..1,
            "once" => 1..3,
            _ => 3..7,
        }
    }

    /// The records that each open shard has.
    fn kept(self) -> RangeInclusive<u64> {
        self.minute.saturating_sub(RETENTION) / 10 + 1..=self.minute / 10
    }

    fn listed(self, index: usize) -> Value {
        let open = self.open_shards();
        let mut listed = json!({
            "ShardId": shard(index),
            "HashKeyRange": Shards::Open(open.len()).hash_keys(index - open.start),
            "SequenceNumberRange": { "StartingSequenceNumber": sequence_number(index, 0) },
        });
        if index > 0 {
            listed["ParentShardId"] = shard((index - 1) / 2).into();
        }
        listed
    }

    #[expect(clippy::cast_precision_loss, reason = "a time in seconds has far fewer than 52 bits")]
    fn first_record(self, request: &Value) -> u64 {
        let end = self.kept().end() + 1;
        let named = || request["StartingSequenceNumber"].as_str().unwrap()[NUMBER_PREFIX.len() + 1..].parse().unwrap();
        match request["ShardIteratorType"].as_str().unwrap() {
            "TRIM_HORIZON" => 1,
            "AT_SEQUENCE_NUMBER" => named(),
            "AFTER_SEQUENCE_NUMBER" => named() + 1,
            "AT_TIMESTAMP" => {
                let time = request["Timestamp"].as_f64().unwrap();
                self.kept().find(|record| arrival(*record) as f64 >= time).unwrap_or(end)
            }
            _ => end,
        }
    }

    /// An iterator is the digit of its shard and the number of its next record.
    fn answer(self, op: Op, request: &Value) -> Answer {
        match op {
            Op::DescribeStreamSummary => Ok(described(self.name, Shards::Open(self.open_shards().len()))),
            Op::ListShards => {
                Ok(json!({ "Shards": self.open_shards().map(|index| self.listed(index)).collect::<Vec<_>>() }))
            }
            Op::GetShardIterator => {
                let index = self.open_shards().find(|index| request["ShardId"] == shard(*index));
                let index = index.ok_or("ResourceNotFoundException")?;
                Ok(json!({ "ShardIterator": format!("{index}{}", self.first_record(request)) }))
            }
            Op::GetRecords => {
                let (index, next) = request["ShardIterator"].as_str().unwrap().split_at(1);
                let (index, next): (usize, u64) = (index.parse().unwrap(), next.parse().unwrap());
                let records = self.kept().filter(|number| *number >= next).map(|number| record(index, number));
                Ok(json!({
                    "Records": records.collect::<Vec<_>>(),
                    "NextShardIterator": format!("{index}{}", self.kept().end() + 1),
                    "MillisBehindLatest": 0,
                }))
            }
            _ => panic!("the stream does not serve {op:?}"),
        }
    }
}

fn sequence_number(shard: usize, record: u64) -> String {
    format!("{NUMBER_PREFIX}{shard}{record:04}")
}

fn record(shard: usize, number: u64) -> Value {
    json!({
        "SequenceNumber": sequence_number(shard, number),
        "ApproximateArrivalTimestamp": arrival(number),
        "PartitionKey": "key",
        "Data": base64::encode(format!("[{shard},{number}]")),
    })
}

/// Runs each consumer on the leases from this file.
pub(crate) async fn check(store: impl LeaseStore, file: &str) {
    let store: Arc<dyn LeaseStore> = Arc::new(store);
    let position = json::<BTreeMap<String, SinkPosition>>(RELEASE, "sink-positions.json").remove(file).unwrap();
    let with_sink = job_of("once").resume_from(move |shard, _| {
        ready(Ok::<_, Infallible>((shard.as_str() == position.shard().as_str()).then(|| position.clone())))
    });
    let all_of = |shards: Range<usize>| -> Vec<RecordId> {
        shards.flat_map(|shard| (21..=164).map(move |record| (shard, record))).collect()
    };
    let next_day = RETENTION + 208;
    let consumers = [
        ("twice", "twice", next_day, job_of("twice"), all_of(3..7)),
        ("latest", "once", next_day, job_of("once"), all_of(1..3)),
        ("job", "once", next_day, job_of("once"), all_of(1..3)),
        ("acks", "once", next_day, job_of("once").remember_acks(), all_of(1..3)),
        ("own", "once", next_day, with_sink, all_of(1..3)),
        ("skipped", "once", 68, job_of("once").remember_acks(), vec![(0, 2), (0, 4), (0, 5), (0, 6)]),
    ];
    let runs = consumers.map(|(consumer, name, minute, stream, expected)| {
        let now = Duration::from_secs(CREATED) + Duration::from_mins(minute);
        let answer = move |op, request: &Value| Served { name, minute }.answer(op, request);
        let run = Box::pin(delivered::<RecordId>(now, answer, Arc::clone(&store), consumer, stream));
        async move {
            let mut records = run.await;
            records.sort_by_key(|(shard, _)| *shard);
            assert_eq!(records, expected, "{consumer}");
        }
    });
    join_all(runs).await;
}

// A17, H6
#[tokio::test]
async fn a_lease_file_resumes_after_a_gone_parent_and_a_skipped_record() {
    let copy = unpacked(RELEASE, "leases.redb.gz");
    check(EmbeddedLeaseStore::open(&copy).unwrap(), "leases.redb.gz").await;
    fs::remove_file(copy).unwrap();
}

// A17, H6
#[tokio::test]
async fn a_lease_table_resumes_after_a_gone_parent_and_a_skipped_record() {
    let (_server, store) = table(items(RELEASE)).await;
    check(store, "dynamodb.json").await;
}

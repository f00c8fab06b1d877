//! A stream that is resharded or recreated at given times, for polling and fan-out. All times are in seconds.

use std::{convert::Infallible, ops::Range, sync::Arc};

use aws_smithy_eventstream::frame::write_message_to;
use aws_smithy_runtime_api::client::{
    http::{HttpClient, HttpConnector, HttpConnectorFuture, SharedHttpConnector, http_client_fn},
    orchestrator::{HttpRequest, HttpResponse},
};
use aws_smithy_types::{
    body::SdkBody,
    byte_stream::ByteStream,
    event_stream::{Header, HeaderValue, Message},
};
use bytes::Bytes;
use http_body::Frame;
use http_body_util::StreamBody;
use kinesis_stream::{LeaseStore, prelude::*};
use kinesis_stream_support::Op;
use serde_json::{Value, json};
use tokio::time::{Duration, Instant, sleep, sleep_until};

use crate::{
    millis,
    retention::{ARN, DAY},
    seconds,
    service::{self, Response, START},
};

pub(crate) const NEVER: u64 = 1_000 * DAY;

/// When a shard is open, and its parents.
pub(crate) type Life = (Range<u64>, &'static [usize]);

/// The sequence number of a record is the Unix time of its arrival.
pub(crate) fn arrival(record: &Delivery) -> u64 {
    record.sequence_number().to_string().parse::<u64>().unwrap() - START
}

#[derive(Clone, Debug)]
pub(crate) struct Lineage {
    began: Instant,
    /// Each open shard gets a record at the multiples of this time.
    gap: u64,
    /// The shards of each stream that has the name. A stream is created when its first shard opens.
    streams: Arc<[Vec<Life>]>,
}

impl Lineage {
    pub(crate) fn new(gap: u64, streams: impl Into<Arc<[Vec<Life>]>>) -> Self {
        Self { began: Instant::now(), gap, streams: streams.into() }
    }

    /// Waits until this time, and starts a program.
    pub(crate) async fn connect(&self, at: u64, leases: impl LeaseStore) -> ConnectedKinesisBroker {
        sleep_until(self.began + seconds(at)).await;
        let lineage = self.clone();
        let plain = service::client(self.began, move |op, request| lineage.clone().answer(op, request).boxed());
        let lineage = self.clone();
        let client = http_client_fn(move |settings, parts| {
            SharedHttpConnector::new(WithFanOut(lineage.clone(), plain.http_connector(settings, parts)))
        });
        service::broker(client, leases).owner_id(format!("since-{at}")).connect().await.unwrap()
    }

    pub(crate) fn now(&self) -> u64 {
        self.began.elapsed().as_secs()
    }

    fn shards(&self) -> &[Life] {
        self.streams.iter().rfind(|shards| shards[0].0.start <= self.now()).unwrap()
    }

    fn listed(&self) -> impl Iterator<Item = usize> {
        let exists = |(open, _): &Life| (open.start..open.end + DAY).contains(&self.now());
        (0..self.shards().len()).filter(move |shard| exists(&self.shards()[*shard]))
    }

    async fn answer(self, op: Op, request: Value) -> Response {
        sleep(millis(10)).await;
        let body = match op {
            Op::GetShardIterator => self.place(&request["ShardId"], &request).map(|at| json!({ "ShardIterator": at })),
            Op::GetRecords => self.page(request["ShardIterator"].as_str().unwrap()),
            Op::ListShards => Some(json!({ "Shards": self.listed().map(|id| self.shard(id)).collect::<Value>() })),
            Op::DescribeStreamConsumer => Some(json!({ "ConsumerDescription": {
                "ConsumerARN": format!("{ARN}/consumer/alerts:1"),
                "ConsumerStatus": "ACTIVE",
            } })),
            _ => Some(json!({ "StreamDescriptionSummary": {
                "StreamName": "quakes",
                "StreamARN": ARN,
                "StreamStatus": "ACTIVE",
                "RetentionPeriodHours": 24,
                "StreamCreationTimestamp": START + self.shards()[0].0.start,
                "OpenShardCount": 1,
            } })),
        };
        body.map_or_else(not_found, |body| (200, body))
    }

    fn shard(&self, shard: usize) -> Value {
        let (open, parents) = &self.shards()[shard];
        let parents: Vec<_> = parents.iter().copied().map(id).collect();
        json!({
            "ShardId": id(shard),
            "ParentShardId": parents.first(),
            "AdjacentParentShardId": parents.get(1),
            "ParentShards": parents,
            "HashKeyRange": { "StartingHashKey": "0", "EndingHashKey": u128::MAX.to_string() },
            "SequenceNumberRange": {
                "StartingSequenceNumber": (START + open.start).to_string(),
                "EndingSequenceNumber": (open.end <= self.now()).then(|| (START + open.end).to_string()),
            },
        })
    }

    /// The iterator for a position.
    fn place(&self, shard: &Value, position: &Value) -> Option<String> {
        let shard = self.listed().find(|listed| *shard == id(*listed))?;
        let text = |polled: &str, pushed: &str| position[polled].as_str().or(position[pushed].as_str()).unwrap();
        let number = || text("StartingSequenceNumber", "SequenceNumber").parse::<u64>().unwrap();
        let from = match text("ShardIteratorType", "Type") {
            "TRIM_HORIZON" => START,
            "LATEST" => START + self.now(),
            "AT_TIMESTAMP" => Duration::from_secs_f64(position["Timestamp"].as_f64().unwrap()).as_secs(),
            "AT_SEQUENCE_NUMBER" => number(),
            _ => number() + 1,
        };
        Some(self.iterator(shard, from.saturating_sub(START)))
    }

    fn iterator(&self, shard: usize, from: u64) -> String {
        json!([self.shards()[0].0.start, shard, from]).to_string()
    }

    /// A response of `GetRecords`, which is also an event of `SubscribeToShard`.
    fn page(&self, iterator: &str) -> Option<Value> {
        let (created, shard, from): (u64, usize, u64) = serde_json::from_str(iterator).unwrap();
        self.listed().find(|listed| *listed == shard && created == self.shards()[0].0.start)?;
        let (open, now) = (&self.shards()[shard].0, self.now());
        let first = from.max(open.start).max(now.saturating_sub(DAY));
        let records = (first.div_ceil(self.gap)..open.end.min(now).div_ceil(self.gap)).map(|index| {
            json!({
                "SequenceNumber": (START + index * self.gap).to_string(),
                "ApproximateArrivalTimestamp": START + index * self.gap,
                "PartitionKey": "key",
                "Data": "YWJj",
            })
        });
        let mut page = json!({ "Records": records.collect::<Value>(), "MillisBehindLatest": 0 });
        if now < open.end {
            page["NextShardIterator"] = self.iterator(shard, now).into();
            page["ContinuationSequenceNumber"] = (START + now - 1).to_string().into();
        } else {
            let children = self.listed().filter(|child| self.shards()[*child].1.contains(&shard));
            page["ChildShards"] = children.map(|child| self.shard(child)).collect();
        }
        Some(page)
    }
}

fn id(shard: usize) -> String {
    format!("shardId-{shard:012}")
}

/// Serves `SubscribeToShard`, and passes other calls on.
#[derive(Debug)]
struct WithFanOut(Lineage, SharedHttpConnector);

impl HttpConnector for WithFanOut {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        if Op::named(request.headers().get("x-amz-target").unwrap()) != Op::SubscribeToShard {
            return self.1.call(request);
        }
        let lineage = self.0.clone();
        HttpConnectorFuture::new(async move {
            let body = ByteStream::new(request.into_body()).collect().await.unwrap().into_bytes();
            let request: Value = serde_json::from_slice(&body).unwrap();
            let Some(iterator) = lineage.place(&request["ShardId"], &request["StartingPosition"]) else {
                return Ok(HttpResponse::new(400.try_into().unwrap(), not_found().1.to_string().into()));
            };
            let events = stream::unfold((lineage, json!(iterator)), async |(lineage, iterator)| {
                sleep(seconds(1)).await;
                let page = lineage.page(iterator.as_str()?)?;
                Some((frame("SubscribeToShardEvent", &page), (lineage, page["NextShardIterator"].clone())))
            });
            let frames =
                stream::iter([frame("initial-response", &json!({}))]).chain(events.fuse()).map(Ok::<_, Infallible>);
            Ok(HttpResponse::new(200.try_into().unwrap(), SdkBody::from_body_1_x(StreamBody::new(frames))))
        })
    }
}

fn not_found() -> Response {
    service::error(400, "ResourceNotFoundException", "no such shard")
}

fn frame(name: &'static str, payload: &Value) -> Frame<Bytes> {
    let headers = [(":event-type", name), (":content-type", "application/x-amz-json-1.1"), (":message-type", "event")];
    let headers = headers.map(|(name, value)| Header::new(name, HeaderValue::String(value.into())));
    let mut frame = Vec::new();
    write_message_to(&Message::new_from_parts(headers.into(), payload.to_string()), &mut frame).unwrap();
    Frame::data(frame.into())
}

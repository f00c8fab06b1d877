//! The operations.

use std::{
    convert::Infallible,
    fmt, iter,
    ops::Range,
    str,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use axum::{
    Router,
    body::{Body, to_bytes},
    extract::{Request, State},
    http::{StatusCode, header::CONTENT_TYPE},
    response::{IntoResponse, Response},
};
use ferrokinesis::event_stream::{encode_initial_response, encode_subscribe_event};
use futures::stream;
use kinesis_stream_testing::{AwsError, Op, cbor};
use minicbor::{Decoder, Encoder, decode::Error};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{
    Canned, Tally,
    page::{Format, Template, formatted, position, sequence_number},
    tally::Count,
};

/// The maximum number of shards on one page of a listing.
const LISTED_AT_ONCE: usize = 1_000;

/// The limit of a `GetRecords` call that names no limit, as in the service.
const DEFAULT_READ_LIMIT: u64 = 10_000;

/// The maximum size of a request: above the 10 MiB of the service, with room for base64.
const BODY_LIMIT: usize = 16 << 20;

/// How far a backlog lags, how long each byte of its responses takes, and the bytes of its largest page.
const BACKLOG_MILLIS: u32 = 3_600_000;
const BACKLOG_TIME_PER_BYTE: std::time::Duration = std::time::Duration::from_nanos(20);
pub(super) const LARGEST_PAGE: usize = 10 << 20;

/// The field of a response that tells how to go on: of `GetRecords`, and of an event of `SubscribeToShard`.
pub(super) const ITERATOR: &str = "NextShardIterator";
const CONTINUATION: &str = "ContinuationSequenceNumber";

/// The service, and a function that returns the counts of its calls.
pub(super) fn router(canned: Canned) -> (Router, impl Fn() -> Tally) {
    let data = canned.data();
    let template = |format| Template::new(format, canned.records_per_page, &data, usize::MAX);
    let service = Arc::new(Service::new(canned, template(Format::Json), template(Format::Cbor)));
    let asked = Arc::clone(&service);
    (Router::new().fallback(handle).with_state(service), move || asked.tally())
}

async fn handle(State(service): State<Arc<Service>>, request: Request) -> Response {
    let target = request.headers().get("x-amz-target").and_then(|target| target.to_str().ok());
    let op = Op::named(target.unwrap_or_default());
    let format = if cbor::is_cbor(request.headers()) { Format::Cbor } else { Format::Json };
    let Ok(body) = to_bytes(request.into_body(), BODY_LIMIT).await else {
        return StatusCode::PAYLOAD_TOO_LARGE.into_response();
    };
    let _in_flight = service.count(op).map(Count::enter);
    if !service.canned.latency.is_zero() {
        sleep(service.canned.latency).await;
    }
    if op == Op::SubscribeToShard {
        let events = service.events(&serde_json::from_slice(&body).unwrap_or_default());
        let Some(events) = events else { return AwsError::INVALID_ARGUMENT.into_response() };
        return ([(CONTENT_TYPE, "application/vnd.amazon.eventstream")], events).into_response();
    }
    let Some(answer) = service.answer(format, op, &body) else { return AwsError::INVALID_ARGUMENT.into_response() };
    if service.canned.is_backlog {
        sleep(BACKLOG_TIME_PER_BYTE * u32::try_from(answer.len()).unwrap_or(u32::MAX)).await;
    }
    let content_type = if format == Format::Json { "application/x-amz-json-1.1" } else { cbor::CONTENT_TYPE };
    ([(CONTENT_TYPE, content_type)], Body::from(answer)).into_response()
}

#[derive(Debug)]
pub(super) struct Service {
    canned: Canned,
    /// The data of a record that is formatted.
    data: Vec<u8>,
    json: Template,
    cbor: Template,
    /// The number of records put so far.
    put: AtomicUsize,
    listings: Count,
    iterators: Count,
    reads: Count,
}

impl Service {
    pub(super) fn new(canned: Canned, json: Template, cbor: Template) -> Self {
        let [listings, iterators, reads] = [const { Count::new() }; 3];
        Self { canned, data: canned.data(), json, cbor, put: AtomicUsize::new(0), listings, iterators, reads }
    }

    /// An endless page for each shard. Only the first `busy` ones have records.
    pub(super) fn first_pages(&self, format: Format, busy: usize) -> impl Iterator<Item = Vec<u8>> {
        let template = self.template(format);
        (0..self.canned.shards).map(move |shard| {
            let records = if shard < busy { self.canned.records_per_page } else { 0 };
            template.fill(shard, 0..records, Some((ITERATOR, format!("{shard}/0"))))
        })
    }

    fn template(&self, format: Format) -> &Template {
        if format == Format::Json { &self.json } else { &self.cbor }
    }

    /// The response with the records at these positions of a shard, and the field that tells how to go on.
    fn records(&self, format: Format, shard: usize, positions: Range<usize>, next: Option<(&str, String)>) -> Vec<u8> {
        if self.canned.formats_each_record {
            formatted(format, shard, positions, &self.data, (next, 0))
        } else {
            self.template(format).fill(shard, positions, next)
        }
    }

    /// How many records a shard has. An endless shard has `usize::MAX`.
    fn shard_len(&self) -> usize {
        self.canned.pages.map_or(usize::MAX, |pages| pages * self.canned.records_per_page)
    }

    /// The positions of the page that begins at `first`, which holds at most `limit` records.
    fn page(&self, first: usize, limit: usize) -> Range<usize> {
        let len = limit.min(self.canned.records_per_page);
        first..(first + len).min(self.shard_len())
    }

    fn count(&self, op: Op) -> Option<&Count> {
        match op {
            Op::ListShards => Some(&self.listings),
            Op::GetShardIterator => Some(&self.iterators),
            Op::GetRecords => Some(&self.reads),
            _ => None,
        }
    }

    fn tally(&self) -> Tally {
        Tally {
            listings: self.listings.all(),
            iterators: self.iterators.all(),
            iterators_at_once: self.iterators.most(),
            reads: self.reads.all(),
            reads_at_once: self.reads.most(),
        }
    }

    /// The response to a request with this body, in the format of the request. `None` for a request that it does not
    /// support.
    pub(super) fn answer(&self, format: Format, op: Op, body: &[u8]) -> Option<Vec<u8>> {
        let request_json = match (format, op) {
            (Format::Json, Op::PutRecords) => return Some(self.put(body).into_bytes()),
            (Format::Cbor, Op::PutRecords) => return self.put_in_cbor(body).ok(),
            (Format::Cbor, Op::GetRecords) => return self.read(format, &cbor::to_json(body).ok()?),
            (Format::Cbor, _) => cbor::to_json(body).ok()?,
            (Format::Json, _) => serde_json::from_slice(body).unwrap_or_default(),
        };
        let answer = match op {
            Op::DescribeStreamConsumer => describe_consumer(&request_json),
            Op::DescribeStreamSummary => self.describe(&request_json),
            Op::ListShards => self.list(&request_json),
            Op::GetShardIterator => self.place(&request_json)?,
            Op::GetRecords => return self.read(format, &request_json),
            _ => return None,
        };
        Some(if format == Format::Cbor { cbor::from_json(&answer) } else { answer.to_string().into_bytes() })
    }

    fn describe(&self, request_json: &Value) -> Value {
        let stream = request_json["StreamName"].as_str().unwrap_or_default();
        json!({ "StreamDescriptionSummary": {
            "StreamName": stream,
            "StreamARN": format!("arn:aws:kinesis:us-east-1:000000000000:stream/{stream}"),
            "StreamStatus": "ACTIVE",
            "RetentionPeriodHours": 24,
            "StreamCreationTimestamp": 1_517_363_000,
            "EnhancedMonitoring": [],
            "OpenShardCount": if self.canned.pages.is_none() { self.canned.shards } else { 0 },
        } })
    }

    /// A token is the number of the first shard of its page.
    fn list(&self, request_json: &Value) -> Value {
        let shards = self.canned.shards;
        let width = u128::MAX / u128::try_from(shards.max(1)).unwrap_or(u128::MAX);
        let last = |i: u128| if i + 1 == shards as u128 { u128::MAX } else { width * (i + 1) - 1 };
        let shard = |i: usize| {
            let mut range = json!({ "StartingSequenceNumber": sequence_number(i, 0) });
            if let Some(pages) = self.canned.pages {
                range["EndingSequenceNumber"] = sequence_number(i, pages * self.canned.records_per_page).into();
            }
            json!({
                "ShardId": format!("shardId-{i:012}"),
                "HashKeyRange": {
                    "StartingHashKey": (width * i as u128).to_string(),
                    "EndingHashKey": last(i as u128).to_string(),
                },
                "SequenceNumberRange": range,
            })
        };
        let first = request_json["NextToken"].as_str().and_then(|token| token.parse().ok()).unwrap_or(0);
        let end = shards.min(first + LISTED_AT_ONCE);
        let mut page = json!({ "Shards": (first..end).map(shard).collect::<Vec<_>>() });
        if end < shards {
            page["NextToken"] = end.to_string().into();
        }
        page
    }

    fn place(&self, request_json: &Value) -> Option<Value> {
        let (kind, number) = (&request_json["ShardIteratorType"], &request_json["StartingSequenceNumber"]);
        Some(json!({ "ShardIterator": self.start(&request_json["ShardId"], kind, number)?.to_string() }))
    }

    /// The position of the shard's first record, of the requested record, or of the record after that.
    fn start(&self, shard: &Value, kind: &Value, number: &Value) -> Option<PagePosition> {
        let shard = shard.as_str()?.strip_prefix("shardId-")?.parse().ok()?;
        let record = match number.as_str() {
            None => 0,
            Some(number) => position(number)? + usize::from(kind == "AFTER_SEQUENCE_NUMBER"),
        };
        (shard < self.canned.shards).then_some(PagePosition { shard, record })
    }

    /// The events of a subscription: pages from the requested record to the end of the shard.
    fn events(self: &Arc<Self>, request_json: &Value) -> Option<Body> {
        let start = &request_json["StartingPosition"];
        let PagePosition { shard, record } =
            self.start(&request_json["ShardId"], &start["Type"], &start["SequenceNumber"])?;
        let firsts = (record..self.shard_len()).step_by(self.canned.records_per_page.max(1));
        let service = Arc::clone(self);
        let event = move |first| {
            let page = service.page(first, usize::MAX);
            let last = sequence_number(shard, page.end - 1);
            let next = (page.end < service.shard_len()).then_some((CONTINUATION, last));
            encode_subscribe_event(&service.records(Format::Json, shard, page, next), "application/json")
        };
        let frames = iter::once(encode_initial_response()).chain(firsts.map(event));
        Some(Body::from_stream(stream::iter(frames.map(Ok::<_, Infallible>))))
    }

    /// A result for each record. The request is not parsed: its number of partition keys is its number of records.
    fn put(&self, request_json: &[u8]) -> String {
        let count = str::from_utf8(request_json).unwrap_or_default().matches(r#""PartitionKey":"#).count();
        let first = self.put.fetch_add(count, Ordering::Relaxed);
        let mut answer = r#"{"FailedRecordCount":0,"Records":["#.to_owned();
        for position in first..first + count {
            let number = sequence_number(0, position);
            let comma = if position == first { "" } else { "," };
            answer.push_str(comma);
            answer.push_str(r#"{"SequenceNumber":""#);
            answer.push_str(&number);
            answer.push_str(r#"","ShardId":"shardId-000000000000"}"#);
        }
        answer.push_str("]}");
        answer
    }

    /// The same in CBOR.
    fn put_in_cbor(&self, request: &[u8]) -> Result<Vec<u8>, Error> {
        let count = records_in(request)?;
        let first = self.put.fetch_add(count, Ordering::Relaxed);
        let mut e = Encoder::new(Vec::with_capacity(count * 128));
        let mut write = || {
            e.map(2)?.str("FailedRecordCount")?.u8(0)?.str("Records")?.array(count as u64)?;
            for position in first..first + count {
                e.map(2)?.str("SequenceNumber")?.str(&sequence_number(0, position))?;
                e.str("ShardId")?.str("shardId-000000000000")?;
            }
            Ok::<_, minicbor::encode::Error<_>>(())
        };
        write().map_err(Error::message)?;
        Ok(e.into_writer())
    }

    fn read(&self, format: Format, request_json: &Value) -> Option<Vec<u8>> {
        let PagePosition { shard, record } = PagePosition::parse(request_json["ShardIterator"].as_str()?)?;
        let limit = usize::try_from(request_json["Limit"].as_u64().unwrap_or(DEFAULT_READ_LIMIT)).ok()?;
        let iterator_at = |record| (ITERATOR, PagePosition { shard, record }.to_string());
        if self.canned.is_backlog {
            let end = record + limit.min((LARGEST_PAGE / self.data.len()).max(1));
            return Some(formatted(format, shard, record..end, &self.data, (Some(iterator_at(end)), BACKLOG_MILLIS)));
        }
        if record >= self.shard_len() {
            return Some(self.template(format).empty());
        }
        let page = self.page(record, limit);
        let next = (page.end < self.shard_len()).then(|| iterator_at(page.end));
        Some(self.records(format, shard, page, next))
    }
}

/// Every consumer exists.
fn describe_consumer(request_json: &Value) -> Value {
    json!({ "ConsumerDescription": {
        "ConsumerARN": request_json["ConsumerARN"],
        "ConsumerName": "bench",
        "ConsumerStatus": "ACTIVE",
        "ConsumerCreationTimestamp": 1_517_363_000,
        "StreamARN": "arn:aws:kinesis:us-east-1:000000000000:stream/bench",
    } })
}

/// The length of the list of records in a request. The data is not read.
fn records_in(request: &[u8]) -> Result<usize, Error> {
    let mut d = Decoder::new(request);
    for _ in 0..d.map()?.unwrap_or_default() {
        if d.str()? == "Records" {
            return Ok(usize::try_from(d.array()?.unwrap_or_default()).unwrap_or_default());
        }
        d.skip()?;
    }
    Ok(0)
}

/// Where a page begins in a shard, written `<shard>/<record>`.
struct PagePosition {
    shard: usize,
    record: usize,
}

impl PagePosition {
    fn parse(text: &str) -> Option<Self> {
        let (shard, record) = text.split_once('/')?;
        Some(Self { shard: shard.parse().ok()?, record: record.parse().ok()? })
    }
}

impl fmt::Display for PagePosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.shard, self.record)
    }
}

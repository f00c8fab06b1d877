//! A shard with little traffic, whose records expire after a day. A read at an expired position continues at the oldest
//! record.

use aws_smithy_runtime_api::client::{
    http::{HttpClient, HttpConnector, HttpConnectorFuture, SharedHttpClient, SharedHttpConnector, http_client_fn},
    orchestrator::{HttpRequest, HttpResponse},
};
use aws_smithy_types::{DateTime, body::SdkBody, byte_stream::ByteStream, date_time::Format};
use kinesis_stream_support::{Op, cbor};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::case::{Case, Ending};

/// What the clock of the service shows at the start. All times here are in seconds.
pub(crate) const START: u64 = 1_517_400_000;
pub(crate) const DAY: u64 = 86_400;

/// The sequence number of the first record.
const FIRST_NUMBER: u64 = 1_000_000;

/// Starts a producer that writes a record in the middle of each `interval`.
pub(crate) fn start(interval: u64) -> SharedHttpClient {
    let shard = ExpiringShard { began: Instant::now(), interval };
    let empty = Case::new(0, &[], Ending::Handle(1), 0).stream.start();
    http_client_fn(move |settings, components| {
        SharedHttpConnector::new(ExpiringStream { shard, listings: empty.http_connector(settings, components) })
    })
}

#[derive(Clone, Copy, Debug)]
struct ExpiringShard {
    began: Instant,
    interval: u64,
}

impl ExpiringShard {
    fn now(self) -> u64 {
        START + self.began.elapsed().as_secs()
    }

    fn arrival(self, index: u64) -> u64 {
        START + index * self.interval + self.interval / 2
    }

    /// The index of the first record that arrives at this time or later.
    fn first_since(self, time: u64) -> u64 {
        time.saturating_sub(self.arrival(0)).div_ceil(self.interval)
    }

    /// An iterator is the index of its next record.
    fn iterator(self, request: &Value) -> Value {
        let named = || request["StartingSequenceNumber"].as_str().unwrap().parse::<u64>().unwrap() - FIRST_NUMBER;
        let index = match request["ShardIteratorType"].as_str().unwrap() {
            "TRIM_HORIZON" => 0,
            "AT_SEQUENCE_NUMBER" => named(),
            "AFTER_SEQUENCE_NUMBER" => named() + 1,
            other => panic!("no job opens its shard with {other}"),
        };
        json!({ "ShardIterator": index.to_string() })
    }

    fn page(self, request: &Value) -> Value {
        let asked: u64 = request["ShardIterator"].as_str().unwrap().parse().unwrap();
        let first = asked.max(self.first_since(self.now() - DAY));
        let end = self.first_since(self.now()).min(first + request["Limit"].as_u64().unwrap());
        let record = |index: u64| {
            json!({
                "SequenceNumber": (FIRST_NUMBER + index).to_string(),
                "ApproximateArrivalTimestamp": self.arrival(index),
                "PartitionKey": "key",
                "Data": "YWJj",
            })
        };
        json!({
            "Records": (first..end).map(record).collect::<Vec<_>>(),
            "NextShardIterator": end.to_string(),
            "MillisBehindLatest": self.now().saturating_sub(self.arrival(end)) * 1_000,
        })
    }

    async fn respond(self, op: Op, request: HttpRequest) -> HttpResponse {
        let body = ByteStream::new(request.into_body()).collect().await.unwrap().into_bytes();
        let (content_type, answer) = if op == Op::GetRecords {
            (cbor::CONTENT_TYPE, cbor::from_json(&self.page(&cbor::to_json(&body).unwrap())))
        } else {
            ("application/x-amz-json-1.1", self.iterator(&serde_json::from_slice(&body).unwrap()).to_string().into())
        };
        let mut response = HttpResponse::new(200.try_into().unwrap(), SdkBody::from(answer));
        let date = DateTime::from_secs(self.now().try_into().unwrap());
        response.headers_mut().insert("date", date.fmt(Format::HttpDate).unwrap());
        response.headers_mut().insert("content-type", content_type);
        response
    }
}

#[derive(Debug)]
struct ExpiringStream {
    shard: ExpiringShard,
    /// Describes the stream and lists its shard.
    listings: SharedHttpConnector,
}

impl HttpConnector for ExpiringStream {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let shard = self.shard;
        match request.headers().get("x-amz-target").map(Op::named) {
            Some(op @ (Op::GetRecords | Op::GetShardIterator)) => {
                HttpConnectorFuture::new(async move { Ok(shard.respond(op, request).await) })
            }
            _ => self.listings.call(request),
        }
    }
}

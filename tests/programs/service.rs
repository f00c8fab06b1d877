//! Kinesis in this process: with a steady load, or as a function of each request.

use std::{fmt, ops::Range, sync::Arc};

use aws_credential_types::{Credentials, provider::SharedCredentialsProvider};
use aws_smithy_runtime_api::client::{
    http::{HttpConnector, HttpConnectorFuture, SharedHttpClient, SharedHttpConnector, http_client_fn},
    orchestrator::{HttpRequest, HttpResponse},
};
use aws_smithy_types::{DateTime, body::SdkBody, byte_stream::ByteStream, date_time::Format};
use futures::future::BoxFuture;
use kinesis_stream::{LeaseStore, MemoryLeaseStore, SdkConfig, prelude::*};
use kinesis_stream_support::{
    Op,
    canned::{ShardLoad, StrayThrottles, TimedStream},
    cbor,
};
use serde_json::{Value, json};
use tokio::time::{Duration, Instant};

/// What the clock of the service shows at the start, in seconds.
pub(crate) const START: u64 = 1_517_400_000;

pub(crate) fn live() -> KinesisStream {
    KinesisStream::reliable("quakes")
}

pub(crate) fn job() -> KinesisStream {
    live().stop_at_tip()
}

/// A `sink_check` for a sink that works, or whose handler reports the outages.
pub(crate) fn working_sink() -> future::Ready<Result<(), &'static str>> {
    future::ok(())
}

/// A `sink_check` that fails in these `seconds` after `began`.
pub(crate) fn sink_down(began: Instant, seconds: Range<u64>) -> impl Fn() -> future::Ready<Result<(), &'static str>> {
    move || if seconds.contains(&began.elapsed().as_secs()) { future::err("503") } else { future::ok(()) }
}

pub(crate) fn broker(client: SharedHttpClient, leases: impl LeaseStore) -> KinesisBroker {
    let config = SdkConfig::builder()
        .behavior_version(aws_config::BehaviorVersion::latest())
        .region(aws_config::Region::new("us-east-1"))
        // The HTTP client answers in this process, and opens no socket.
        .endpoint_url("http://127.0.0.1")
        .credentials_provider(SharedCredentialsProvider::new(Credentials::new("test", "test", None, None, "test")))
        .http_client(client)
        .build();
    // The owner's name seeds a subscription's jitter, so a fixed name makes it repeat. A publisher's jitter is random.
    KinesisBroker::from_config(config).consumer("default").owner_id("test").lease_store(leases)
}

/// Connects to so many shards, each with this backlog.
pub(crate) async fn with_backlog(shards: usize, backlog: usize) -> ConnectedKinesisBroker {
    broker(self::backlog(shards, backlog), MemoryLeaseStore::new()).connect().await.unwrap()
}

/// Serves so many shards, each with this backlog.
pub(crate) fn backlog(shards: usize, backlog: usize) -> SharedHttpClient {
    let stream = TimedStream {
        shards: vec![ShardLoad { backlog, per_second: 0 }; shards],
        record_bytes: 16,
        keys: 50,
        round_trip: Duration::from_millis(10),
        throttles: StrayThrottles::Percent(0),
    };
    stream.start()
}

/// The status and the body.
pub(crate) type Response = (u16, Value);

pub(crate) fn error(status: u16, kind: &str, message: &str) -> Response {
    (status, json!({ "__type": kind, "message": message }))
}

/// The clock of the service shows [`START`] at `began`.
pub(crate) fn client(
    began: Instant,
    answer: impl Fn(Op, Value) -> BoxFuture<'static, Response> + Send + Sync + 'static,
) -> SharedHttpClient {
    let service = Service { began, answer: Arc::new(answer) };
    http_client_fn(move |_, _| SharedHttpConnector::new(service.clone()))
}

#[derive(Clone)]
struct Service {
    began: Instant,
    answer: Arc<dyn Fn(Op, Value) -> BoxFuture<'static, Response> + Send + Sync>,
}

impl Service {
    async fn respond(self, request: HttpRequest) -> HttpResponse {
        let op = Op::named(request.headers().get("x-amz-target").unwrap());
        let content_type = request.headers().get("content-type").unwrap().to_owned();
        let is_cbor = content_type == cbor::CONTENT_TYPE;
        let body = ByteStream::new(request.into_body()).collect().await.unwrap().into_bytes();
        let asked = if is_cbor { cbor::to_json(&body).unwrap() } else { serde_json::from_slice(&body).unwrap() };
        let (status, answer) = (self.answer)(op, asked).await;
        let body = if is_cbor { SdkBody::from(cbor::from_json(&answer)) } else { answer.to_string().into() };
        let date = DateTime::from_secs((START + self.began.elapsed().as_secs()).try_into().unwrap());
        let mut response = HttpResponse::new(status.try_into().unwrap(), body);
        response.headers_mut().insert("date", date.fmt(Format::HttpDate).unwrap());
        response.headers_mut().insert("content-type", content_type);
        response
    }
}

impl HttpConnector for Service {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        HttpConnectorFuture::new(self.clone().respond(request).map(Ok))
    }
}

impl fmt::Debug for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Service").finish_non_exhaustive()
    }
}

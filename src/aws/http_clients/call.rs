//! One call in a pool: it tells its member of each byte that arrives, and fails when the member is dead or
//! its body stalls. Its upload ends with it.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use aws_smithy_runtime_api::{
    box_error::BoxError,
    client::{
        http::HttpConnectorFuture,
        orchestrator::{HttpRequest, HttpResponse},
        result::ConnectorError,
    },
};
use aws_smithy_types::body::SdkBody;
use bytes::Bytes;
use futures::{TryStreamExt, stream};
use http_body::{Body, Frame, SizeHint};
use http_body_util::{BodyExt, StreamBody};
use tokio::{
    select,
    time::{Duration, Instant},
};

use super::{latency::PoolLatencyTracker, pooled_client::ClientCallGuard};
use crate::util::timer::Timer;

/// How long the body of a call that is safe to repeat may stall. Kinesis sends an event every five seconds.
const BODY_STALL_TIMEOUT: Duration = Duration::from_secs(7);

/// How long the body may still go on after its stall was noticed. A stopped process has yet to read its sockets.
const STALL_GRACE: Duration = Duration::from_secs(1);

/// A subscription that has had events for this long has shown that its server sends them when the shard is idle too.
const STALL_DETECTION_WARM_UP: Duration = Duration::from_secs(9);

/// The usual size of a frame of HTTP/2. Pieces of 4 KiB cost a publisher up to 17 % more CPU there, and these 2 %.
const UPLOAD_CHUNK_BYTES: usize = 16 << 10;

/// What a call does, as far as that decides whether it may be cut off or repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PooledCallKind {
    Read,
    Subscription,
    Other,
}

impl PooledCallKind {
    pub(super) fn from_request(request: &HttpRequest) -> Self {
        match request.headers().get("x-amz-target") {
            Some("Kinesis_20131202.GetRecords") => Self::Read,
            Some("Kinesis_20131202.SubscribeToShard") => Self::Subscription,
            _ => Self::Other,
        }
    }
}

/// How the body of a response is arriving.
#[derive(Clone, Copy, Debug)]
enum BodyStallState {
    /// No part is awaited, or a stall would prove nothing.
    Flowing,
    /// The next part is awaited since this time.
    Waiting(Instant),
    /// The stall was noticed at this time.
    Stalled(Instant),
}

/// See the module.
pub(super) struct WatchedCall {
    guard: ClientCallGuard,
    kind: PooledCallKind,
    /// Completes when the member is dead. None once it has.
    dead_signal: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
    latency: Arc<PoolLatencyTracker>,
}

impl WatchedCall {
    pub(super) fn new(
        guard: ClientCallGuard,
        kind: PooledCallKind,
        death: Pin<Box<dyn Future<Output = ()> + Send + Sync>>,
        latency: Arc<PoolLatencyTracker>,
    ) -> Self {
        Self { guard, kind, dead_signal: Some(death), latency }
    }

    /// Waits for the response to begin. The stream is open until the body is read, so the body then owns the call.
    pub(super) async fn wait_for_response(
        mut self,
        response: HttpConnectorFuture,
    ) -> Result<HttpResponse, ConnectorError> {
        let sent_at = Instant::now();
        let response = select! {
            biased;
            response = response => response,
            error = std::future::poll_fn(|cx| self.poll_connection_dead(cx)) => return Err(ConnectorError::io(error)),
        };
        self.guard.has_response = true;
        let silence = self.guard.client.on_bytes_received();
        let mut response = response?;
        self.latency.record_response(silence, sent_at, self.guard.is_upload);
        let body = WatchedBody {
            body: response.take_body(),
            detects_stalls: self.kind == PooledCallKind::Read,
            call: self,
            started_at: Instant::now(),
            stall_state: BodyStallState::Flowing,
            timer: Timer::default(),
        };
        *response.body_mut() = SdkBody::from_body_1_x(body);
        Ok(response)
    }

    fn poll_connection_dead(&mut self, cx: &mut Context<'_>) -> Poll<BoxError> {
        if self.dead_signal.as_mut().is_some_and(|death| death.as_mut().poll(cx).is_pending()) {
            return Poll::Pending;
        }
        self.dead_signal = None;
        Poll::Ready(silent_connection_error())
    }
}

fn silent_connection_error() -> BoxError {
    io::Error::new(io::ErrorKind::ConnectionAborted, "the connection went silent").into()
}

struct WatchedBody {
    body: SdkBody,
    call: WatchedCall,
    started_at: Instant,
    detects_stalls: bool,
    stall_state: BodyStallState,
    timer: Timer,
}

impl WatchedBody {
    /// Ready once the body has stalled for too long.
    fn poll_stall(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            self.stall_state = match self.stall_state {
                BodyStallState::Flowing if self.detects_stalls => BodyStallState::Waiting(Instant::now()),
                BodyStallState::Flowing => return Poll::Pending,
                BodyStallState::Waiting(since) => {
                    ready!(self.timer.poll(since + BODY_STALL_TIMEOUT, cx));
                    BodyStallState::Stalled(Instant::now())
                }
                BodyStallState::Stalled(since) => return self.timer.poll(since + STALL_GRACE, cx),
            };
        }
    }
}

impl Body for WatchedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        if frame.is_pending() {
            if self.poll_stall(cx).is_ready() {
                self.call.guard.client.warn_dead_connection(BODY_STALL_TIMEOUT + STALL_GRACE, 1);
                return Poll::Ready(Some(Err(silent_connection_error())));
            }
            return self.call.poll_connection_dead(cx).map(|error| Some(Err(error)));
        }
        self.call.guard.client.on_bytes_received();
        self.stall_state = BodyStallState::Flowing;
        if !self.detects_stalls && self.call.kind == PooledCallKind::Subscription {
            self.detects_stalls = self.started_at.elapsed() >= STALL_DETECTION_WARM_UP;
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        Body::is_end_stream(&self.body)
    }

    fn size_hint(&self) -> SizeHint {
        Body::size_hint(&self.body)
    }
}

/// Lets an upload end with its call (P4). The result has no known length, so its request needs `Content-Length`.
///
/// Over HTTP/1.1, hyper sends all that it has taken from a body, even after the call has timed out. A whole body would
/// occupy a slow line, and be stored beside its retry. Of a body in pieces, hyper takes only 16 ahead.
pub(super) fn into_chunked_body(body: SdkBody) -> SdkBody {
    let split = |mut rest: Bytes| {
        let chunks = (0..rest.len().div_ceil(UPLOAD_CHUNK_BYTES))
            .map(move |_| rest.split_to(rest.len().min(UPLOAD_CHUNK_BYTES)));
        stream::iter(chunks.map(Frame::data).map(Ok::<_, BoxError>))
    };
    SdkBody::from_body_1_x(StreamBody::new(body.into_data_stream().map_ok(split).try_flatten()))
}

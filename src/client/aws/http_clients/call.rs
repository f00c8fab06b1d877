//! Monitors one call made through the pool. The call reports all received bytes to its `PooledClient`, and fails if
//! that client's connection is dead or the response body stalls. When the call ends, its upload stops too.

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

/// How long the response body may stall for a call that is safe to retry. Kinesis sends a subscription event every five
/// seconds.
const BODY_STALL_TIMEOUT: Duration = Duration::from_secs(7);

/// The extra time allowed after a stall is detected. A process that was suspended needs time to read its sockets.
const STALL_GRACE: Duration = Duration::from_secs(1);

/// How long a subscription must have received events before stall detection starts. By then, the server has shown that
/// it also sends events while the shard is idle.
const STALL_DETECTION_WARM_UP: Duration = Duration::from_secs(9);

/// The size of an upload chunk, equal to the usual HTTP/2 frame size. Over HTTP/2, 4 KiB chunks cost a publisher up to
/// 17 % more CPU, and 16 KiB chunks cost 2 % more.
const UPLOAD_CHUNK_BYTES: usize = 16 << 10;

/// The type of a call, which determines whether it may be aborted on a stall or sent again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PooledCallKind {
    /// GetRecords, which is hedged if it gets no response, and fails if its body stalls.
    GetRecords,
    /// SubscribeToShard, which fails if its body stalls after `STALL_DETECTION_WARM_UP`.
    SubscribeToShard,
    /// Any other call. The pool never resends it, and does not check its body for stalls.
    Other,
}

impl PooledCallKind {
    /// Classifies a request by its Kinesis operation. Only GetRecords is sent again if it gets no response, and only
    /// GetRecords and SubscribeToShard fail if their response body stalls.
    pub(super) fn from_request(request: &HttpRequest) -> Self {
        match request.headers().get("x-amz-target") {
            Some("Kinesis_20131202.GetRecords") => Self::GetRecords,
            Some("Kinesis_20131202.SubscribeToShard") => Self::SubscribeToShard,
            _ => Self::Other,
        }
    }
}

/// The state of stall detection for a response body.
#[derive(Clone, Copy, Debug)]
enum BodyStallState {
    /// No body data is awaited, or stall detection is off because a stall would not indicate a dead connection.
    NotTiming,
    /// The next body frame has been awaited since this time.
    Waiting(Instant),
    /// The stall was detected at this time. The call fails after a further [`STALL_GRACE`].
    Stalled(Instant),
}

/// A call in flight on a pooled client. It fails as soon as the client's connection is found to be dead.
pub(super) struct WatchedCall {
    guard: ClientCallGuard,
    kind: PooledCallKind,
    /// Completes when the client's connection is found to be dead. `None` once it has completed.
    dead_signal: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
    latency: Arc<PoolLatencyTracker>,
}

impl WatchedCall {
    /// Creates a `WatchedCall`, a call on a pooled HTTP client that fails once `dead_signal` reports a dead connection.
    pub(super) fn new(
        guard: ClientCallGuard,
        kind: PooledCallKind,
        dead_signal: Pin<Box<dyn Future<Output = ()> + Send + Sync>>,
        latency: Arc<PoolLatencyTracker>,
    ) -> Self {
        Self { guard, kind, dead_signal: Some(dead_signal), latency }
    }

    /// Waits for the response head, or fails if the connection is found to be dead first.
    ///
    /// The HTTP stream stays open until the body has been read, so the call moves into the returned response's body.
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
            detects_stalls: self.kind == PooledCallKind::GetRecords,
            call: self,
            started_at: Instant::now(),
            stall_state: BodyStallState::NotTiming,
            timer: Timer::default(),
        };
        *response.body_mut() = SdkBody::from_body_1_x(body);
        Ok(response)
    }

    /// Returns `Ready` with the error for this call once its connection has been found to be dead.
    fn poll_connection_dead(&mut self, cx: &mut Context<'_>) -> Poll<BoxError> {
        if self.dead_signal.as_mut().is_some_and(|dead_signal| dead_signal.as_mut().poll(cx).is_pending()) {
            return Poll::Pending;
        }
        self.dead_signal = None;
        Poll::Ready(silent_connection_error())
    }
}

fn silent_connection_error() -> BoxError {
    io::Error::new(io::ErrorKind::ConnectionAborted, "the connection went silent").into()
}

/// A response body that reports received bytes to its pooled client, and fails if it stalls or the connection is dead.
struct WatchedBody {
    body: SdkBody,
    call: WatchedCall,
    started_at: Instant,
    detects_stalls: bool,
    stall_state: BodyStallState,
    timer: Timer,
}

impl WatchedBody {
    /// Returns `Ready` once no data has arrived for [`BODY_STALL_TIMEOUT`] plus [`STALL_GRACE`]. Stays pending while
    /// stall detection is off. The caller then treats the connection as dead, and fails the response body.
    fn poll_stall(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            self.stall_state = match self.stall_state {
                BodyStallState::NotTiming if self.detects_stalls => BodyStallState::Waiting(Instant::now()),
                BodyStallState::NotTiming => return Poll::Pending,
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

    /// Polls the response body, and reports each frame to the pooled client as a sign that its connection is alive.
    /// Fails if the body stalls or the connection is found to be dead. For a shard subscription, stall detection starts
    /// with the first frame after `STALL_DETECTION_WARM_UP`.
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
        self.stall_state = BodyStallState::NotTiming;
        if !self.detects_stalls && self.call.kind == PooledCallKind::SubscribeToShard {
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

/// Splits a request body into chunks, so that the upload stops when its call ends (P4). The returned body has no known
/// length, so the request must already have a `Content-Length` header.
///
/// Over HTTP/1.1, hyper sends everything that it has taken from a body, even after the call has timed out. An unsplit
/// body would keep occupying a slow link, and its records would be stored in addition to the retried records. If the
/// body is split, hyper buffers only 16 chunks ahead.
pub(super) fn into_chunked_body(body: SdkBody) -> SdkBody {
    let split = |mut rest: Bytes| {
        let chunks = (0..rest.len().div_ceil(UPLOAD_CHUNK_BYTES))
            .map(move |_| rest.split_to(rest.len().min(UPLOAD_CHUNK_BYTES)));
        stream::iter(chunks.map(Frame::data).map(Ok::<_, BoxError>))
    };
    SdkBody::from_body_1_x(StreamBody::new(body.into_data_stream().map_ok(split).try_flatten()))
}

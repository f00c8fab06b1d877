//! One call in a pool: it tells its member of each byte that arrives, and fails when the member is dead or
//! its body stalls.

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
use http_body::{Body, Frame, SizeHint};
use tokio::{
    select,
    time::{Duration, Instant},
};

use super::{member::Place, patience::Patience};
use crate::util::timer::Timer;

/// How long the body of a call that is safe to repeat may stall. Kinesis sends an event every five seconds.
const LONGEST_STALL: Duration = Duration::from_secs(7);

/// How long the body may still go on after its stall was noticed. A stopped process has yet to read its sockets.
const STALL_GRACE: Duration = Duration::from_secs(1);

/// A subscription that has had events for this long has shown that its server sends them when the shard is idle too.
const STEADY_AFTER: Duration = Duration::from_secs(9);

/// What a call does, as far as that decides whether it may be cut off or repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallKind {
    Read,
    Subscription,
    Other,
}

impl CallKind {
    pub(super) fn of(request: &HttpRequest) -> Self {
        match request.headers().get("x-amz-target") {
            Some("Kinesis_20131202.GetRecords") => Self::Read,
            Some("Kinesis_20131202.SubscribeToShard") => Self::Subscription,
            _ => Self::Other,
        }
    }
}

/// How the body of a response is arriving.
#[derive(Clone, Copy, Debug)]
enum Flow {
    /// No part is awaited, or a stall would prove nothing.
    Moving,
    /// The next part is awaited since this time.
    Waits(Instant),
    /// The stall was noticed at this time.
    Stalled(Instant),
}

/// See the module.
pub(super) struct WatchedCall {
    place: Place,
    kind: CallKind,
    /// Completes when the member is dead. None once it has.
    death: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
    patience: Arc<Patience>,
}

impl WatchedCall {
    pub(super) fn new(
        place: Place,
        kind: CallKind,
        death: Pin<Box<dyn Future<Output = ()> + Send + Sync>>,
        patience: Arc<Patience>,
    ) -> Self {
        Self { place, kind, death: Some(death), patience }
    }

    /// Waits for the response to begin. The stream is open until the body is read, so the body then owns the call.
    pub(super) async fn response(mut self, response: HttpConnectorFuture) -> Result<HttpResponse, ConnectorError> {
        let sent_at = Instant::now();
        let response = select! {
            biased;
            response = response => response,
            error = std::future::poll_fn(|cx| self.poll_death(cx)) => return Err(ConnectorError::io(error)),
        };
        self.place.is_answered = true;
        let silence = self.place.member.hear();
        let mut response = response?;
        self.patience.note(silence, sent_at, self.place.is_upload);
        let body = WatchedBody {
            body: response.take_body(),
            may_not_stall: self.kind == CallKind::Read,
            call: self,
            began: Instant::now(),
            flow: Flow::Moving,
            timer: Timer::default(),
        };
        *response.body_mut() = SdkBody::from_body_1_x(body);
        Ok(response)
    }

    fn poll_death(&mut self, cx: &mut Context<'_>) -> Poll<BoxError> {
        if self.death.as_mut().is_some_and(|death| death.as_mut().poll(cx).is_pending()) {
            return Poll::Pending;
        }
        self.death = None;
        Poll::Ready(went_silent())
    }
}

fn went_silent() -> BoxError {
    io::Error::new(io::ErrorKind::ConnectionAborted, "the connection went silent").into()
}

struct WatchedBody {
    body: SdkBody,
    call: WatchedCall,
    began: Instant,
    may_not_stall: bool,
    flow: Flow,
    timer: Timer,
}

impl WatchedBody {
    /// Ready once the body has stalled for too long.
    fn poll_stall(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            self.flow = match self.flow {
                Flow::Moving if self.may_not_stall => Flow::Waits(Instant::now()),
                Flow::Moving => return Poll::Pending,
                Flow::Waits(since) => {
                    ready!(self.timer.poll(since + LONGEST_STALL, cx));
                    Flow::Stalled(Instant::now())
                }
                Flow::Stalled(since) => return self.timer.poll(since + STALL_GRACE, cx),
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
                self.call.place.member.warn_of_dead_connection(LONGEST_STALL + STALL_GRACE, 1);
                return Poll::Ready(Some(Err(went_silent())));
            }
            return self.call.poll_death(cx).map(|error| Some(Err(error)));
        }
        self.call.place.member.hear();
        self.flow = Flow::Moving;
        if !self.may_not_stall && self.call.kind == CallKind::Subscription {
            self.may_not_stall = self.began.elapsed() >= STEADY_AFTER;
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

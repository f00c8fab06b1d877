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

use super::{member::Place, patience::Patience};
use crate::util::timer::Timer;

/// How long the body of a call that is safe to repeat may stall. Kinesis sends an event every five seconds.
const LONGEST_STALL: Duration = Duration::from_secs(7);

/// How long the body may still go on after its stall was noticed. A stopped process has yet to read its sockets.
const STALL_GRACE: Duration = Duration::from_secs(1);

/// A subscription that has had events for this long has shown that its server sends them when the shard is idle too.
const STEADY_AFTER: Duration = Duration::from_secs(9);

/// The usual size of a frame of HTTP/2. Pieces of 4 KiB cost a publisher up to 17 % more CPU there, and these 2 %.
const PIECE: usize = 16 << 10;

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

/// Lets an upload end with its call (P4). The result has no known length, so its request needs `Content-Length`.
///
/// Over HTTP/1.1, hyper sends all that it has taken from a body, even after the call has timed out. A whole body would
/// occupy a slow line, and be stored beside its retry. Of a body in pieces, hyper takes only 16 ahead.
pub(super) fn in_pieces(body: SdkBody) -> SdkBody {
    let split = |mut rest: Bytes| {
        let pieces = (0..rest.len().div_ceil(PIECE)).map(move |_| rest.split_to(rest.len().min(PIECE)));
        stream::iter(pieces.map(Frame::data).map(Ok::<_, BoxError>))
    };
    SdkBody::from_body_1_x(StreamBody::new(body.into_data_stream().map_ok(split).try_flatten()))
}

#[cfg(all(test, feature = "default-https-client"))]
mod tests {
    use aws_sdk_kinesis::{Client, primitives::Blob};
    use tokio::{io::AsyncReadExt, net::TcpListener, select};

    use crate::aws::{
        canned::Canned,
        http_clients::{CALL_SILENCE, pool::ClientPool},
    };

    // P4
    #[tokio::test]
    async fn an_upload_keeps_its_length_and_ends_with_its_call() {
        // More than the buffers of the sockets hold.
        const BYTES: usize = 10 << 20;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let pool = ClientPool::new(|| aws_smithy_http_client::Builder::new().build_http(), CALL_SILENCE);
        let config = Canned::new([]).config().endpoint_url(format!("http://{}", listener.local_addr().unwrap()));
        let client = Client::new(&config.http_client(pool).build());
        let put = client.put_record().stream_name("orders").partition_key("key").data(Blob::new(vec![7; BYTES]));
        let mut head = [0; 2_048];
        let begun = async {
            let (mut socket, _) = listener.accept().await.unwrap();
            socket.read_exact(&mut head).await.unwrap();
            socket
        };
        let socket = select! {
            answer = Box::pin(put.send()) => panic!("{answer:?}"),
            socket = begun => socket,
        };
        let head = String::from_utf8_lossy(&head);
        assert!(head.contains("content-length: 1398") && !head.contains("chunked"), "{head}");
        let received = socket.take(BYTES as u64).read_to_end(&mut Vec::new()).await.unwrap();
        assert!(received < BYTES);
    }
}

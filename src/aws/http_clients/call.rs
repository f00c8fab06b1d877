//! One call in a pool: it tells its member of each byte that arrives, and fails when the member is dead.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use aws_smithy_runtime_api::{
    box_error::BoxError,
    client::{http::HttpConnectorFuture, orchestrator::HttpResponse, result::ConnectorError},
};
use aws_smithy_types::body::SdkBody;
use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use tokio::{select, time::Instant};

use super::{member::Place, patience::Patience};

/// See the module.
pub(super) struct WatchedCall {
    place: Place,
    /// Completes when the member is dead. None once it has.
    death: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
    patience: Arc<Patience>,
}

impl WatchedCall {
    pub(super) fn new(
        place: Place,
        death: Pin<Box<dyn Future<Output = ()> + Send + Sync>>,
        patience: Arc<Patience>,
    ) -> Self {
        Self { place, death: Some(death), patience }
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
        *response.body_mut() = SdkBody::from_body_1_x(WatchedBody { body: response.take_body(), call: self });
        Ok(response)
    }

    fn poll_death(&mut self, cx: &mut Context<'_>) -> Poll<BoxError> {
        if self.death.as_mut().is_some_and(|death| death.as_mut().poll(cx).is_pending()) {
            return Poll::Pending;
        }
        self.death = None;
        Poll::Ready(io::Error::new(io::ErrorKind::ConnectionAborted, "the connection went silent").into())
    }
}

struct WatchedBody {
    body: SdkBody,
    call: WatchedCall,
}

impl Body for WatchedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        if frame.is_pending() {
            return self.call.poll_death(cx).map(|error| Some(Err(error)));
        }
        self.call.place.member.hear();
        frame
    }

    fn is_end_stream(&self) -> bool {
        Body::is_end_stream(&self.body)
    }

    fn size_hint(&self) -> SizeHint {
        Body::size_hint(&self.body)
    }
}

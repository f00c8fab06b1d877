//! An HTTP client that serves fixed responses in order and records the requests, for tests of the SDK's serialization
//! and deserialization.

use std::{
    collections::VecDeque,
    future,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use aws_config::{BehaviorVersion, Region, SdkConfig};
use aws_credential_types::{Credentials, provider::SharedCredentialsProvider};
use aws_sdk_kinesis::config::http::{HttpRequest, HttpResponse};
use aws_smithy_runtime_api::client::{
    connection::{CaptureSmithyConnection, ConnectionMetadata},
    http::{HttpClient, HttpConnector, HttpConnectorFuture, HttpConnectorSettings, SharedHttpConnector},
    runtime_components::RuntimeComponents,
};
use aws_smithy_types::body::SdkBody;
use aws_types::sdk_config;

use crate::util::mutex::lock;

/// The `Date` header of every response. `DATE_MILLIS` is the same time in Unix milliseconds.
pub(crate) const DATE: &str = "Sun, 06 Nov 1994 08:49:37 GMT";
#[cfg(test)]
pub(crate) const DATE_MILLIS: i64 = 784_111_777_000;

/// The content type of the SDK's JSON protocol.
pub(crate) const JSON: &str = "application/x-amz-json-1.1";

/// An HTTP client that serves queued responses. Clones share the responses and the recorded requests.
#[derive(Clone, Debug, Default)]
pub(crate) struct Canned(Arc<Mutex<CannedState>>);

#[derive(Debug, Default)]
struct CannedState {
    responses: VecDeque<CannedResponse>,
    requests: Vec<String>,
    /// Set when the SDK poisons the connection to prevent its reuse.
    is_poisoned: Arc<AtomicBool>,
}

/// A response's status code, content type and body.
type CannedResponse = (u16, &'static str, Vec<u8>);

impl Canned {
    /// Creates a client that serves the given `(status, body)` pairs as JSON. Once they run out, requests hang forever.
    #[cfg(test)]
    pub(crate) fn new<'a>(responses: impl IntoIterator<Item = (u16, &'a str)>) -> Self {
        Self::with_responses(responses.into_iter().map(|(status, body)| (status, JSON, body.into())))
    }

    /// Creates a client that serves the given `(status, content type, body)` responses.
    #[cfg(test)]
    pub(crate) fn with_responses(responses: impl IntoIterator<Item = CannedResponse>) -> Self {
        Self(Arc::new(Mutex::new(CannedState { responses: responses.into_iter().collect(), ..CannedState::default() })))
    }

    /// Replaces all queued responses with `response`, and clears the recorded requests.
    pub(crate) fn serve_only(&self, response: CannedResponse) {
        *lock(&self.0) = CannedState { responses: [response].into(), ..CannedState::default() };
    }

    /// Returns a builder with a complete SDK configuration that uses this client.
    pub(crate) fn config(&self) -> sdk_config::Builder {
        let keys = Credentials::new("key", "secret", None, None, "test");
        SdkConfig::builder()
            .behavior_version(BehaviorVersion::latest())
            .region(Region::from_static("us-east-1"))
            .credentials_provider(SharedCredentialsProvider::new(keys))
            .http_client(self.clone())
    }

    /// Returns whether the SDK has poisoned the connection to prevent its reuse.
    #[cfg(test)]
    pub(crate) fn is_poisoned(&self) -> bool {
        lock(&self.0).is_poisoned.load(Ordering::Relaxed)
    }

    /// Returns the requests received so far, each formatted as its operation name followed by its body.
    #[cfg(test)]
    pub(crate) fn requests(&self) -> Vec<String> {
        lock(&self.0).requests.clone()
    }
}

impl HttpConnector for Canned {
    /// Records the request, and returns the next queued response of this test client. Hangs forever if no response is
    /// left.
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let target = request.headers().get("x-amz-target").unwrap_or_default();
        let operation = target.rsplit('.').next().unwrap_or_default();
        let body = String::from_utf8_lossy(request.body().bytes().unwrap_or_default()).into_owned();
        let mut state = lock(&self.0);
        if let Some(connection) = request.extension::<CaptureSmithyConnection>() {
            let is_poisoned = Arc::clone(&state.is_poisoned);
            connection.set_connection_retriever(move || {
                let is_poisoned = Arc::clone(&is_poisoned);
                let poison = move || is_poisoned.store(true, Ordering::Relaxed);
                Some(ConnectionMetadata::builder().proxied(false).poison_fn(poison).build())
            });
        }
        state.requests.push(format!("{operation} {body}"));
        let Some((status, content_type, body)) = state.responses.pop_front() else {
            return HttpConnectorFuture::new(future::pending());
        };
        let length = body.len().to_string();
        let mut response = HttpResponse::new(status.try_into().expect("it is a status"), SdkBody::from(body));
        response.headers_mut().insert("content-length", length);
        response.headers_mut().insert("date", DATE);
        response.headers_mut().insert("content-type", content_type);
        HttpConnectorFuture::ready(Ok(response))
    }
}

impl HttpClient for Canned {
    fn http_connector(&self, _: &HttpConnectorSettings, _: &RuntimeComponents) -> SharedHttpConnector {
        SharedHttpConnector::new(self.clone())
    }
}

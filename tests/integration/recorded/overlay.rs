//! An HTTP client that answers some calls itself, byte by byte, and passes the others to the endpoint.

use std::{
    fmt,
    sync::{Arc, Mutex},
};

use aws_config::{BehaviorVersion, Region, SdkConfig};
use aws_credential_types::{Credentials, provider::SharedCredentialsProvider};
use aws_smithy_runtime_api::client::{
    http::{HttpClient, HttpConnector, HttpConnectorFuture, HttpConnectorSettings, SharedHttpConnector},
    orchestrator::{HttpRequest, HttpResponse},
    runtime_components::RuntimeComponents,
};
use aws_smithy_types::body::SdkBody;
use kinesis_stream_support::{Faults, Op};
use serde_json::Value;

type Answer = dyn Fn(Op, &Value) -> Option<HttpResponse> + Send + Sync;

#[derive(Clone)]
pub(super) struct Overlay {
    answer: Arc<Answer>,
    calls: Arc<Mutex<Vec<(Op, String)>>>,
    out: Option<SharedHttpConnector>,
}

impl Overlay {
    /// The function gets the operation, and the request if that is JSON.
    pub(super) fn new(answer: impl Fn(Op, &Value) -> Option<HttpResponse> + Send + Sync + 'static) -> Self {
        Self { answer: Arc::new(answer), calls: Arc::default(), out: None }
    }

    pub(super) fn config(&self, endpoint: &str) -> SdkConfig {
        let keys = Credentials::new("test", "test", None, None, "test");
        SdkConfig::builder()
            .behavior_version(BehaviorVersion::latest())
            .region(Region::from_static("us-east-1"))
            .credentials_provider(SharedCredentialsProvider::new(keys))
            .endpoint_url(endpoint)
            .http_client(self.clone())
            .build()
    }

    /// The content type of each request of this operation.
    pub(super) fn content_types(&self, op: Op) -> Vec<String> {
        self.calls.lock().unwrap().iter().filter(|call| call.0 == op).map(|call| call.1.clone()).collect()
    }
}

pub(super) fn response(status: u16, content_type: &'static str, body: SdkBody) -> HttpResponse {
    let mut response = HttpResponse::new(status.try_into().unwrap(), body);
    response.headers_mut().insert("content-type", content_type);
    response
}

impl HttpClient for Overlay {
    fn http_connector(&self, settings: &HttpConnectorSettings, parts: &RuntimeComponents) -> SharedHttpConnector {
        let out = Some(Faults::default().http_client().http_connector(settings, parts));
        SharedHttpConnector::new(Self { out, ..self.clone() })
    }
}

impl HttpConnector for Overlay {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let header = |name| request.headers().get(name).unwrap_or_default();
        let op = Op::named(header("x-amz-target"));
        self.calls.lock().unwrap().push((op, header("content-type").to_owned()));
        let body = serde_json::from_slice(request.body().bytes().unwrap_or_default()).unwrap_or_default();
        match (self.answer)(op, &body) {
            Some(response) => HttpConnectorFuture::ready(Ok(response)),
            None => self.out.as_ref().unwrap().call(request),
        }
    }
}

impl fmt::Debug for Overlay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Overlay").finish_non_exhaustive()
    }
}

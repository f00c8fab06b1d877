//! The stream that a relay publishes to. The data of each record is an `ItemId` in JSON.

use std::{
    future::pending,
    sync::{Arc, Mutex},
};

use aws_smithy_runtime_api::client::{
    http::{HttpClient, HttpConnector, HttpConnectorFuture, SharedHttpClient, SharedHttpConnector, http_client_fn},
    orchestrator::{HttpRequest, HttpResponse},
};
use aws_smithy_types::{base64, body::SdkBody, byte_stream::ByteStream};
use kinesis_stream_support::{Op, cbor};
use serde_json::{Value, json};

use crate::functions::{Functions, spend};

const ONE_WAY_MILLIS: u64 = 20;

/// The target as one start of a program reaches it. The functions of that start count what it stores.
#[derive(Clone, Debug)]
pub(crate) struct Target(Arc<Mutex<Option<Arc<Functions>>>>);

impl Target {
    pub(crate) fn new(functions: Arc<Functions>) -> Self {
        Self(Arc::new(Mutex::new(Some(functions))))
    }

    /// A client that answers `PutRecords`, and passes all other calls on to the `source`.
    pub(crate) fn client(&self, source: SharedHttpClient) -> SharedHttpClient {
        let target = self.clone();
        http_client_fn(move |settings, components| {
            let source = source.http_connector(settings, components);
            SharedHttpConnector::new(Router { source, target: target.clone() })
        })
    }

    /// Stands for the exit of the process: the task of a sink lives on in this runtime, and must store nothing more.
    pub(crate) fn disconnect(&self) {
        *self.0.lock().unwrap() = None;
    }

    async fn put(self, request: HttpRequest) -> HttpResponse {
        let body = ByteStream::new(request.into_body()).collect().await.unwrap().into_bytes();
        spend(ONE_WAY_MILLIS).await;
        let functions = self.0.lock().unwrap().clone();
        let Some(functions) = functions else { return pending().await };
        let (status, answer) = answer(&functions, &cbor::to_json(&body).unwrap());
        spend(ONE_WAY_MILLIS).await;
        let mut response = HttpResponse::new(status.try_into().unwrap(), SdkBody::from(cbor::from_json(&answer)));
        response.headers_mut().insert("content-type", cbor::CONTENT_TYPE);
        response
    }
}

fn answer(functions: &Functions, request: &Value) -> (u16, Value) {
    if functions.is_target_down() {
        return (500, json!({ "__type": "InternalFailureException", "message": "the target is down" }));
    }
    let mut results = Vec::new();
    for record in request["Records"].as_array().unwrap() {
        let data = base64::decode(record["Data"].as_str().unwrap()).unwrap();
        functions.store_in_target(record["PartitionKey"].as_str().unwrap(), serde_json::from_slice(&data).unwrap());
        results.push(json!({ "ShardId": "shardId-000000000000", "SequenceNumber": "1" }));
    }
    (200, json!({ "FailedRecordCount": 0, "Records": results }))
}

#[derive(Debug)]
struct Router {
    source: SharedHttpConnector,
    target: Target,
}

impl HttpConnector for Router {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        if request.headers().get("x-amz-target").map(Op::named) != Some(Op::PutRecords) {
            return self.source.call(request);
        }
        let target = self.target.clone();
        HttpConnectorFuture::new(async move { Ok(target.put(request).await) })
    }
}

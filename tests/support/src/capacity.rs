//! A proxy in front of a DynamoDB that adds up the capacity units which the server reports.

use std::{
    io,
    sync::{Arc, Mutex},
};

use axum::{
    Router,
    body::{Body, Bytes, to_bytes},
    extract::State,
    http::{HeaderMap, Request, Response, StatusCode, header::CONTENT_LENGTH},
};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use serde_json::Value;
use tokio::{net::TcpListener, task::JoinHandle};

/// Capacity units.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Units {
    /// Of `GetItem`, `Query` and `Scan`.
    pub read: f64,
    /// Of `PutItem`, `UpdateItem` and `DeleteItem`. A refused write counts as one.
    pub write: f64,
}

/// The proxy. It stops when it is dropped.
#[derive(Debug)]
pub struct CapacityMeter {
    endpoint: String,
    proxy: Arc<Proxy>,
    task: JoinHandle<io::Result<()>>,
}

#[derive(Debug)]
struct Proxy {
    table: String,
    client: Client<HttpConnector, Body>,
    units: Mutex<Units>,
}

impl CapacityMeter {
    /// Starts it on this runtime, in front of the server at this URL.
    ///
    /// # Errors
    /// The system gives no port.
    pub async fn before(table: String) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let endpoint = format!("http://{}", listener.local_addr()?);
        let client = Client::builder(TokioExecutor::new()).build_http();
        let proxy = Arc::new(Proxy { table, client, units: Mutex::default() });
        let router = Router::new().fallback(pass).with_state(Arc::clone(&proxy));
        Ok(Self { endpoint, proxy, task: tokio::spawn(async move { axum::serve(listener, router).await }) })
    }

    /// Its address, as a URL.
    #[must_use]
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// The units since the last call.
    #[must_use]
    pub fn take(&self) -> Units {
        self.proxy.units.lock().map(|mut units| std::mem::take(&mut *units)).unwrap_or_default()
    }
}

impl Drop for CapacityMeter {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn pass(State(proxy): State<Arc<Proxy>>, headers: HeaderMap, body: Bytes) -> Result<Response<Body>, StatusCode> {
    proxy.pass(headers, &body).await.ok_or(StatusCode::BAD_GATEWAY)
}

impl Proxy {
    async fn pass(&self, mut headers: HeaderMap, body: &[u8]) -> Option<Response<Body>> {
        let (_, operation) = headers.get("x-amz-target")?.to_str().ok()?.split_once('.')?;
        let is_read = matches!(operation, "GetItem" | "Query" | "Scan");
        let is_write = matches!(operation, "PutItem" | "UpdateItem" | "DeleteItem");
        let mut json: Value = serde_json::from_slice(body).ok()?;
        if is_read || is_write {
            json["ReturnConsumedCapacity"] = "TOTAL".into();
        }
        headers.remove(CONTENT_LENGTH);
        let mut request = Request::post(&self.table).body(Body::from(json.to_string())).ok()?;
        *request.headers_mut() = headers;
        let (head, body) = self.client.request(request).await.ok()?.into_parts();
        let body = to_bytes(Body::new(body), usize::MAX).await.ok()?;
        let reported = reported_units(&body);
        let mut units = self.units.lock().ok()?;
        if is_read {
            units.read += reported.unwrap_or(0.0);
        } else if is_write {
            units.write += reported.unwrap_or(1.0);
        }
        Some(Response::from_parts(head, Body::from(body)))
    }
}

/// Finds the number without parsing the rows of a scan.
fn reported_units(response: &[u8]) -> Option<f64> {
    let (_, rest) = str::from_utf8(response).ok()?.rsplit_once("\"CapacityUnits\":")?;
    rest.split([',', '}']).next()?.trim().parse().ok()
}

//! Assigns each call to an HTTP client that has spare capacity and a live connection (L3).
//!
//! **Why more than one client.** Over HTTP/2, a client has one connection per host, and does not open a second
//! connection when the first is saturated. Kinesis has been observed to allow five concurrent streams per connection.
//! With one client, a whole broker would be limited to five concurrent calls, and a put would queue behind the reads of
//! all shards. Over HTTP/1.1, each call has its own connection regardless of the client, so the pool opens no more
//! connections than a single client would.
//!
//! **A silent client gets a liveness check, whether its calls are still waiting or were dropped.** Silence alone does
//! not distinguish a dead connection from a slow service, and an aborted put may be stored twice. The SDK does not
//! expose HTTP/2 pings, so the pool sends a *probe*: an unsigned `GET /`, to which any server responds with an error.
//! The connection is considered dead only if the same request on another client, the *control probe*, gets a response
//! while the silent client still gets none.
//!
//! **An upload on a slow link looks like a dead connection,** because the probe queues behind the upload. So for one
//! minute after an upload was slow or aborted, uploads end only by their own timeouts.
//!
//! **A probe cannot reach every connection.** It cannot use an HTTP/1.1 connection that is busy with a call, or an
//! HTTP/2 connection that hyper has removed from its pool, 90 s after the last request on it started. The probe then
//! opens a new connection, whose response proves nothing. To cover these cases, a read without a response is *hedged*:
//! a new client sends it again, and the first page to arrive is used. A call that is safe to retry also fails if its
//! response body stalls.

use std::{
    fmt,
    pin::pin,
    sync::{Arc, Mutex},
};

use aws_smithy_runtime_api::{
    box_error::BoxError,
    client::{
        connector_metadata::ConnectorMetadata,
        http::{
            HttpClient, HttpConnector, HttpConnectorFuture, HttpConnectorSettings, SharedHttpClient,
            SharedHttpConnector,
        },
        orchestrator::{HttpRequest, HttpResponse},
        result::ConnectorError,
        runtime_components::{RuntimeComponents, RuntimeComponentsBuilder},
    },
};
use aws_smithy_types::config_bag::ConfigBag;
use tokio::{
    select,
    time::{Duration, Instant, sleep, sleep_until, timeout},
};

use super::{
    call::{PooledCallKind, WatchedCall, into_chunked_body},
    latency::PoolLatencyTracker,
    pooled_client::{ClientCallGuard, LivenessCheckGuard, PooledClient},
};
use crate::util::mutex::lock;

/// The maximum number of concurrent calls per client. It is below the server's limit of five streams, because the
/// server counts a stream as open slightly longer than the client does, and a probe needs a stream too.
const MAX_CALLS_PER_CLIENT: usize = 4;

/// The request body size from which a call counts as an upload.
const MIN_UPLOAD_BYTES: u64 = 32 << 10;

/// How long a probe may take before the control probe is sent, which may cost a new connection.
const CONTROL_PROBE_DELAY: Duration = Duration::from_millis(500);

/// How long a silent client has to respond after the control probe succeeds, in addition to twice the control probe's
/// latency. Also the delay between attempts of a control probe or a hedged read.
const RESPONSE_GRACE_PERIOD: Duration = Duration::from_millis(1_500);

/// The timeout for a liveness check. If no probe gets a response in this time, the service itself is unreachable.
const LIVENESS_CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// A client that received data at least this long after another client fell silent is known to be unaffected by the
/// cause of that silence.
const PROVEN_ALIVE_AFTER: Duration = Duration::from_secs(1);

/// How long a read may wait for a response before it is hedged. A liveness check that can detect the dead connection
/// normally does so sooner.
const HEDGE_DELAY: Duration = Duration::from_secs(8);

/// An HTTP client that spreads calls over a growing set of inner clients, and evicts clients with dead connections.
pub(crate) struct ClientPool {
    /// A client used only for the SDK's configuration validation and metadata queries. It sends no requests.
    template: SharedHttpClient,
    shared: Arc<ClientPoolShared>,
}

struct ClientPoolShared {
    new_client: Box<dyn Fn() -> SharedHttpClient + Send + Sync>,
    /// The pooled clients. A call uses the first eligible client, so that the connections of later clients become idle
    /// and close after a burst.
    clients: Mutex<Vec<Arc<PooledClient>>>,
    latency: Arc<PoolLatencyTracker>,
}

impl ClientPool {
    /// Creates an empty pool of HTTP clients, which `new_client` adds to on demand. A client that waits for data for
    /// `silence_threshold` gets a liveness check.
    pub(crate) fn new(
        new_client: impl Fn() -> SharedHttpClient + Send + Sync + 'static,
        silence_threshold: Duration,
    ) -> Self {
        let (template, latency) = (new_client(), Arc::new(PoolLatencyTracker::new(silence_threshold)));
        Self {
            template,
            shared: Arc::new(ClientPoolShared { new_client: Box::new(new_client), clients: Mutex::default(), latency }),
        }
    }
}

impl HttpClient for ClientPool {
    /// Returns a connector backed by the pool. The SDK calls this once per attempt.
    fn http_connector(&self, settings: &HttpConnectorSettings, components: &RuntimeComponents) -> SharedHttpConnector {
        let (pool, sdk) = (Arc::clone(&self.shared), Arc::new((settings.clone(), components.clone())));
        SharedHttpConnector::new(PoolConnector { pool, sdk })
    }

    fn validate_base_client_config(
        &self,
        components: &RuntimeComponentsBuilder,
        config: &ConfigBag,
    ) -> Result<(), BoxError> {
        self.template.validate_base_client_config(components, config)
    }

    fn validate_final_config(&self, components: &RuntimeComponents, config: &ConfigBag) -> Result<(), BoxError> {
        self.template.validate_final_config(components, config)
    }

    fn connector_metadata(&self) -> Option<ConnectorMetadata> {
        self.template.connector_metadata()
    }
}

impl fmt::Debug for ClientPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientPool").finish_non_exhaustive()
    }
}

/// A handle to the pool, with the SDK's settings for one call attempt. Probes use the same settings.
#[derive(Clone)]
struct PoolConnector {
    pool: Arc<ClientPoolShared>,
    sdk: Arc<(HttpConnectorSettings, RuntimeComponents)>,
}

impl HttpConnector for PoolConnector {
    /// Sends a request on a pooled client with spare capacity. A large body is sent in chunks, so that its upload stops
    /// when the call ends. A GetRecords call that gets no response is hedged: sent again on a new client.
    fn call(&self, mut request: HttpRequest) -> HttpConnectorFuture {
        let is_upload = request.body().content_length() >= Some(MIN_UPLOAD_BYTES);
        if is_upload && request.headers().contains_key("content-length") {
            *request.body_mut() = into_chunked_body(request.take_body());
        }
        let guard = self.pick_client(origin(request.uri()), |client| client.start_call(is_upload));
        let hedge_request = if PooledCallKind::from_request(&request) == PooledCallKind::GetRecords {
            request.try_clone()
        } else {
            None
        };
        let call = self.send_watched(guard, request);
        match hedge_request {
            Some(request) => HttpConnectorFuture::new(self.clone().hedge_if_silent(call, request)),
            None => call,
        }
    }
}

impl PoolConnector {
    /// Sends `request` on the client that `guard` belongs to. The client is monitored while the call is in flight, and
    /// the call fails if the connection is found to be dead.
    fn send_watched(&self, guard: ClientCallGuard, request: HttpRequest) -> HttpConnectorFuture {
        let kind = PooledCallKind::from_request(&request);
        let response = self.send(&guard.client, request);
        let dead_signal = Box::pin(self.clone().monitor_until_dead(Arc::clone(&guard.client)));
        let call = WatchedCall::new(guard, kind, dead_signal, Arc::clone(&self.pool.latency));
        HttpConnectorFuture::new(call.wait_for_response(response))
    }

    /// Waits for the response to the read `first`. If none arrives within [`HEDGE_DELAY`], sends `request`, a copy of
    /// the read, on a new client, and returns whichever arrives first: the result of `first`, or a successful response
    /// to the copy.
    ///
    /// The copy is not sent if reads were recently slow, because it would only add load.
    async fn hedge_if_silent(
        self,
        first: HttpConnectorFuture,
        request: HttpRequest,
    ) -> Result<HttpResponse, ConnectorError> {
        let mut first = pin!(first);
        if let Ok(response) = timeout(HEDGE_DELAY, &mut first).await {
            return response;
        }
        if self.pool.latency.are_reads_slow() {
            return first.await;
        }
        let client = PooledClient::new((self.pool.new_client)(), origin(request.uri()));
        select! {
            biased;
            response = &mut first => {
                if response.is_ok() {
                    self.pool.latency.record_slow_read();
                }
                response
            }
            Some(response) = self.send_hedged_read(&client, &request) => Ok(response),
        }
    }

    /// Sends a copy of a read on `client`, retrying until it succeeds. Returns `None` if the request cannot be cloned.
    ///
    /// Errors such as throttling are never returned, because they must not end the original call, which may just be
    /// slow. A fast success shows that the original connection is dead, and a slow success shows that the service is
    /// slow.
    async fn send_hedged_read(&self, client: &Arc<PooledClient>, request: &HttpRequest) -> Option<HttpResponse> {
        loop {
            let sent_at = Instant::now();
            let response = self.send_watched(client.start_call(false), request.try_clone()?).await;
            if let Some(response) = response.ok().filter(|response| response.status().is_success()) {
                if sent_at.elapsed() < RESPONSE_GRACE_PERIOD {
                    client.warn_dead_connection(HEDGE_DELAY, 1);
                } else {
                    self.pool.latency.record_slow_read();
                }
                return Some(response);
            }
            sleep(RESPONSE_GRACE_PERIOD).await;
        }
    }

    fn send(&self, client: &PooledClient, request: HttpRequest) -> HttpConnectorFuture {
        let (settings, components) = &*self.sdk;
        client.http.http_connector(settings, components).call(request)
    }

    /// Selects the first client for `origin` that has spare capacity, or creates a client, and passes it to
    /// `use_client` while the pool is locked.
    ///
    /// Also starts a liveness check for each client that has been silent for too long. While there is such a client, an
    /// existing client is eligible only if it received data at least [`PROVEN_ALIVE_AFTER`] after the latest silence
    /// started.
    fn pick_client<T>(&self, origin: &str, use_client: impl FnOnce(&Arc<PooledClient>) -> T) -> T {
        let (mut clients, now) = (lock(&self.pool.clients), Instant::now());
        let threshold = self.pool.latency.silence_threshold(now);
        let host_clients = || clients.iter().filter(|client| *client.origin == *origin);
        let latest_silence_start =
            host_clients().filter_map(|client| self.start_check_if_silent(client, threshold, now)).max();
        let is_usable = |client: &&Arc<PooledClient>| {
            let activity = client.activity();
            activity.calls < MAX_CALLS_PER_CLIENT
                && latest_silence_start.is_none_or(|since| activity.last_received_at >= since + PROVEN_ALIVE_AFTER)
        };
        if let Some(client) = host_clients().find(is_usable) {
            return use_client(client);
        }
        let client = PooledClient::new((self.pool.new_client)(), origin);
        clients.push(Arc::clone(&client));
        use_client(&client)
    }

    /// Starts a liveness check whenever `client` has waited for data for too long. Completes once its connection is
    /// found to be dead. This is not a background task: each call in flight polls its own instance, and fails when it
    /// completes.
    async fn monitor_until_dead(self, client: Arc<PooledClient>) {
        let checks = async {
            loop {
                let now = Instant::now();
                let threshold = self.pool.latency.silence_threshold(now);
                let is_silent = self.start_check_if_silent(&client, threshold, now).is_some();
                let since = client.activity().silent_since.filter(|_| !is_silent);
                sleep_until(since.unwrap_or(now) + threshold).await;
            }
        };
        client.dead_token.run_until_cancelled(checks).await;
    }

    /// If `client` has been silent for at least `threshold`, spawns a liveness check, unless a check is already
    /// running, and returns when the silence started. Returns `None` otherwise.
    fn start_check_if_silent(&self, client: &Arc<PooledClient>, threshold: Duration, now: Instant) -> Option<Instant> {
        let since = client.activity().silent_since.filter(|since| now >= *since + threshold)?;
        if let Some(check) = client.try_start_check() {
            tokio::spawn(self.clone().check_liveness(check, since));
        }
        Some(since)
    }

    /// Checks the connection of a client that has been silent since `since`, and evicts the client if the connection is
    /// dead.
    ///
    /// The check sends a probe, an unsigned `GET /`, on the client, and then a control probe on another client. It ends
    /// without an eviction if the client receives any data or its probe completes. The connection is dead if only the
    /// control probe gets a response. The control probe is skipped if a slow upload could explain the silence. If the
    /// check times out, the client is removed from the pool only if it has no calls in flight.
    async fn check_liveness(self, check: LivenessCheckGuard, since: Instant) {
        let client = &check.0;
        let bytes_received = client.bytes_received();
        if client.activity().silent_since != Some(since) {
            return;
        }
        let may_be_slow = client.activity().uploads > 0 && self.pool.latency.are_uploads_slow();
        select! {
            biased;
            () = bytes_received => {}
            _ = self.probe(client) => {}
            () = self.run_control_probe(&client.origin), if !may_be_slow => self.evict_dead_client(client, since),
            () = sleep(LIVENESS_CHECK_TIMEOUT) => {
                lock(&self.pool.clients).retain(|other| !Arc::ptr_eq(other, client) || other.activity().calls > 0);
            }
        }
    }

    /// Sends an unsigned `GET /` on `client`, and returns whether any HTTP response arrived. A transport error also
    /// ends the client's silence, because the client has then discarded the connection. A liveness check uses this to
    /// test a connection, so an error status counts as a response too.
    async fn probe(&self, client: &PooledClient) -> bool {
        let Ok(request) = HttpRequest::get(format!("{}/", client.origin)) else { return false };
        let (sent_at, response) = (Instant::now(), self.send(client, request).await);
        self.pool.latency.record_response(client.on_bytes_received(), sent_at, false);
        response.is_ok()
    }

    /// Probes `origin` with other clients until a probe gets a response, and then waits for a grace period. When this
    /// completes, the silent client would have received a response too if its connection were alive. The liveness check
    /// then evicts that client.
    async fn run_control_probe(&self, origin: &str) {
        sleep(CONTROL_PROBE_DELAY).await;
        loop {
            let (control, sent_at) = (self.pick_client(origin, Arc::clone), Instant::now());
            if control.dead_token.run_until_cancelled(self.probe(&control)).await == Some(true) {
                return sleep(RESPONSE_GRACE_PERIOD + 2 * sent_at.elapsed()).await;
            }
            sleep(RESPONSE_GRACE_PERIOD).await;
        }
    }

    /// Removes a client with a dead connection from the pool, and fails its calls in flight.
    ///
    /// Idle clients may have been affected too, so they are also removed, unless they received data at least
    /// [`PROVEN_ALIVE_AFTER`] after `since`, the start of the silence.
    fn evict_dead_client(&self, client: &Arc<PooledClient>, since: Instant) {
        lock(&self.pool.clients).retain(|other| {
            let activity = other.activity();
            !Arc::ptr_eq(other, client)
                && (activity.calls > 0 || activity.last_received_at >= since + PROVEN_ALIVE_AFTER)
        });
        if client.activity().uploads > 0 {
            self.pool.latency.record_slow_upload();
        }
        client.warn_dead_connection(since.elapsed(), client.activity().calls);
        client.dead_token.cancel();
    }
}

impl fmt::Debug for PoolConnector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PoolConnector").finish_non_exhaustive()
    }
}

/// Returns the scheme and authority of `uri`. Clients are pooled per origin because, given a stream ARN, the SDK uses
/// one host for data calls, such as GetRecords and GetShardIterator, and another host for control calls, such as
/// ListShards.
fn origin(uri: &str) -> &str {
    let host = uri.find("//").map_or(0, |index| index + 2);
    uri[host..].find(['/', '?']).map_or(uri, |end| &uri[..host + end])
}

#[cfg(all(test, feature = "default-https-client"))]
mod tests {
    use aws_sdk_kinesis::{Client, primitives::Blob};
    use tokio::{io::AsyncReadExt, net::TcpListener, select};

    use super::ClientPool;
    use crate::client::aws::{canned::Canned, http_clients::CALL_SILENCE_THRESHOLD};

    // P4
    #[tokio::test]
    async fn an_upload_keeps_its_length_and_ends_with_its_call() {
        // More than the buffers of the sockets hold.
        const BYTES: usize = 10 << 20;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let pool = ClientPool::new(|| aws_smithy_http_client::Builder::new().build_http(), CALL_SILENCE_THRESHOLD);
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

//! Gives each call a client that has room and a living connection (L3).
//!
//! **Why more than one client.** Over HTTP/2 a client has one connection to a host, and opens no second one when that
//! is full. Kinesis has been seen to allow five streams on a connection. With one client, a whole broker would then
//! make five calls at a time, and a put would queue behind the reads of all shards. Over HTTP/1.1 each call has a
//! connection of its own, whichever client makes it, so the number of connections is the same as with one client.
//!
//! **A silent client is checked, whether its calls still wait or were dropped.** Silence alone does not tell a dead
//! connection from a slow service, and a put that is cut off may be stored twice. The SDK offers no HTTP/2 ping. So the
//! pool sends a *probe*, an unsigned `GET /`, which any server answers with an error. The connection is dead only if
//! another client, the *witness*, gets an answer to the same probe and the silent one still gets none.
//!
//! **An upload on a slow line looks the same,** because the probe waits behind it. So once an upload was cut off or
//! slow, the uploads of the next minute are left to their timeouts.
//!
//! **A probe cannot use every connection:** neither one of HTTP/1.1 on which a call waits, nor one of HTTP/2 that hyper
//! has forgotten, 90 s after its last request began. It then opens another one, whose answer proves nothing. So a read
//! without a response is sent once more by a new client, and the first page counts. A call that is safe to repeat also
//! fails if its body stalls.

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

/// How many calls share a client. One less than five: the server counts a stream a little longer than the client does,
/// and a probe needs one.
const MAX_CALLS_PER_CLIENT: usize = 4;

/// A request of this many bytes is an upload.
const MIN_UPLOAD_BYTES: u64 = 32 << 10;

/// How long a probe may take before a witness is asked, which may cost a connection.
const CONTROL_PROBE_DELAY: Duration = Duration::from_millis(500);

/// How long a silent client may still answer after the witness has, besides twice the time that the witness took.
const RESPONSE_GRACE_PERIOD: Duration = Duration::from_millis(1_500);

/// After this time without an answer to any probe, the service itself is unreachable.
const LIVENESS_CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// A client that has had a response this long after another one fell silent has survived whatever happened to that.
const PROVEN_ALIVE_AFTER: Duration = Duration::from_secs(1);

/// How long a read may have no response before it is sent once more. A check has ended by then.
const HEDGE_DELAY: Duration = Duration::from_secs(8);

/// See the module.
pub(crate) struct ClientPool {
    /// Answers the SDK's questions about the clients, and makes no call.
    template: SharedHttpClient,
    shared: Arc<ClientPoolShared>,
}

struct ClientPoolShared {
    new_client: Box<dyn Fn() -> SharedHttpClient + Send + Sync>,
    /// A call goes to the first one that fits, so that the connections of the last ones close after a burst.
    clients: Mutex<Vec<Arc<PooledClient>>>,
    latency: Arc<PoolLatencyTracker>,
}

impl ClientPool {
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
    /// The SDK asks for a connector for each attempt.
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

/// The pool, with what the SDK has given for one attempt of a call. The probes of a check use the same settings.
#[derive(Clone)]
struct PoolConnector {
    pool: Arc<ClientPoolShared>,
    sdk: Arc<(HttpConnectorSettings, RuntimeComponents)>,
}

impl HttpConnector for PoolConnector {
    fn call(&self, mut request: HttpRequest) -> HttpConnectorFuture {
        let is_upload = request.body().content_length() >= Some(MIN_UPLOAD_BYTES);
        if is_upload && request.headers().contains_key("content-length") {
            *request.body_mut() = into_chunked_body(request.take_body());
        }
        let guard = self.pick_client(origin(request.uri()), |client| client.start_call(is_upload));
        let hedge_request =
            if PooledCallKind::from_request(&request) == PooledCallKind::Read { request.try_clone() } else { None };
        let call = self.send_watched(guard, request);
        match hedge_request {
            Some(request) => HttpConnectorFuture::new(self.clone().hedge_if_silent(call, request)),
            None => call,
        }
    }
}

impl PoolConnector {
    fn send_watched(&self, guard: ClientCallGuard, request: HttpRequest) -> HttpConnectorFuture {
        let kind = PooledCallKind::from_request(&request);
        let response = self.send(&guard.client, request);
        let dead_signal = Box::pin(self.clone().monitor_until_dead(Arc::clone(&guard.client)));
        let call = WatchedCall::new(guard, kind, dead_signal, Arc::clone(&self.pool.latency));
        HttpConnectorFuture::new(call.wait_for_response(response))
    }

    /// The response to a read, or to its repetition if that comes first.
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

    /// Repeats a read until it succeeds. A refusal, such as a throttle, must not end the first call, which may be slow.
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

    /// Hands the first member with room to `take`, or a new one. While any is silent, only survivors are chosen.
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

    /// Checks the member whenever it is silent. Completes once it is dead.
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

    /// Since when the member is silent, if that is too long. A check is then under way.
    fn start_check_if_silent(&self, client: &Arc<PooledClient>, threshold: Duration, now: Instant) -> Option<Instant> {
        let since = client.activity().silent_since.filter(|since| now >= *since + threshold)?;
        if let Some(check) = client.try_start_check() {
            tokio::spawn(self.clone().check_liveness(check, since));
        }
        Some(since)
    }

    /// Finds out whether the connection of a silent member is dead, and acts on that.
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

    /// Whether the member gets a response. An error also ends its silence: the client has given the connection up.
    async fn probe(&self, client: &PooledClient) -> bool {
        let Ok(request) = HttpRequest::get(format!("{}/", client.origin)) else { return false };
        let (sent_at, response) = (Instant::now(), self.send(client, request).await);
        self.pool.latency.record_response(client.on_bytes_received(), sent_at, false);
        response.is_ok()
    }

    /// Completes once another member has had a response, and a living connection would have had one too.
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

    /// Fails the calls of a dead member. Idle members that are no survivors leave the pool with it.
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

/// A URI up to its path. With the ARN of a stream, the SDK calls one host for records and another for the rest.
fn origin(uri: &str) -> &str {
    let host = uri.find("//").map_or(0, |index| index + 2);
    uri[host..].find(['/', '?']).map_or(uri, |end| &uri[..host + end])
}

#[cfg(all(test, feature = "default-https-client"))]
mod tests {
    use aws_sdk_kinesis::{Client, primitives::Blob};
    use tokio::{io::AsyncReadExt, net::TcpListener, select};

    use super::ClientPool;
    use crate::aws::{canned::Canned, http_clients::CALL_SILENCE_THRESHOLD};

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

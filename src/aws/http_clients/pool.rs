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
    call::{CallKind, WatchedCall, in_pieces},
    member::{Member, Place, SilenceCheck},
    patience::Patience,
};
use crate::util::mutex::lock;

/// How many calls share a client. One less than five: the server counts a stream a little longer than the client does,
/// and a probe needs one.
const CALLS_PER_CLIENT: usize = 4;

/// A request of this many bytes is an upload.
const LEAST_UPLOAD: u64 = 32 << 10;

/// How long a probe may take before a witness is asked, which may cost a connection.
const HEAD_START: Duration = Duration::from_millis(500);

/// How long a silent client may still answer after the witness has, besides twice the time that the witness took.
const GRACE: Duration = Duration::from_millis(1_500);

/// After this time without an answer to any probe, the service itself is unreachable.
const LONGEST_CHECK: Duration = Duration::from_secs(30);

/// A client that has had a response this long after another one fell silent has survived whatever happened to that.
const SURVIVAL: Duration = Duration::from_secs(1);

/// How long a read may have no response before it is sent once more. A check has ended by then.
const REPEAT_AFTER: Duration = Duration::from_secs(8);

/// See the module.
pub(crate) struct ClientPool {
    /// Answers the SDK's questions about the clients, and makes no call.
    sample: SharedHttpClient,
    shared: Arc<Shared>,
}

struct Shared {
    source: Box<dyn Fn() -> SharedHttpClient + Send + Sync>,
    /// A call goes to the first one that fits, so that the connections of the last ones close after a burst.
    members: Mutex<Vec<Arc<Member>>>,
    patience: Arc<Patience>,
}

impl ClientPool {
    pub(crate) fn new(source: impl Fn() -> SharedHttpClient + Send + Sync + 'static, silence: Duration) -> Self {
        let (sample, patience) = (source(), Arc::new(Patience::new(silence)));
        Self { sample, shared: Arc::new(Shared { source: Box::new(source), members: Mutex::default(), patience }) }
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
        self.sample.validate_base_client_config(components, config)
    }

    fn validate_final_config(&self, components: &RuntimeComponents, config: &ConfigBag) -> Result<(), BoxError> {
        self.sample.validate_final_config(components, config)
    }

    fn connector_metadata(&self) -> Option<ConnectorMetadata> {
        self.sample.connector_metadata()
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
    pool: Arc<Shared>,
    sdk: Arc<(HttpConnectorSettings, RuntimeComponents)>,
}

impl HttpConnector for PoolConnector {
    fn call(&self, mut request: HttpRequest) -> HttpConnectorFuture {
        let is_upload = request.body().content_length() >= Some(LEAST_UPLOAD);
        if is_upload && request.headers().contains_key("content-length") {
            *request.body_mut() = in_pieces(request.take_body());
        }
        let place = self.choose(origin(request.uri()), |member| member.enter(is_upload));
        let repeat = if CallKind::of(&request) == CallKind::Read { request.try_clone() } else { None };
        let call = self.call_from(place, request);
        match repeat {
            Some(request) => HttpConnectorFuture::new(self.clone().repeat_if_silent(call, request)),
            None => call,
        }
    }
}

impl PoolConnector {
    fn call_from(&self, place: Place, request: HttpRequest) -> HttpConnectorFuture {
        let kind = CallKind::of(&request);
        let response = self.send(&place.member, request);
        let death = Box::pin(self.clone().watch(Arc::clone(&place.member)));
        let call = WatchedCall::new(place, kind, death, Arc::clone(&self.pool.patience));
        HttpConnectorFuture::new(call.response(response))
    }

    /// The response to a read, or to its repetition if that comes first.
    async fn repeat_if_silent(
        self,
        first: HttpConnectorFuture,
        request: HttpRequest,
    ) -> Result<HttpResponse, ConnectorError> {
        let mut first = pin!(first);
        if let Ok(response) = timeout(REPEAT_AFTER, &mut first).await {
            return response;
        }
        if self.pool.patience.are_reads_slow() {
            return first.await;
        }
        let member = Member::new((self.pool.source)(), origin(request.uri()));
        select! {
            biased;
            response = &mut first => {
                if response.is_ok() {
                    self.pool.patience.note_slow_read();
                }
                response
            }
            Some(response) = self.repeat(&member, &request) => Ok(response),
        }
    }

    /// Repeats a read until it succeeds. A refusal, such as a throttle, must not end the first call, which may be slow.
    async fn repeat(&self, member: &Arc<Member>, request: &HttpRequest) -> Option<HttpResponse> {
        loop {
            let sent_at = Instant::now();
            let response = self.call_from(member.enter(false), request.try_clone()?).await;
            if let Some(response) = response.ok().filter(|response| response.status().is_success()) {
                if sent_at.elapsed() < GRACE {
                    member.warn_of_dead_connection(REPEAT_AFTER, 1);
                } else {
                    self.pool.patience.note_slow_read();
                }
                return Some(response);
            }
            sleep(GRACE).await;
        }
    }

    fn send(&self, member: &Member, request: HttpRequest) -> HttpConnectorFuture {
        let (settings, components) = &*self.sdk;
        member.client.http_connector(settings, components).call(request)
    }

    /// Hands the first member with room to `take`, or a new one. While any is silent, only survivors are chosen.
    fn choose<T>(&self, origin: &str, take: impl FnOnce(&Arc<Member>) -> T) -> T {
        let (mut members, now) = (lock(&self.pool.members), Instant::now());
        let patience = self.pool.patience.at(now);
        let of_host = || members.iter().filter(|member| *member.origin == *origin);
        let doubt = of_host().filter_map(|member| self.check_if_silent(member, patience, now)).max();
        let fits = |member: &&Arc<Member>| {
            let activity = member.activity();
            activity.calls < CALLS_PER_CLIENT && doubt.is_none_or(|since| activity.heard_at >= since + SURVIVAL)
        };
        if let Some(member) = of_host().find(fits) {
            return take(member);
        }
        let member = Member::new((self.pool.source)(), origin);
        members.push(Arc::clone(&member));
        take(&member)
    }

    /// Checks the member whenever it is silent. Completes once it is dead.
    async fn watch(self, member: Arc<Member>) {
        let checks = async {
            loop {
                let now = Instant::now();
                let patience = self.pool.patience.at(now);
                let is_silent = self.check_if_silent(&member, patience, now).is_some();
                let since = member.activity().silent_since.filter(|_| !is_silent);
                sleep_until(since.unwrap_or(now) + patience).await;
            }
        };
        member.death.run_until_cancelled(checks).await;
    }

    /// Since when the member is silent, if that is too long. A check is then under way.
    fn check_if_silent(&self, member: &Arc<Member>, patience: Duration, now: Instant) -> Option<Instant> {
        let since = member.activity().silent_since.filter(|since| now >= *since + patience)?;
        if let Some(check) = member.begin_check() {
            tokio::spawn(self.clone().check(check, since));
        }
        Some(since)
    }

    /// Finds out whether the connection of a silent member is dead, and acts on that.
    async fn check(self, check: SilenceCheck, since: Instant) {
        let member = &check.0;
        let heard = member.heard();
        if member.activity().silent_since != Some(since) {
            return;
        }
        let may_be_slow = member.activity().uploads > 0 && self.pool.patience.are_uploads_slow();
        select! {
            biased;
            () = heard => {}
            _ = self.probe(member) => {}
            () = self.witness(&member.origin), if !may_be_slow => self.bury(member, since),
            () = sleep(LONGEST_CHECK) => {
                lock(&self.pool.members).retain(|other| !Arc::ptr_eq(other, member) || other.activity().calls > 0);
            }
        }
    }

    /// Whether the member gets a response. An error also ends its silence: the client has given the connection up.
    async fn probe(&self, member: &Member) -> bool {
        let Ok(request) = HttpRequest::get(format!("{}/", member.origin)) else { return false };
        let (sent_at, response) = (Instant::now(), self.send(member, request).await);
        self.pool.patience.note(member.hear(), sent_at, false);
        response.is_ok()
    }

    /// Completes once another member has had a response, and a living connection would have had one too.
    async fn witness(&self, origin: &str) {
        sleep(HEAD_START).await;
        loop {
            let (witness, asked_at) = (self.choose(origin, Arc::clone), Instant::now());
            if witness.death.run_until_cancelled(self.probe(&witness)).await == Some(true) {
                return sleep(GRACE + 2 * asked_at.elapsed()).await;
            }
            sleep(GRACE).await;
        }
    }

    /// Fails the calls of a dead member. Idle members that are no survivors leave the pool with it.
    fn bury(&self, member: &Arc<Member>, since: Instant) {
        lock(&self.pool.members).retain(|other| {
            let activity = other.activity();
            !Arc::ptr_eq(other, member) && (activity.calls > 0 || activity.heard_at >= since + SURVIVAL)
        });
        if member.activity().uploads > 0 {
            self.pool.patience.note_slow_upload();
        }
        member.warn_of_dead_connection(since.elapsed(), member.activity().calls);
        member.death.cancel();
    }
}

impl fmt::Debug for PoolConnector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PoolConnector").finish_non_exhaustive()
    }
}

/// A URI up to its path. With the ARN of a stream, the SDK calls one host for records and another for the rest.
fn origin(uri: &str) -> &str {
    let host = uri.find("//").map_or(0, |at| at + 2);
    uri[host..].find(['/', '?']).map_or(uri, |end| &uri[..host + end])
}

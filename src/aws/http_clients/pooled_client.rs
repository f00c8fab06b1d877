//! One client of a pool, and since when its calls have had no response.

use std::sync::{Arc, Mutex};

use aws_smithy_runtime_api::client::http::SharedHttpClient;
use tokio::{
    sync::{Notify, futures::Notified},
    time::{Duration, Instant},
};
use tokio_util::sync::CancellationToken;

use crate::{aws::config::strip_userinfo, util::mutex::lock};

/// Users filter logs by target, so the target does not follow the path of this module.
const LOG_TARGET: &str = "kinesis_stream::aws::http_clients::member";

/// A client that calls one host, so that it has one HTTP/2 connection.
#[derive(Debug)]
pub(super) struct PooledClient {
    pub(super) http: SharedHttpClient,
    /// The scheme, host and port.
    pub(super) origin: Box<str>,
    /// Cancelled once the connection is found to be dead.
    pub(super) dead_token: CancellationToken,
    activity: Mutex<ClientActivity>,
    receive_notify: Notify,
}

/// What a member does at the moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClientActivity {
    pub(super) calls: usize,
    /// How many of the calls have a large request.
    pub(super) uploads: usize,
    /// When the last bytes arrived, or else when the member was made.
    pub(super) last_received_at: Instant,
    /// Since when a response is owed. A call that is dropped without one does not end the silence.
    pub(super) silent_since: Option<Instant>,
    is_being_checked: bool,
}

impl PooledClient {
    pub(super) fn new(http: SharedHttpClient, origin: &str) -> Arc<Self> {
        let activity = ClientActivity {
            calls: 0,
            uploads: 0,
            last_received_at: Instant::now(),
            silent_since: None,
            is_being_checked: false,
        };
        let (dead_token, receive_notify) = Default::default();
        Arc::new(Self { http, origin: origin.into(), dead_token, activity: Mutex::new(activity), receive_notify })
    }

    pub(super) fn activity(&self) -> ClientActivity {
        *lock(&self.activity)
    }

    /// Notes that bytes have arrived. Returns how long the silence before them was.
    pub(super) fn on_bytes_received(&self) -> Duration {
        let (now, mut activity) = (Instant::now(), lock(&self.activity));
        let silence = activity.silent_since.map_or(Duration::ZERO, |since| now - since);
        (activity.last_received_at, activity.silent_since) = (now, (activity.calls > 0).then_some(now));
        let has_waiter = activity.is_being_checked;
        drop(activity);
        if has_waiter {
            self.receive_notify.notify_waiters();
        }
        silence
    }

    /// Completes when bytes arrive during a check.
    pub(super) fn bytes_received(&self) -> Notified<'_> {
        self.receive_notify.notified()
    }

    /// Counts a call until the result is dropped.
    pub(super) fn start_call(self: &Arc<Self>, is_upload: bool) -> ClientCallGuard {
        let mut activity = lock(&self.activity);
        activity.calls += 1;
        activity.uploads += usize::from(is_upload);
        activity.silent_since.get_or_insert_with(Instant::now);
        ClientCallGuard { client: Arc::clone(self), is_upload, has_response: false }
    }

    pub(super) fn warn_dead_connection(&self, silence: Duration, calls: usize) {
        tracing::warn!( target: LOG_TARGET,
            endpoint = %strip_userinfo(&self.origin), ?silence, calls,
            "a connection is dead: it has no response, so it is replaced. If this repeats, look for a NAT gateway, \
             firewall or proxy that drops connections"
        );
    }

    /// None if a check is under way.
    pub(super) fn try_start_check(self: &Arc<Self>) -> Option<LivenessCheckGuard> {
        let was_being_checked = std::mem::replace(&mut lock(&self.activity).is_being_checked, true);
        (!was_being_checked).then(|| LivenessCheckGuard(Arc::clone(self)))
    }
}

/// The place of one call in a member.
#[derive(Debug)]
pub(super) struct ClientCallGuard {
    pub(super) client: Arc<PooledClient>,
    pub(super) is_upload: bool,
    /// The response has begun.
    pub(super) has_response: bool,
}

impl Drop for ClientCallGuard {
    fn drop(&mut self) {
        let mut activity = lock(&self.client.activity);
        activity.calls -= 1;
        activity.uploads -= usize::from(self.is_upload);
        if activity.calls == 0 && self.has_response {
            activity.silent_since = None;
        }
    }
}

/// The right to check a member.
#[derive(Debug)]
pub(super) struct LivenessCheckGuard(pub(super) Arc<PooledClient>);

impl Drop for LivenessCheckGuard {
    fn drop(&mut self) {
        lock(&self.0.activity).is_being_checked = false;
    }
}

//! One client in the pool, with its calls in flight and how long they have waited for data.

use std::sync::{Arc, Mutex};

use aws_smithy_runtime_api::client::http::SharedHttpClient;
use tokio::{
    sync::{Notify, futures::Notified},
    time::{Duration, Instant},
};
use tokio_util::sync::CancellationToken;

use crate::{client::aws::config::strip_userinfo, util::mutex::lock};

/// An HTTP client that is used for only one host, so that it has a single HTTP/2 connection.
#[derive(Debug)]
pub(super) struct PooledClient {
    pub(super) http: SharedHttpClient,
    /// The scheme, host and port that this client calls.
    pub(super) origin: Box<str>,
    /// Cancelled once the connection is found to be dead.
    pub(super) dead_token: CancellationToken,
    activity: Mutex<ClientActivity>,
    receive_notify: Notify,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct ClientActivity {
    pub(super) calls: usize,
    /// How many of the calls are uploads, which have a large request body.
    pub(super) uploads: usize,
    /// When data last arrived, or when the client was created if no data has arrived yet.
    pub(super) last_received_at: Instant,
    /// Since when the client has waited for data without receiving any, or `None` if it is not waiting. Dropping a call
    /// before its response arrives does not end the silence.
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

    /// Records that data has arrived on this client's connection, and wakes a running liveness check, which then ends.
    /// Returns how long the client had been waiting for data.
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

    /// Returns a future that completes when data arrives. It is notified only while a liveness check is running.
    pub(super) fn bytes_received(&self) -> Notified<'_> {
        self.receive_notify.notified()
    }

    /// Counts a call as in flight until the returned guard is dropped, and starts the silence timer unless it is
    /// already running. That timer measures how long the client has waited for data, and triggers a liveness check.
    pub(super) fn start_call(self: &Arc<Self>, is_upload: bool) -> ClientCallGuard {
        let mut activity = lock(&self.activity);
        activity.calls += 1;
        activity.uploads += usize::from(is_upload);
        activity.silent_since.get_or_insert_with(Instant::now);
        ClientCallGuard { client: Arc::clone(self), is_upload, has_response: false }
    }

    pub(super) fn warn_dead_connection(&self, silence: Duration, calls: usize) {
        tracing::warn!(
            endpoint = %strip_userinfo(&self.origin), ?silence, calls,
            "a connection is dead: it has no response, so it is replaced. If this repeats, look for a NAT gateway, \
             firewall or proxy that drops connections"
        );
    }

    /// Marks the client as being checked until the returned guard is dropped. Returns `None` if a liveness check is
    /// already running.
    pub(super) fn try_start_check(self: &Arc<Self>) -> Option<LivenessCheckGuard> {
        let was_being_checked = std::mem::replace(&mut lock(&self.activity).is_being_checked, true);
        (!was_being_checked).then(|| LivenessCheckGuard(Arc::clone(self)))
    }
}

#[derive(Debug)]
pub(super) struct ClientCallGuard {
    pub(super) client: Arc<PooledClient>,
    pub(super) is_upload: bool,
    /// Whether the response head or a transport error has arrived.
    pub(super) has_response: bool,
}

impl Drop for ClientCallGuard {
    /// Ends the call. If it was the client's last call but got no response, the silence timer keeps running, so that a
    /// dead connection is detected even if its calls are cancelled.
    fn drop(&mut self) {
        let mut activity = lock(&self.client.activity);
        activity.calls -= 1;
        activity.uploads -= usize::from(self.is_upload);
        if activity.calls == 0 && self.has_response {
            activity.silent_since = None;
        }
    }
}

/// Marks a client as being checked until this guard is dropped, so that the client has at most one liveness check at a
/// time.
#[derive(Debug)]
pub(super) struct LivenessCheckGuard(pub(super) Arc<PooledClient>);

impl Drop for LivenessCheckGuard {
    fn drop(&mut self) {
        lock(&self.0.activity).is_being_checked = false;
    }
}

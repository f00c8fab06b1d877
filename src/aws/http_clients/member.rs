//! One client of a pool, and since when its calls have had no response.

use std::sync::{Arc, Mutex};

use aws_smithy_runtime_api::client::http::SharedHttpClient;
use tokio::{
    sync::{Notify, futures::Notified},
    time::{Duration, Instant},
};
use tokio_util::sync::CancellationToken;

use crate::{aws::config::without_user, util::mutex::lock};

/// A client that calls one host, so that it has one HTTP/2 connection.
#[derive(Debug)]
pub(super) struct Member {
    pub(super) client: SharedHttpClient,
    /// The scheme, host and port.
    pub(super) origin: Box<str>,
    /// Cancelled once the connection is found to be dead.
    pub(super) death: CancellationToken,
    activity: Mutex<Activity>,
    heard: Notify,
}

/// What a member does at the moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Activity {
    pub(super) calls: usize,
    /// How many of the calls have a large request.
    pub(super) uploads: usize,
    /// When the last bytes arrived, or else when the member was made.
    pub(super) heard_at: Instant,
    /// Since when a response is owed. A call that is dropped without one does not end the silence.
    pub(super) silent_since: Option<Instant>,
    is_being_checked: bool,
}

impl Member {
    pub(super) fn new(client: SharedHttpClient, origin: &str) -> Arc<Self> {
        let activity =
            Activity { calls: 0, uploads: 0, heard_at: Instant::now(), silent_since: None, is_being_checked: false };
        let (death, heard) = Default::default();
        Arc::new(Self { client, origin: origin.into(), death, activity: Mutex::new(activity), heard })
    }

    pub(super) fn activity(&self) -> Activity {
        *lock(&self.activity)
    }

    /// Notes that bytes have arrived. Returns how long the silence before them was.
    pub(super) fn hear(&self) -> Duration {
        let (now, mut activity) = (Instant::now(), lock(&self.activity));
        let silence = activity.silent_since.map_or(Duration::ZERO, |since| now - since);
        (activity.heard_at, activity.silent_since) = (now, (activity.calls > 0).then_some(now));
        let is_awaited = activity.is_being_checked;
        drop(activity);
        if is_awaited {
            self.heard.notify_waiters();
        }
        silence
    }

    /// Completes when bytes arrive during a check.
    pub(super) fn heard(&self) -> Notified<'_> {
        self.heard.notified()
    }

    /// Counts a call until the result is dropped.
    pub(super) fn enter(self: &Arc<Self>, is_upload: bool) -> Place {
        let mut activity = lock(&self.activity);
        activity.calls += 1;
        activity.uploads += usize::from(is_upload);
        activity.silent_since.get_or_insert_with(Instant::now);
        Place { member: Arc::clone(self), is_upload, is_answered: false }
    }

    pub(super) fn warn_of_dead_connection(&self, silence: Duration, calls: usize) {
        tracing::warn!(
            endpoint = %without_user(&self.origin), ?silence, calls,
            "a connection is dead: it has no response, so it is replaced. If this repeats, look for a NAT gateway, \
             firewall or proxy that drops connections"
        );
    }

    /// None if a check is under way.
    pub(super) fn begin_check(self: &Arc<Self>) -> Option<SilenceCheck> {
        let was_being_checked = std::mem::replace(&mut lock(&self.activity).is_being_checked, true);
        (!was_being_checked).then(|| SilenceCheck(Arc::clone(self)))
    }
}

/// The place of one call in a member.
#[derive(Debug)]
pub(super) struct Place {
    pub(super) member: Arc<Member>,
    pub(super) is_upload: bool,
    /// The response has begun.
    pub(super) is_answered: bool,
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut activity = lock(&self.member.activity);
        activity.calls -= 1;
        activity.uploads -= usize::from(self.is_upload);
        if activity.calls == 0 && self.is_answered {
            activity.silent_since = None;
        }
    }
}

/// The right to check a member.
#[derive(Debug)]
pub(super) struct SilenceCheck(pub(super) Arc<Member>);

impl Drop for SilenceCheck {
    fn drop(&mut self) {
        lock(&self.0.activity).is_being_checked = false;
    }
}

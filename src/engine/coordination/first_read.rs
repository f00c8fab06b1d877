//! Logs an error if a subscription has never managed to read its lease table (L4).
//!
//! A read that times out does not fail the start, because the table may just be large. But until a read succeeds, the
//! program runs without delivering any records.

use std::sync::Arc;

use tokio::time::{Duration, Instant};

use crate::{engine::state::context::SubscriptionContext, lease::Endpoints};

/// How long the table may stay unread before an error is logged.
pub(crate) const UNREAD_TABLE_THRESHOLD: Duration = Duration::from_secs(50);

/// The state of a subscription's first successful read of the lease table. `DueAt` holds the time at which the error is
/// logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FirstTableRead {
    NotStarted,
    DueAt(Instant),
    /// A read has succeeded, or the error has been logged.
    DoneOrReported,
}

impl FirstTableRead {
    /// Starts the timer after which the coordinator logs that the lease table has never been read. Called whenever a
    /// table read starts, but only the first call has an effect.
    pub(super) fn start(&mut self, now: Instant) {
        if *self == Self::NotStarted {
            *self = Self::DueAt(now + UNREAD_TABLE_THRESHOLD);
        }
    }

    /// Returns when to log the error that the lease table has never been read, or `None` if the timer is not running.
    pub(super) fn due_at(self) -> Option<Instant> {
        match self {
            Self::DueAt(at) => Some(at),
            Self::NotStarted | Self::DoneOrReported => None,
        }
    }
}

/// Returns the subscription's endpoints, which diagnostics name, with the Kinesis endpoint filled in. The lease store
/// adds its own endpoint during a read that runs inside [`Endpoints::scope`].
pub(crate) fn endpoints(context: &SubscriptionContext) -> Arc<Endpoints> {
    let endpoints = Arc::clone(&context.siblings().endpoints);
    if let Some(kinesis) = context.service.endpoint() {
        endpoints.kinesis.get_or_init(|| kinesis.to_owned());
    }
    endpoints
}

/// Logs the error that the lease table has not been read since the start, with the store's endpoint if it is known.
pub(crate) fn log_unread_table(context: &SubscriptionContext) {
    let endpoint = context.siblings().endpoints.store.get().map(String::as_str);
    tracing::error!(
        stream = %context.stream, endpoint, waited = ?UNREAD_TABLE_THRESHOLD,
        "the lease table has not been read since the start, so no shard is read: check the endpoint, that no firewall \
         drops the calls to it, and the table's capacity"
    );
}

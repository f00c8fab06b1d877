//! Reports a lease table that a subscription has never read (L4).
//!
//! A read that times out does not fail the start, because the table may only be large. But until a read succeeds, the
//! program runs and delivers nothing.

use std::sync::Arc;

use tokio::time::{Duration, Instant};

use crate::{lease::Endpoints, state::context::SubscriptionContext};

/// How long the table may stay unread before the log has an error.
pub(crate) const UNREAD_TABLE_THRESHOLD: Duration = Duration::from_secs(50);

/// How far a subscription is with its first successful read of the leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FirstTableRead {
    NotStarted,
    DueAt(Instant),
    DoneOrReported,
}

impl FirstTableRead {
    pub(super) fn start(&mut self, now: Instant) {
        if *self == Self::NotStarted {
            *self = Self::DueAt(now + UNREAD_TABLE_THRESHOLD);
        }
    }

    pub(super) fn due_at(self) -> Option<Instant> {
        match self {
            Self::DueAt(at) => Some(at),
            Self::NotStarted | Self::DoneOrReported => None,
        }
    }
}

/// The endpoints of a subscription. Its store adds its own [during](Endpoints::scope) a read.
pub(crate) fn endpoints(context: &SubscriptionContext) -> Arc<Endpoints> {
    let endpoints = Arc::clone(&context.siblings().endpoints);
    if let Some(kinesis) = context.service.endpoint() {
        endpoints.kinesis.get_or_init(|| kinesis.to_owned());
    }
    endpoints
}

pub(crate) fn log_unread_table(context: &SubscriptionContext) {
    let endpoint = context.siblings().endpoints.store.get().map(String::as_str);
    tracing::error!(
        stream = %context.stream, endpoint, waited = ?UNREAD_TABLE_THRESHOLD,
        "the lease table has not been read since the start, so no shard is read: check the endpoint, that no firewall \
         drops the calls to it, and the table's capacity"
    );
}

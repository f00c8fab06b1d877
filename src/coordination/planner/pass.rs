//! The state of one pass over the lease rows.

use std::collections::BTreeSet;

use tokio::time::Instant;

use crate::{
    lease::{Consistency, Leases},
    types::id::ShardId,
};

/// How far the pass is.
#[derive(Debug)]
pub(super) enum PassState {
    /// The next one begins at this time.
    Due(Instant),
    Reading(Consistency),
    /// The rows took so long that the last listing is out of date for a shard without a row. Without waiting for
    /// another one, a table that is always slow could miss the young listings again and again.
    AwaitsListing(Leases, Instant),
    /// Kinesis is being asked about shards that the last listing lacks.
    LookingUp,
    /// Shards are being opened. These are the ones that this instance would take from others.
    Opening(BTreeSet<ShardId>),
    Ending,
}

/// What the last pass, or the one under way, has met.
#[derive(Debug)]
pub(super) struct PassInfo {
    /// When the pass was triggered, and when it asked for the rows.
    pub(super) triggered_at: Instant,
    pub(super) rows_requested_at: Instant,
    /// A listing ended since the pass before.
    pub(super) follows_listing: bool,
    /// A take has no response.
    pub(super) has_unconfirmed_take: bool,
    /// A row had changed and may still be free.
    pub(super) needs_retry: bool,
}

impl PassInfo {
    pub(super) fn new(triggered_at: Instant, rows_requested_at: Instant) -> Self {
        Self {
            triggered_at,
            rows_requested_at,
            follows_listing: false,
            has_unconfirmed_take: false,
            needs_retry: false,
        }
    }
}

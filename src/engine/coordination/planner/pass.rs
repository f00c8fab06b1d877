//! The state of one pass over the lease rows.

use std::collections::BTreeSet;

use tokio::time::Instant;

use crate::{
    lease::{Consistency, Leases},
    types::id::ShardId,
};

/// The stage of the current pass.
#[derive(Debug)]
pub(super) enum PassState {
    /// No pass is in progress. The next pass starts at this time.
    Scheduled(Instant),
    /// The pass is reading the lease table.
    Reading(Consistency),
    /// The table read was so slow that the last listing is too old to take a shard without a row. The pass keeps the
    /// rows and waits for another listing, until the given time. Otherwise, with a table that is always slow, every
    /// pass could find the listing too old.
    AwaitsListing(Leases, Instant),
    /// The pass is looking up shards that are missing from the last listing.
    LookingUp,
    /// The pass is opening shards. The set contains the shards that this instance may request from other instances.
    Opening(BTreeSet<ShardId>),
    /// The pass is waiting until the coordinator has performed its last actions.
    Ending,
}

/// Facts about the pass in progress, or about the last pass.
#[derive(Debug)]
pub(super) struct PassInfo {
    /// When the pass was triggered. During startup, this is when the last listing completed.
    pub(super) triggered_at: Instant,
    /// When the pass requested the lease rows.
    pub(super) rows_requested_at: Instant,
    /// Whether a listing has ended since the previous pass.
    pub(super) follows_listing: bool,
    /// Whether a take in this pass got no response.
    pub(super) has_unconfirmed_take: bool,
    /// Whether a take was refused although the lease may still be free or a reset still needs the row, so that another
    /// pass should follow soon.
    pub(super) needs_retry: bool,
}

impl PassInfo {
    /// Creates the `PassInfo` for a planner pass that is about to read the lease rows.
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

//! Makes reads of the lease table cheaper and less frequent while the fleet is idle (E9).
//!
//! **No decision is based on a stale read.** Once passes have found nothing to do for two TTLs, a routine pass makes
//! only an eventually consistent read, to confirm that there is still nothing to do. If that read shows anything else,
//! a consistent read and a full pass follow immediately.
//!
//! **Four owners act as watchers.** They read the table once per renewal interval, so a free or expired lease is taken
//! as quickly as in a busy fleet. The other instances read a third as often. Every instance computes its own rank from
//! the rows, and a watcher has no other special role. Owners are ranked by a hash of their id, because ids tend to sort
//! by availability zone.

use std::collections::BTreeSet;

use md5::{Digest, Md5};
use tokio::time::Instant;

use super::{pass_context::PassContext, removed};
use crate::{
    config::settings::Settings,
    engine::state::shard::ShardView,
    lease::{Consistency, Lease},
};

/// How many owners keep reading the table at every renewal interval while the fleet is idle.
const WATCHER_COUNT: usize = 4;

/// The number of renewal intervals between two reads by an idle instance that is not a watcher. A lease's TTL is at
/// least this long.
const IDLE_INTERVAL_MULTIPLIER: u32 = 3;

/// Tracks how long passes have found nothing to do. The fleet counts as `Idle` after two TTLs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum FleetActivity {
    /// The last pass had work left, or an event has requested a pass.
    #[default]
    Busy,
    /// Passes have found nothing to do since this time, but for less than two TTLs.
    QuietSince(Instant),
    /// Routine reads of the lease table are eventually consistent, and all but the watchers make them less often.
    Idle,
}

impl FleetActivity {
    /// Updates the state after a planner pass over the lease rows. Once passes have found nothing to do for two TTLs,
    /// the state becomes `Idle`, in which the planner reads the lease table more cheaply and, unless this instance is a
    /// watcher, less often. Any pass with work left resets the state to `Busy`.
    pub(super) fn record_pass(&mut self, has_nothing_to_do: bool, settings: &Settings, now: Instant) {
        *self = match *self {
            _ if !has_nothing_to_do => Self::Busy,
            Self::Busy => Self::QuietSince(now),
            Self::QuietSince(since) if now < since + 2 * settings.lease_ttl => *self,
            Self::QuietSince(_) | Self::Idle => Self::Idle,
        };
    }

    /// Returns the consistency for the next read of the lease table.
    pub(super) fn consistency(self) -> Consistency {
        if self == Self::Idle { Consistency::Eventual } else { Consistency::Strong }
    }

    /// Returns the number of renewal intervals until the next routine pass.
    pub(super) fn interval_multiplier(self, ctx: PassContext<'_>) -> u32 {
        if self == Self::Idle && !is_watcher(ctx) { IDLE_INTERVAL_MULTIPLIER } else { 1 }
    }
}

/// Returns whether this instance reads the table at every interval even while the fleet is idle, because its owner id
/// has one of the [`WATCHER_COUNT`] lowest hashes.
///
/// With `max_leases`, every instance is a watcher, because the first four may have no capacity for another lease.
fn is_watcher(PassContext { table, settings, .. }: PassContext<'_>) -> bool {
    let owners: BTreeSet<&str> =
        table.rows().filter(|row| !row.is_foreign).filter_map(|row| row.owner.as_deref()).collect();
    let rank = Md5::digest(table.me.as_bytes());
    let lower_ranked = owners.into_iter().filter(|owner| Md5::digest(owner.as_bytes()) < rank);
    settings.max_leases < usize::MAX || lower_ranked.count() < WATCHER_COUNT
}

/// Returns whether the fleet is in a steady state: every held lease is being renewed and is not requested, nothing is
/// failing, and no cleanup is pending. A bounded read is never in a steady state. Only then may the planner switch to
/// cheaper and rarer reads of the lease table.
pub(super) fn is_steady_state(ctx: PassContext<'_>) -> bool {
    let PassContext { stream, table, local, settings, .. } = ctx;
    let is_steady = |row: &Lease| {
        let (shard, view) = (&row.key.shard, local.view(&row.key.shard));
        let is_renewed = if table.has_my_owner_id(row) {
            view.counts_toward_max_leases() && view.held_until(row.epoch).is_some_and(|until| until > table.read_at)
        } else {
            table.is_held_by_live_peer(shard) && !table.has_missed_renewal(shard)
        };
        row.is_of_stream(stream.created) && (row.owner.is_none() || is_renewed && row.wanted_by.is_none())
    };
    settings.stop_at.is_none()
        && local.failures.is_empty()
        && local.take_delay.is_none()
        && stream.removed.is_empty()
        && table.unreadable.is_empty()
        && table.rows().all(is_steady)
        && table.rows().filter(|row| table.has_my_owner_id(row)).count() == local.count(ShardView::is_held)
        && removed::stale_rows(ctx).is_empty()
        && removed::shards_to_forget(ctx).is_empty()
}

//! Fewer and cheaper reads of the table while the fleet is at rest (E9).
//!
//! **A stale read decides nothing.** Once passes have found nothing to do for two TTLs, a routine pass becomes a
//! *glance*: an eventually consistent read that only confirms that there is still nothing to do. If it shows anything
//! else, a consistent read and a whole pass follow at once.
//!
//! **Four owners keep watch.** They glance once per renewal interval, so a free or expired lease is taken as soon as in
//! a fleet that never rests. The others glance a third as often. Every instance finds its own rank in the rows, and a
//! watcher has no other duty or right. The order is that of a hash, because names tend to sort by availability zone.

use std::collections::BTreeSet;

use md5::{Digest, Md5};
use tokio::time::Instant;

use super::{pass_context::PassContext, removed};
use crate::{
    config::settings::Settings,
    lease::{Consistency, Lease},
    state::shard::ShardView,
};

const WATCHER_COUNT: usize = 4;

/// The renewal intervals between two glances of an instance that does not keep watch. A lease lives at least as long.
const IDLE_INTERVAL_MULTIPLIER: u32 = 3;

/// For how long there has been nothing to do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum FleetActivity {
    #[default]
    Busy,
    QuietSince(Instant),
    Idle,
}

impl FleetActivity {
    /// Enters whether a pass has left nothing to do.
    pub(super) fn record_pass(&mut self, has_nothing_to_do: bool, settings: &Settings, now: Instant) {
        *self = match *self {
            _ if !has_nothing_to_do => Self::Busy,
            Self::Busy => Self::QuietSince(now),
            Self::QuietSince(since) if now < since + 2 * settings.lease_ttl => *self,
            Self::QuietSince(_) | Self::Idle => Self::Idle,
        };
    }

    /// How the next pass reads the rows.
    pub(super) fn consistency(self) -> Consistency {
        if self == Self::Idle { Consistency::Eventual } else { Consistency::Strong }
    }

    /// The renewal intervals until the next routine pass.
    pub(super) fn interval_multiplier(self, ctx: PassContext<'_>) -> u32 {
        if self == Self::Idle && !is_watcher(ctx) { IDLE_INTERVAL_MULTIPLIER } else { 1 }
    }
}

/// Under `max_leases` every instance keeps watch, because the first four may have no room.
fn is_watcher(PassContext { table, settings, .. }: PassContext<'_>) -> bool {
    let owners: BTreeSet<&str> =
        table.rows().filter(|row| !row.is_foreign).filter_map(|row| row.owner.as_deref()).collect();
    let rank = Md5::digest(table.me.as_bytes());
    let lower_ranked = owners.into_iter().filter(|owner| Md5::digest(owner.as_bytes()) < rank);
    settings.max_leases < usize::MAX || lower_ranked.count() < WATCHER_COUNT
}

/// Whether every lease is renewed by an owner who keeps it, and nothing fails or waits to be tidied up.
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

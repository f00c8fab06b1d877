//! Requests leases from other instances, and hands over the shards that other instances requested (E5).
//!
//! **An instance requests only shards that it would take immediately** if the owner released them. A shard that the
//! instance has not listed, or does not consider ready, counts toward its owner's share and does not move. Otherwise an
//! instance that cannot list the shards would receive hand-overs and leave the shards unread.
//!
//! **A shard moves only when its owner releases it.** The owner stops reading, waits for the deliveries in flight (at
//! most `drain_timeout`), stores the checkpoint and releases the lease. Records settled by then are not redelivered.
//!
//! **If the owner is dead, its lease expires as it would without the request.** The request increments the row's
//! counter once, and `expiry` does not treat that as a write by the owner. If the owner is alive and ignores the
//! request, the request times out after `drain_timeout` plus one TTL, and the instance requests another shard.
//!
//! **Weights are used only if every owner writes them** (E8). Otherwise an instance that balances by lease count would
//! request back the shards that the others move by weight. A load imbalance must persist before a shard moves, unless
//! an instance has just joined or left, or this instance has just gained or lost a shard. The loads are then evened out
//! to well within the trigger margin, so that noise does not trigger another move.

use std::{collections::BTreeSet, sync::Arc};

use tokio::time::{Duration, Instant};

use super::{io::PlannerAction, pass_context::PassContext, table::LeaseTable};
use crate::{
    engine::{
        coordination::balance::{Balance, BalanceBy, HandOverRequest, HeldShard, load_from_weight},
        state::service::siblings::{LeaseShare, LeaseShares},
    },
    lease::Lease,
    types::id::ShardId,
};

/// Loads count as uneven when they differ by more than this margin.
const TRIGGER_MARGIN: BalanceBy = BalanceBy::Load(20);
/// Uneven loads are evened out to within this margin.
const TARGET_MARGIN: BalanceBy = BalanceBy::Load(10);

/// Returns a `HandOver` action for each row with this instance's owner id that another instance has requested.
pub(super) fn hand_overs(table: &LeaseTable) -> impl Iterator<Item = PlannerAction> {
    table.rows().filter(|row| table.has_my_owner_id(row)).filter_map(|row| {
        let requester = row.wanted_by.as_ref().filter(|requester| **requester != table.me)?;
        Some(PlannerAction::HandOver(row.clone(), Arc::clone(requester)))
    })
}

/// Decides which leases to request, and keeps the resulting shares of the stream.
#[derive(Debug, Default)]
pub(super) struct Rebalancer {
    /// Every instance's share after the last pass, including the shards which that pass requested.
    pub(super) shares: LeaseShares,
    imbalance: ImbalanceTracker,
}

/// Distinguishes a lasting load imbalance from noise.
#[derive(Debug, Default)]
struct ImbalanceTracker {
    /// The time since which every pass has found this instance below its fair share.
    since: Option<Instant>,
    /// The set of instances and this instance's lease count, as of the last pass. `changed_at` is when either last
    /// changed.
    members: (BTreeSet<Arc<str>>, usize),
    changed_at: Option<Instant>,
}

impl ImbalanceTracker {
    /// Records the state seen by a planner pass, and returns whether to request shards now to even out the instances'
    /// loads. `members` is the set of instances, with this instance's lease count.
    ///
    /// Shards move if the loads have been uneven for two `window`s, or if they are uneven and `members` changed within
    /// the last `window`. The wait keeps a brief spike from moving a shard.
    fn should_rebalance(
        &mut self,
        is_uneven: bool,
        members: (BTreeSet<Arc<str>>, usize),
        window: Duration,
        now: Instant,
    ) -> bool {
        if self.members != members {
            (self.members, self.changed_at) = (members, Some(now));
        }
        self.since = is_uneven.then(|| self.since.unwrap_or(now));
        self.since.is_some_and(|since| now >= since + 2 * window || self.changed_at.is_some_and(|at| now < at + window))
    }
}

impl Rebalancer {
    /// Returns the rows whose leases this instance should request to balance the fleet, and updates `shares`. Only
    /// shards in `requestable` are chosen.
    pub(super) fn leases_to_request(&mut self, ctx: PassContext<'_>, requestable: &BTreeSet<ShardId>) -> Vec<Lease> {
        let PassContext { table, local, settings, .. } = ctx;
        let max_leases = if table.take_delay(local).is_some() { 0 } else { settings.max_leases };
        let mut held: Vec<HeldShard<'_>> = table.rows().filter_map(|row| held_shard(ctx, row, requestable)).collect();
        let weight = |shard: &ShardId| table.row(shard).and_then(|row| row.weight);
        let uses_weights = settings.balance_by_throughput && held.iter().all(|held| weight(held.shard).is_some());
        let load = |shard: &ShardId| if uses_weights { load_from_weight(weight(shard).unwrap_or(0)) } else { 0 };
        for held in &mut held {
            held.load = load(held.shard);
        }
        // For this owner id, `held` contains only the leases that other instances requested and the leases of a
        // duplicate process. Some of them may have been released since the rows were read.
        let handed_over: BTreeSet<&ShardId> =
            held.iter().filter(|held| *held.owner == *table.me).map(|held| held.shard).collect();
        let own =
            local.shards.iter().filter(|(shard, view)| view.counts_toward_share() && !handed_over.contains(shard));
        let own = own.fold(LeaseShare::default(), |own, (shard, _)| own + LeaseShare { leases: 1, load: load(shard) });
        let mut balance = Balance::new(&table.me, own, &held, &local.other_streams);

        let is_uneven = uses_weights && balance.next_move(TRIGGER_MARGIN, max_leases).is_some();
        let is_due =
            self.imbalance.should_rebalance(is_uneven, balance.members(), settings.weight_window(), table.read_at);
        let measure = if uses_weights { is_due.then_some(TARGET_MARGIN) } else { Some(BalanceBy::Leases) };
        let mut to_request = measure.map_or_else(Vec::new, |measure| balance.rebalance(measure, max_leases));
        self.shares = balance.into_shares();
        to_request.sort();
        to_request.into_iter().filter_map(|shard| table.row(shard).cloned()).collect()
    }
}

/// Determines from `row` who holds its shard, or is about to, and whether the shard can be requested, as input for
/// balancing. `HandOverRequest::Requestable` means that this instance may request the shard, `HandOverRequest::By` that
/// it already counts toward a requester, and `HandOverRequest::Unmovable` that it stays with its owner.
///
/// Returns `None` if the row counts toward no instance's share. That includes this instance's own shards unless another
/// instance has requested them, because the caller counts these shards from the more accurate local state.
fn held_shard<'a>(ctx: PassContext<'_>, row: &'a Lease, requestable: &BTreeSet<ShardId>) -> Option<HeldShard<'a>> {
    let (table, shard, me) = (ctx.table, &row.key.shard, &*ctx.table.me);
    if row.is_ended() || !row.is_of_stream(ctx.stream.created) || table.is_expired(shard) {
        return None;
    }
    let (owner, request) = match (row.owner.as_deref(), row.wanted_by.as_deref()) {
        (Some(owner), Some(requester)) if requester == me && table.is_hand_over_overdue(shard) => {
            (owner, HandOverRequest::Unmovable)
        }
        (Some(owner), Some(requester)) => (owner, HandOverRequest::By(requester)),
        // Exclude only this process's own rows. Other instances count the rows of a duplicate process toward this owner
        // id (E4). If this instance did not, shards could move forever, and neither process would keep a lease long
        // enough to be detected.
        (Some(owner), None) if owner == me && table.ownership.owns(row) => return None,
        // Other clients, such as the KCL, ignore hand-over requests, and may fail if their row changes.
        (Some(owner), None) if requestable.contains(shard) && !row.is_foreign => (owner, HandOverRequest::Requestable),
        (Some(owner), None) => (owner, HandOverRequest::Unmovable),
        (None, Some(requester)) if requester != me => (requester, HandOverRequest::By(requester)),
        (None, _) => return None,
    };
    Some(HeldShard { shard, owner, request, load: 0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    // E8
    #[test]
    fn an_imbalance_must_last_unless_the_members_have_just_changed() {
        let (start, mut imbalance) = (Instant::now(), ImbalanceTracker::default());
        // Seconds, the members, this one's leases, whether the loads are uneven, and whether shards move.
        let table = [
            (0, "a b", 4, true, true),
            (3, "a b", 4, false, false),
            (40, "a b", 4, true, false),
            (99, "a b", 4, true, false),
            (100, "a b", 4, true, true),
            (103, "a b", 4, false, false),
            (106, "a b", 4, true, false),
            (109, "a c", 4, true, true),
            (139, "a c", 4, true, false),
            (142, "a c", 3, true, true),
        ];
        for (seconds, members, leases, is_uneven, moves) in table {
            let (members, now) =
                ((members.split(' ').map(Arc::from).collect(), leases), start + Duration::from_secs(seconds));
            assert_eq!(
                imbalance.should_rebalance(is_uneven, members, Duration::from_secs(30), now),
                moves,
                "{seconds} s"
            );
        }
    }
}

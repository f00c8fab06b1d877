//! Requesting leases from other instances, and handing over the shards that they requested (E5).
//!
//! **An instance asks only for shards that it would take at once** if the owner released them. A shard that it has not
//! listed, or does not consider ready, counts for its owner and stays there. Otherwise an instance that cannot list its
//! shards would have shards handed over to it and would leave them unread.
//!
//! **A shard moves only when its owner releases it.** The owner stops reading, waits for the deliveries in flight (at
//! most `drain_timeout`), stores the checkpoint and releases the lease. Records settled by then are not redelivered.
//!
//! **If the owner is dead, its lease expires as it would without the request.** The request moves the row's counter
//! once, and `expiry` does not take that for a sign of life. If the owner lives and ignores the request, the request
//! expires after `drain_timeout` plus a time to live, and the instance asks for another shard.
//!
//! **Weights count only if every owner writes them** (E8). An instance that counts shards would ask back what the
//! others move by weight. An imbalance of weights must last before a shard moves, unless an instance has just joined or
//! left, or this one has just gained or lost a shard. It is then evened out to well within the margin, so that noise
//! does not reach the margin again.

use std::{collections::BTreeSet, sync::Arc};

use tokio::time::{Duration, Instant};

use super::{io::PlannerAction, pass_context::PassContext, table::LeaseTable};
use crate::{
    coordination::balance::{Balance, BalanceBy, HandOverRequest, HeldShard, load_from_weight},
    lease::Lease,
    state::service::siblings::{LeaseShare, LeaseShares},
    types::id::ShardId,
};

/// The margin at which loads count as uneven, and the one to which they are then evened out.
const TRIGGER_MARGIN: BalanceBy = BalanceBy::Load(20);
const TARGET_MARGIN: BalanceBy = BalanceBy::Load(10);

/// The hand-over of every shard that another instance requested.
pub(super) fn hand_overs(table: &LeaseTable) -> impl Iterator<Item = PlannerAction> {
    table.rows().filter(|row| table.has_my_owner_id(row)).filter_map(|row| {
        let requester = row.wanted_by.as_ref().filter(|requester| **requester != table.me)?;
        Some(PlannerAction::HandOver(row.clone(), Arc::clone(requester)))
    })
}

/// The shares of the stream.
#[derive(Debug, Default)]
pub(super) struct Rebalancer {
    /// After the last pass, with what that has asked for.
    pub(super) shares: LeaseShares,
    imbalance: ImbalanceTracker,
}

/// Whether an imbalance of loads is more than noise.
#[derive(Debug, Default)]
struct ImbalanceTracker {
    /// Since when every pass has found this instance below its share.
    since: Option<Instant>,
    /// The instances at the last pass and the leases of this one, and when either last changed.
    members: (BTreeSet<Arc<str>>, usize),
    changed_at: Option<Instant>,
}

impl ImbalanceTracker {
    /// Enters a pass. Returns whether shards should move.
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
    /// The rows whose leases this instance needs for the fleet to be even.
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
        // Under this owner id, `held` contains only the leases that others requested, and those of a twin. Some may
        // have been released since the rows were read.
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

/// Who holds the shard of a row, or is about to. For this instance's own shards, the row counts only if another
/// instance requested the shard: the instance knows the others better from its own state.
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
        // Other instances count the rows of a twin for this owner id (E4). If this one did not, shards could move for
        // ever, and no twin would keep a lease for long enough to be noticed.
        (Some(owner), None) if owner == me && table.ownership.owns(row) => return None,
        // Another program knows no requests, and may fail on a row that changed.
        (Some(owner), None) if requestable.contains(shard) && !row.is_foreign => (owner, HandOverRequest::None),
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

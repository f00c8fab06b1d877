//! The planner's view of the lease table: the last rows read, and who holds each lease.

use std::{collections::BTreeMap, sync::Arc};

use tokio::time::{Duration, Instant};

use super::{io::LocalState, ownership::EpochOwnership};
use crate::{
    config::settings::Settings,
    engine::coordination::{
        balance::PendingHandOvers,
        expiry::{ExpiryTracker, TableReadTracker, UnobservedTime, effective_ttl},
    },
    lease::{Lease, Leases, UnreadableLease},
    types::id::ShardId,
};

/// Who holds a lease, from this instance's point of view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaseHolder {
    /// No instance holds the lease, or there is no row.
    Free,
    /// This instance holds the lease, or the lease was released at this instance's request.
    Mine,
    /// The lease was released at another instance's request, and is reserved for that instance for two renewal
    /// intervals. After that the lease is free, because the requester may be dead.
    ReservedForPeer,
    /// Another instance, or a duplicate process with the same owner id (E4), holds the lease, and it has not expired.
    Peer,
    /// The row names another owner, or a duplicate process, but has not changed for a TTL.
    Expired,
}

impl LeaseHolder {
    /// Returns whether this instance may take the lease to read the shard (E4, E5).
    pub(super) fn is_takeable(self) -> bool {
        !matches!(self, Self::Peer | Self::ReservedForPeer)
    }
}

/// The rows from the last read of the lease table, with the history that is needed to detect expired leases, overdue
/// hand-overs and duplicate owners.
#[derive(Debug)]
pub(super) struct LeaseTable {
    pub(super) me: Arc<str>,
    ttl: Duration,
    renew_interval: Duration,
    /// How long an owner has to release a requested shard. This includes the time to drain its deliveries in flight.
    hand_over_timeout: Duration,
    rows: BTreeMap<ShardId, Lease>,
    pub(super) unreadable: Vec<UnreadableLease>,
    /// When the rows arrived. All queries about the rows are evaluated as of this time.
    pub(super) read_at: Instant,
    /// The time between the last two reads that does not count toward expiry and other timeouts.
    pub(super) unobserved: UnobservedTime,
    reads: TableReadTracker,
    expiry: ExpiryTracker,
    requests: PendingHandOvers,
    pub(super) ownership: EpochOwnership,
}

impl LeaseTable {
    pub(super) fn new(me: Arc<str>, settings: &Settings, now: Instant) -> Self {
        Self {
            me,
            ttl: settings.lease_ttl,
            renew_interval: settings.renew_interval,
            hand_over_timeout: settings.drain_timeout + settings.lease_ttl,
            rows: BTreeMap::new(),
            unreadable: Vec::new(),
            read_at: now,
            unobserved: UnobservedTime::Outage,
            reads: TableReadTracker::new(settings.renew_interval, settings.lease_ttl),
            expiry: ExpiryTracker::default(),
            requests: PendingHandOvers::default(),
            ownership: EpochOwnership::default(),
        }
    }

    /// Replaces the rows with the result of a read that was requested at `requested_at` and arrived at `now`. Updates
    /// the tracking of expiry, hand-over requests and ownership.
    pub(super) fn observe(&mut self, leases: Leases, local: &LocalState, requested_at: Instant, now: Instant) {
        let Leases { rows, unreadable } = leases;
        (self.unreadable, self.read_at) = (unreadable, now);
        let unobserved = self.reads.record_read(requested_at, now);
        self.unobserved = if self.cannot_renew(local) { UnobservedTime::Outage } else { unobserved };
        self.expiry.set_requested_at(requested_at);
        self.expiry.observe(&rows, self.unobserved, now);
        self.requests.observe(&rows, &self.me, self.unobserved, now);
        self.ownership.adopt(&rows, &self.me);
        self.rows = rows.into_iter().map(|row| (row.key.shard.clone(), row)).collect();
    }

    /// Returns whether more than half of this instance's leases are past their deadline, for example because the table
    /// throttles writes. Other instances may then be unable to renew too, so an unchanged row does not prove that its
    /// owner is dead.
    fn cannot_renew(&self, local: &LocalState) -> bool {
        // Exclude malformed rows, which cannot be renewed until an operator repairs them.
        let renewable = local.shards.iter().filter(|(shard, _)| self.unreadable_row(shard).is_none());
        let deadlines: Vec<Instant> = renewable.filter_map(|(_, view)| view.deadline()).collect();
        2 * deadlines.iter().filter(|deadline| **deadline <= self.read_at).count() > deadlines.len()
    }

    /// Returns all rows except the malformed rows.
    pub(super) fn rows(&self) -> impl Iterator<Item = &Lease> + Clone {
        self.rows.values()
    }

    pub(super) fn row(&self, shard: &ShardId) -> Option<&Lease> {
        self.rows.get(shard)
    }

    pub(super) fn unreadable_row(&self, shard: &ShardId) -> Option<&UnreadableLease> {
        self.unreadable.iter().find(|row| row.key.shard == *shard)
    }

    /// Returns who holds the lease of `shard`, as of the last read. A row with this instance's owner id counts as
    /// `Mine` only if its epoch belongs to this process (E4).
    ///
    /// A lease that was released for a hand-over is `Mine` if this instance requested it. If another instance did, it
    /// is `LeaseHolder::ReservedForPeer` for two renewal intervals, and then free.
    pub(super) fn holder(&self, shard: &ShardId) -> LeaseHolder {
        let Some(row) = self.row(shard) else { return LeaseHolder::Free };
        match (&row.owner, &row.wanted_by) {
            (Some(owner), _) if *owner == self.me && self.ownership.owns(row) => LeaseHolder::Mine,
            (Some(_), _) if self.is_expired(shard) => LeaseHolder::Expired,
            (Some(_), _) => LeaseHolder::Peer,
            (None, Some(requester)) if *requester == self.me => LeaseHolder::Mine,
            (None, Some(_)) if !self.is_unchanged_for(shard, 2 * self.renew_interval) => LeaseHolder::ReservedForPeer,
            (None, _) => LeaseHolder::Free,
        }
    }

    /// Logs how many leases other instances hold, to explain why a start opens only some of the shards. It takes up to
    /// a TTL to find out whether these owners are alive (E3).
    pub(super) fn log_leases_of_others(&self) {
        let held = self.rows().filter(|row| !row.is_ended() && self.holder(&row.key.shard) == LeaseHolder::Peer);
        if let Some(expire_after) = held.clone().map(|row| effective_ttl(row.ttl, self.ttl)).max() {
            tracing::info!(
                shards = held.count(),
                ?expire_after,
                "other instances hold leases: this one waits for its share or, if they were killed, for their leases \
                 to expire"
            );
        }
    }

    /// Returns whether `row` has an owner with a different id, whether or not that owner is alive.
    pub(super) fn has_other_owner(&self, row: &Lease) -> bool {
        row.owner.as_ref().is_some_and(|owner| *owner != self.me)
    }

    pub(super) fn has_my_owner_id(&self, row: &Lease) -> bool {
        row.owner.as_ref() == Some(&self.me)
    }

    pub(super) fn is_expired(&self, shard: &ShardId) -> bool {
        self.expiry.is_expired(shard, self.ttl, self.read_at)
    }

    pub(super) fn is_unchanged_for(&self, shard: &ShardId, time: Duration) -> bool {
        self.expiry.is_unchanged_for(shard, time, self.read_at)
    }

    /// Returns whether the shard's owner has missed a renewal: the row has been unchanged for 1.9 renewal intervals,
    /// including any outage.
    pub(super) fn has_missed_renewal(&self, shard: &ShardId) -> bool {
        self.expiry.is_unchanged_with_outages(shard, self.renew_interval * 19 / 10, self.read_at)
    }

    /// Returns whether `leases` has the same shards, owners and epochs as the last rows, and no malformed row. Renewals
    /// and checkpoints may differ. If so, an eventually consistent read shows no change of ownership, and an idle
    /// planner may skip the consistent read.
    pub(super) fn has_same_owners(&self, leases: &Leases) -> bool {
        let is_same = |new: &Lease| {
            self.row(&new.key.shard).is_some_and(|old| (old.epoch, &old.owner) == (new.epoch, &new.owner))
        };
        leases.unreadable.is_empty() && leases.rows.len() == self.rows.len() && leases.rows.iter().all(is_same)
    }

    /// Returns whether another instance holds an unexpired lease on `shard`, and has been observed to write to its row.
    pub(super) fn is_held_by_live_peer(&self, shard: &ShardId) -> bool {
        self.row(shard).is_some_and(|row| self.has_other_owner(row))
            && self.expiry.is_known_alive(shard)
            && !self.is_expired(shard)
    }

    /// Returns whether this instance has requested `shard`, and its owner has not released it within the hand-over
    /// timeout.
    pub(super) fn is_hand_over_overdue(&self, shard: &ShardId) -> bool {
        self.requests.is_overdue(shard, self.hand_over_timeout, self.read_at)
    }

    /// Returns whether any row contains a hand-over request by this instance.
    pub(super) fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Returns whether this instance has a hand-over request that has not timed out, so that an owner may be about to
    /// release a shard.
    pub(super) fn awaits_hand_over(&self) -> bool {
        self.requests.has_pending(self.hand_over_timeout, self.read_at)
    }

    /// Returns whether another instance holds a lease that changed within the last TTL. Without a live peer, no other
    /// instance could take over the shard of a failing reader.
    pub(super) fn has_live_peers(&self) -> bool {
        self.rows().any(|row| self.has_other_owner(row) && !self.is_unchanged_for(&row.key.shard, self.ttl))
    }

    /// Returns how long a lease must have been free before this instance, whose reads from Kinesis have failed, takes
    /// it (R10).
    ///
    /// Returns `None` if this instance can read, or if no other instance holds or requests an unexpired lease. The
    /// delay only serves to let healthy peers take a lease first.
    pub(super) fn take_delay(&self, local: &LocalState) -> Option<Duration> {
        let names_peer = |row: &Lease| {
            self.has_other_owner(row) || row.wanted_by.as_ref().is_some_and(|requester| *requester != self.me)
        };
        local.take_delay.filter(|_| self.rows().any(|row| names_peer(row) && !self.is_expired(&row.key.shard)))
    }

    /// Returns the earliest time after `now` at which another instance's lease expires, assuming that no row changes.
    pub(super) fn next_expiry(&self, now: Instant) -> Option<Instant> {
        self.expiry.next_expiry(&self.me, self.ttl, now)
    }

    /// Returns a row which shows that another process uses this instance's owner id, and that this process must yield
    /// (E4).
    pub(super) fn find_duplicate_owner(&mut self, local: &LocalState) -> Option<&Lease> {
        let Self { me, ttl, rows, read_at, expiry, ownership, .. } = self;
        let rows_with_my_id = || rows.values().filter(|row| row.owner.as_ref() == Some(me));
        if let Some(row) =
            rows_with_my_id().find(|row| ownership.is_overtaken(row) && local.view(&row.key.shard).is_held())
        {
            return Some(row);
        }
        let alive = rows_with_my_id().filter(|row| !expiry.is_expired(&row.key.shard, *ttl, *read_at));
        ownership.find_winning_duplicate(alive, *ttl, (self.unobserved, *read_at), expiry.observed_until(*read_at))
    }
}

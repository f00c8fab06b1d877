//! The lease table as this instance has watched it: its last rows, and who holds each.

use std::{collections::BTreeMap, sync::Arc};

use tokio::time::{Duration, Instant};

use super::{io::LocalState, ownership::EpochOwnership};
use crate::{
    config::settings::Settings,
    coordination::{
        balance::PendingHandOvers,
        expiry::{ExpiryTracker, TableReadTracker, UnobservedTime, effective_ttl},
    },
    lease::{Lease, Leases, UnreadableLease},
    types::id::ShardId,
};

/// Who has a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaseHolder {
    /// Nobody, or there is no row.
    Free,
    /// This instance has the lease, or the lease was released for this instance.
    Mine,
    /// The lease was released for another instance, and is left to that instance for two reads of the table. After that
    /// the lease is free, because the instance that asked may be dead.
    Reserved,
    /// Another instance, or a twin (E4), whose lease has not expired.
    Peer,
    Expired,
}

impl LeaseHolder {
    /// Whether the lease may be taken to read the shard (E4, E5).
    pub(super) fn is_takeable(self) -> bool {
        !matches!(self, Self::Peer | Self::Reserved)
    }
}

/// See the module.
#[derive(Debug)]
pub(super) struct LeaseTable {
    pub(super) me: Arc<str>,
    ttl: Duration,
    renew_interval: Duration,
    /// How long an owner has to release a requested shard. Its deliveries in flight may be settled meanwhile.
    hand_over_timeout: Duration,
    rows: BTreeMap<ShardId, Lease>,
    pub(super) unreadable: Vec<UnreadableLease>,
    /// When the rows came. Every answer about them is for this time.
    pub(super) read_at: Instant,
    /// What does not count of the time since the read before.
    unobserved: UnobservedTime,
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

    /// Enters the rows that were asked for at `asked_at`.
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

    /// Whether most leases of this instance are overdue, for example because the table throttles writes. Then other
    /// instances may be unable to renew as well, and an unchanged row does not prove that its owner is dead.
    fn cannot_renew(&self, local: &LocalState) -> bool {
        // A spoilt row takes no renewals until a person corrects it.
        let renewable = local.shards.iter().filter(|(shard, _)| self.unreadable_row(shard).is_none());
        let deadlines: Vec<Instant> = renewable.filter_map(|(_, view)| view.deadline()).collect();
        2 * deadlines.iter().filter(|deadline| **deadline <= self.read_at).count() > deadlines.len()
    }

    /// The rows that can be read.
    pub(super) fn rows(&self) -> impl Iterator<Item = &Lease> + Clone {
        self.rows.values()
    }

    pub(super) fn row(&self, shard: &ShardId) -> Option<&Lease> {
        self.rows.get(shard)
    }

    /// The row of this shard, if it is malformed.
    pub(super) fn unreadable_row(&self, shard: &ShardId) -> Option<&UnreadableLease> {
        self.unreadable.iter().find(|row| row.key.shard == *shard)
    }

    pub(super) fn holder(&self, shard: &ShardId) -> LeaseHolder {
        let Some(row) = self.row(shard) else { return LeaseHolder::Free };
        match (&row.owner, &row.wanted_by) {
            (Some(owner), _) if *owner == self.me && self.ownership.owns(row) => LeaseHolder::Mine,
            (Some(_), _) if self.is_expired(shard) => LeaseHolder::Expired,
            (Some(_), _) => LeaseHolder::Peer,
            (None, Some(requester)) if *requester == self.me => LeaseHolder::Mine,
            (None, Some(_)) if !self.is_unchanged_for(shard, 2 * self.renew_interval) => LeaseHolder::Reserved,
            (None, _) => LeaseHolder::Free,
        }
    }

    /// Says why a start opens fewer shards than there are. Only time tells whether their owners are alive (E3).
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

    /// Whether the row names another owner id, dead or alive.
    pub(super) fn has_other_owner(&self, row: &Lease) -> bool {
        row.owner.as_ref().is_some_and(|owner| *owner != self.me)
    }

    /// Whether the row names this owner id.
    pub(super) fn has_my_owner_id(&self, row: &Lease) -> bool {
        row.owner.as_ref() == Some(&self.me)
    }

    pub(super) fn is_expired(&self, shard: &ShardId) -> bool {
        self.expiry.is_expired(shard, self.ttl, self.read_at)
    }

    pub(super) fn is_unchanged_for(&self, shard: &ShardId, time: Duration) -> bool {
        self.expiry.is_unchanged_for(shard, time, self.read_at)
    }

    /// Whether the owner has missed a renewal.
    pub(super) fn has_missed_renewal(&self, shard: &ShardId) -> bool {
        self.expiry.is_unchanged_with_outages(shard, self.renew_interval * 19 / 10, self.read_at)
    }

    /// Whether these are the last rows again, but for renewals and progress.
    pub(super) fn has_same_owners(&self, leases: &Leases) -> bool {
        let is_same = |new: &Lease| {
            self.row(&new.key.shard).is_some_and(|old| (old.epoch, &old.owner) == (new.epoch, &new.owner))
        };
        leases.unreadable.is_empty() && leases.rows.len() == self.rows.len() && leases.rows.iter().all(is_same)
    }

    /// Whether another instance holds the shard, and has been seen to write.
    pub(super) fn is_held_by_live_peer(&self, shard: &ShardId) -> bool {
        self.row(shard).is_some_and(|row| self.has_other_owner(row))
            && self.expiry.is_known_alive(shard)
            && !self.is_expired(shard)
    }

    /// Whether this instance has asked for the shard, and its owner has had time enough to release it.
    pub(super) fn is_hand_over_overdue(&self, shard: &ShardId) -> bool {
        self.requests.is_overdue(shard, self.hand_over_timeout, self.read_at)
    }

    /// Whether the rows show a request of this instance.
    pub(super) fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Whether an owner may be about to release a shard for this instance.
    pub(super) fn awaits_hand_over(&self) -> bool {
        self.requests.has_pending(self.hand_over_timeout, self.read_at)
    }

    /// Whether another instance is alive. Without one, a reader has nobody to leave its shard to.
    pub(super) fn has_live_peers(&self) -> bool {
        self.rows().any(|row| self.has_other_owner(row) && !self.is_unchanged_for(&row.key.shard, self.ttl))
    }

    /// How long a lease must have stood free before this instance takes it (R10). None if it can read, or is alone: a
    /// lone instance harms nobody.
    pub(super) fn take_delay(&self, local: &LocalState) -> Option<Duration> {
        let names_peer = |row: &Lease| {
            self.has_other_owner(row) || row.wanted_by.as_ref().is_some_and(|requester| *requester != self.me)
        };
        local.take_delay.filter(|_| self.rows().any(|row| names_peer(row) && !self.is_expired(&row.key.shard)))
    }

    /// When the next lease of another instance expires after `now`, if no row changes until then.
    pub(super) fn next_expiry(&self, now: Instant) -> Option<Instant> {
        self.expiry.next_expiry(&self.me, self.ttl, now)
    }

    /// A row that shows that another process runs under this owner id and that this one must yield (E4).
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

//! Detects expired leases of other instances (E3). A lease has expired if its row has not changed for the lease's time
//! to live (TTL), measured on this process's monotonic clock. The logic is pure: callers pass the time in.
//!
//! **Expiry does not use a clock in the store.** Every write increments a counter in the row. An observer considers a
//! lease expired when the counter has not changed for one TTL on the observer's own monotonic clock.
//!
//! **An owner stops before another instance can take over.** The owner counts the TTL from when it sent its last
//! successful write. Every observer counts from when it saw the row change, which is never earlier. So the owner stops
//! delivering first, as long as both clocks run at the same speed. If they do not, the epoch in every write still
//! protects the row.
//!
//! **Only time in which the observer could read the table counts.** While the lease store is unavailable, no owner can
//! renew. An observer that counted this time would find every lease expired after an outage. See [`TableReadTracker`].

use std::{collections::BTreeMap, sync::Arc};

use tokio::time::{Duration, Instant};

use crate::{
    lease::{Lease, Seen},
    types::id::ShardId,
};

/// The cap on the TTL that another owner declares in its row.
const MAX_PEER_TTL: Duration = Duration::from_hours(1);

/// Tracks successful reads of the lease table, to decide how much of the time between them counts toward lease expiry.
///
/// A gap of less than two renewal intervals between reads is normal, and counts in full. A longer gap means that at
/// least one read failed or was slow. Only one interval of it counts, which still detects a dead owner when many reads
/// fail. A gap of more than three intervals and more than half a TTL is an outage, and restarts the expiry timer of
/// every row.
#[derive(Debug)]
pub(crate) struct TableReadTracker {
    interval: Duration,
    outage_threshold: Duration,
    last_response_at: Option<Instant>,
}

/// The time between two reads of the lease table that does not count toward lease expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UnobservedTime {
    /// This part of the time between the reads does not count.
    Partial(Duration),
    /// The gap was an outage: neither the time between the reads nor any earlier time counts.
    Outage,
}

impl TableReadTracker {
    /// Creates a tracker for an instance that reads the leases once per `interval`, and whose leases live for `ttl`.
    pub(crate) fn new(interval: Duration, ttl: Duration) -> Self {
        Self { interval, outage_threshold: (3 * interval).max(ttl / 2), last_response_at: None }
    }

    /// Records a successful read of the lease table, and returns how much of the time since the previous read does not
    /// count toward the expiry of other instances' leases. A long gap suggests that the store was unavailable, so that
    /// owners could not renew either. `UnobservedTime::Outage` restarts every expiry timer.
    ///
    /// The duration of the read itself counts as observed time: a large table is slow to read, but owners can still
    /// renew their leases.
    pub(crate) fn record_read(&mut self, requested_at: Instant, received_at: Instant) -> UnobservedTime {
        let last = self.last_response_at.replace(received_at);
        let gap = last.map_or(Duration::ZERO, |last| requested_at.saturating_duration_since(last));
        if gap < 2 * self.interval {
            UnobservedTime::Partial(Duration::ZERO)
        } else if gap <= self.outage_threshold {
            UnobservedTime::Partial(gap.saturating_sub(self.interval))
        } else {
            UnobservedTime::Outage
        }
    }
}

impl UnobservedTime {
    /// Returns the start time of a timer that has run from `since` to `now`, moved forward to exclude the time in which
    /// the lease table could not be read. An outage restarts the timer at `now`. This keeps a store failure from making
    /// leases expire or hand-over requests time out.
    pub(crate) fn adjust_start(self, since: Instant, now: Instant) -> Instant {
        match self {
            Self::Partial(time) => (since + time).min(now),
            Self::Outage => now,
        }
    }
}

/// Tracks the last observed state of each lease row, and how long the row has been unchanged.
#[derive(Debug, Default)]
pub(crate) struct ExpiryTracker {
    seen: BTreeMap<ShardId, ObservedLease>,
    /// When the last read was requested. A slow response may show the rows as they were at any time since then.
    requested_at: Option<Instant>,
}

/// The last observed state of one lease row.
#[derive(Debug)]
struct ObservedLease {
    state: Seen,
    owner: Option<Arc<str>>,
    wanted_by: Option<Arc<str>>,
    /// The TTL that the owner declared in the row.
    ttl: Option<Duration>,
    unchanged_since: Instant,
    /// When the row was first seen in this state. Unlike `unchanged_since`, this is not adjusted for unobserved time.
    changed_at: Instant,
    /// Whether this instance has observed a write by the lease's owner.
    is_alive: bool,
}

/// Returns how long a lease lives without a write: the longer of the observer's TTL and the owner's TTL. A row can
/// contain any value, so the owner's TTL is capped at [`MAX_PEER_TTL`].
pub(crate) fn effective_ttl(owner_ttl: Option<Duration>, observer_ttl: Duration) -> Duration {
    owner_ttl.map_or(observer_ttl, |owner_ttl| owner_ttl.min(MAX_PEER_TTL).max(observer_ttl))
}

impl ObservedLease {
    /// Returns whether the owner has not written to `row` since this observation. A hand-over request by another
    /// instance increments the counter once, but does not show that the owner is alive. An unchanged row keeps its
    /// expiry timer running.
    fn is_unchanged(&self, row: &Lease) -> bool {
        let request_writes = u64::from(self.wanted_by != row.wanted_by);
        self.owner == row.owner
            && self.state.epoch == row.epoch
            && self.state.counter.checked_add(request_writes) == Some(row.counter)
    }
}

impl ExpiryTracker {
    /// Sets the time at which the rows for the next call to `observe` were requested.
    pub(crate) fn set_requested_at(&mut self, at: Instant) {
        self.requested_at = Some(at);
    }

    /// Records the state of all `rows` after a read of the lease table, and forgets rows that no longer exist. A write
    /// by its owner restarts a lease's expiry timer. Otherwise the timer keeps running, minus the `unobserved` time in
    /// which the table could not be read.
    pub(crate) fn observe(&mut self, rows: &[Lease], unobserved: UnobservedTime, now: Instant) {
        let seen = rows.iter().map(|row| {
            let last = self.seen.get(&row.key.shard);
            let unchanged = last.filter(|last| last.is_unchanged(row));
            let last = ObservedLease {
                state: row.seen(),
                owner: row.owner.clone(),
                wanted_by: row.wanted_by.clone(),
                ttl: row.ttl,
                unchanged_since: unchanged.map_or(now, |last| unobserved.adjust_start(last.unchanged_since, now)),
                changed_at: unchanged.map_or(now, |last| last.changed_at),
                is_alive: last.is_some() && unchanged.is_none_or(|last| last.is_alive),
            };
            (row.key.shard.clone(), last)
        });
        self.seen = seen.collect();
    }

    /// Returns whether the lease has expired: its row has been unchanged for both this instance's `ttl` and the owner's
    /// TTL.
    pub(crate) fn is_expired(&self, shard: &ShardId, ttl: Duration, now: Instant) -> bool {
        let now = self.observed_until(now);
        self.seen.get(shard).is_some_and(|last| now >= last.unchanged_since + effective_ttl(last.ttl, ttl))
    }

    /// Returns whether this instance has observed a write by the lease's owner. If it has not, the owner may be either
    /// alive or dead.
    pub(crate) fn is_known_alive(&self, shard: &ShardId) -> bool {
        self.seen.get(shard).is_some_and(|last| last.is_alive)
    }

    /// Returns whether the row has been unchanged for at least `time`, excluding unobserved time.
    pub(crate) fn is_unchanged_for(&self, shard: &ShardId, time: Duration, now: Instant) -> bool {
        let now = self.observed_until(now);
        self.seen.get(shard).is_some_and(|last| now >= last.unchanged_since + time)
    }

    /// Returns whether the row has been unchanged for at least `duration`, including outages in which its owner may
    /// have been unable to write.
    pub(crate) fn is_unchanged_with_outages(&self, shard: &ShardId, duration: Duration, now: Instant) -> bool {
        self.seen.get(shard).is_some_and(|last| self.observed_until(now) >= last.changed_at + duration)
    }

    /// Returns the latest time at which the rows are known to have been unchanged: when the last read was requested,
    /// but no later than `now`.
    pub(crate) fn observed_until(&self, now: Instant) -> Instant {
        self.requested_at.map_or(now, |requested_at| requested_at.min(now))
    }

    /// Returns the earliest time after `now` at which another instance's lease expires, assuming that no row changes.
    pub(crate) fn next_expiry(&self, me: &str, ttl: Duration, now: Instant) -> Option<Instant> {
        let peer_leases = self.seen.values().filter(|last| last.owner.as_deref().is_some_and(|owner| owner != me));
        peer_leases.map(|last| last.unchanged_since + effective_ttl(last.ttl, ttl)).filter(|at| *at > now).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lease::LeaseKey;

    const TTL: Duration = Duration::from_secs(10);

    /// All the time between two reads counts.
    const ALL: UnobservedTime = UnobservedTime::Partial(Duration::ZERO);

    fn row(epoch: u64, counter: u64) -> Lease {
        Lease::new(LeaseKey::new("c", "s", "a"), Seen::new(epoch, counter)).with_owner(Some("other".into()))
    }

    fn seconds(n: u64) -> Duration {
        Duration::from_secs(n)
    }

    // E1, E3
    #[test]
    fn slow_reads_count_as_time_in_which_the_observer_looks() {
        let (start, mut reads) = (Instant::now(), TableReadTracker::new(Duration::from_secs(3), TTL));
        let after = |seconds| start + Duration::from_secs(seconds);
        let seen =
            [(0, 20), (23, 43), (46, 66)].map(|(asked, answered)| reads.record_read(after(asked), after(answered)));
        assert_eq!(seen, [ALL; 3]);
        assert_eq!(reads.record_read(after(80), after(81)), UnobservedTime::Outage);
    }

    // E3
    #[test]
    fn a_lease_expires_when_its_row_does_not_change_for_its_time_to_live() {
        let (start, shard) = (Instant::now(), ShardId::new("a"));
        let mut expiry = ExpiryTracker::default();
        expiry.observe(&[row(1, 1)], ALL, start);
        expiry.observe(&[row(1, 1)], ALL, start + seconds(9));
        assert!(!expiry.is_unchanged_for(&shard, TTL, start + seconds(9)));
        assert!(expiry.is_unchanged_for(&shard, TTL, start + seconds(10)));
    }

    // E3
    #[test]
    fn a_counter_that_moves_restarts_the_time_to_live() {
        let (start, shard) = (Instant::now(), ShardId::new("a"));
        let mut expiry = ExpiryTracker::default();
        expiry.observe(&[row(1, 1)], ALL, start);
        expiry.observe(&[row(1, 2)], ALL, start + seconds(9));
        assert!(!expiry.is_unchanged_for(&shard, TTL, start + seconds(18)));
        assert!(expiry.is_unchanged_for(&shard, TTL, start + seconds(19)));
    }

    // E3, D1
    #[test]
    fn a_request_does_not_show_that_the_owner_lives_but_a_write_next_to_it_does() {
        let (start, shard) = (Instant::now(), ShardId::new("a"));
        for (counter, expires) in [(2, true), (3, false)] {
            let mut expiry = ExpiryTracker::default();
            expiry.observe(&[row(1, 1)], ALL, start);
            let asked = Lease { wanted_by: Some("me".into()), ..row(1, counter) };
            expiry.observe(std::slice::from_ref(&asked), ALL, start + seconds(9));
            expiry.observe(&[asked], ALL, start + seconds(10));
            assert_eq!(expiry.is_unchanged_for(&shard, TTL, start + seconds(10)), expires);
        }
    }

    // E5
    #[test]
    fn the_next_expiry_is_of_another_instances_lease_that_has_not_expired_yet() {
        let (start, ttl) = (Instant::now(), TTL);
        let mut expiry = ExpiryTracker::default();
        expiry.observe(&[row(1, 1)], ALL, start);
        assert_eq!(expiry.next_expiry("me", ttl, start + seconds(9)), Some(start + seconds(10)));
        assert_eq!(expiry.next_expiry("me", ttl, start + seconds(10)), None);
        assert_eq!(expiry.next_expiry("other", ttl, start), None);
    }

    // E3
    #[test]
    fn the_longer_one_of_two_times_to_live_counts() {
        // The owner's seconds, the observer's, and when the lease expires.
        let table = [(None, 10, 10), (Some(5), 10, 10), (Some(60), 10, 60), (Some(1_000_000), 10, 3_600)];
        for (owners, own, expires) in table {
            let (start, shard) = (Instant::now(), ShardId::new("a"));
            let mut expiry = ExpiryTracker::default();
            expiry.observe(&[Lease { ttl: owners.map(seconds), ..row(1, 1) }], ALL, start);
            let is_expired = |second| expiry.is_expired(&shard, seconds(own), start + seconds(second));
            assert_eq!((is_expired(expires - 1), is_expired(expires)), (false, true), "{owners:?}");
            assert_eq!(expiry.next_expiry("me", seconds(own), start), Some(start + seconds(expires)));
        }
    }

    // E3
    #[test]
    fn time_without_a_look_does_not_count() {
        // The time to live; the seconds of the reads that succeeded; the second at which the lease expires.
        let table: [(u64, &[u64], u64); 8] = [
            (10, &[0, 3, 6], 10),
            (10, &[0, 3, 6, 12], 10 + 3),
            (10, &[0, 3, 10], 10 + 4),
            (10, &[0, 7, 14, 21], 10 + 4 + 4 + 4),
            (10, &[0, 3, 12], 10 + 6),
            (10, &[0, 3, 6, 16], 16 + 10),
            (10, &[0, 90, 93], 90 + 10),
            (60, &[0, 3, 30], 60 + 24),
        ];
        for (ttl, reads, expires) in table {
            let (start, shard, ttl) = (Instant::now(), ShardId::new("a"), seconds(ttl));
            let (mut table_reads, mut expiry) = (TableReadTracker::new(seconds(3), ttl), ExpiryTracker::default());
            for read in reads {
                let now = start + seconds(*read);
                expiry.observe(&[row(1, 1)], table_reads.record_read(now, now), now);
            }
            let is_expired = |second| expiry.is_unchanged_for(&shard, ttl, start + seconds(second));
            assert_eq!((is_expired(expires - 1), is_expired(expires)), (false, true), "{reads:?}");
        }
    }

    // E3
    #[test]
    fn a_row_that_was_never_seen_has_not_expired() {
        assert!(!ExpiryTracker::default().is_unchanged_for(&ShardId::new("a"), TTL, Instant::now()));
    }
}

//! Determines which lease holders are alive.
//!
//! A row keeps the name of a dead owner, so only a changing lease counter shows that the holder is alive. The logic is
//! pure: callers pass the time in.

use std::collections::BTreeMap;

use kinesis_stream::{Lease, Seen, ShardId};
use tokio::time::{Duration, Instant};

/// The time to live assumed for a lease whose row does not store it. This is the default of this library and of the
/// KCL.
const DEFAULT_TTL: Duration = Duration::from_secs(10);

/// The time to live assumed for a KCL row. The KCL does not store its failover time, and users often raise it.
const KCL_TTL: Duration = Duration::from_mins(1);

/// Whether the holder of a lease is alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HolderLiveness {
    /// The lease has no holder.
    None,
    /// The holder was seen renewing its lease.
    Live,
    /// No renewal was seen for this long, which is too short to conclude that the holder is dead.
    Undetermined(Duration),
    /// No renewal was seen for a full time to live, so any instance may take the shard.
    Dead,
}

/// Tracks when each lease row was last seen to change.
#[derive(Debug, Default)]
pub(crate) struct LivenessTracker(BTreeMap<ShardId, RowObservation>);

#[derive(Clone, Copy, Debug)]
struct RowObservation {
    row: Seen,
    unchanged_since: Instant,
    has_changed: bool,
}

impl LivenessTracker {
    /// Records the rows as read at `now`, and restarts the timer of each row whose epoch or counter has changed. A row
    /// keeps the name of a dead owner, so only such a change shows that the holder is alive.
    pub(crate) fn observe(&mut self, rows: &[Lease], now: Instant) {
        for lease in rows {
            let row = lease.seen();
            let before = self.0.get(&lease.key.shard);
            if before.is_none_or(|before| before.row != row) {
                let observation = RowObservation { row, unchanged_since: now, has_changed: before.is_some() };
                self.0.insert(lease.key.shard.clone(), observation);
            }
        }
    }

    /// Classifies the holder of `lease` by how long its row has been unchanged: dead after a full time to live,
    /// otherwise live if the row was seen to change, and otherwise `HolderLiveness::Undetermined`, which means that it
    /// is too early to decide. A row of another program, such as the KCL, gets a longer time to live.
    pub(crate) fn liveness(&self, lease: &Lease, now: Instant) -> HolderLiveness {
        if lease.owner.is_none() {
            return HolderLiveness::None;
        }
        let Some(seen) = self.0.get(&lease.key.shard) else { return HolderLiveness::Undetermined(Duration::ZERO) };
        let unchanged_for = now.saturating_duration_since(seen.unchanged_since);
        let ttl = if lease.is_foreign { KCL_TTL } else { lease.ttl.unwrap_or(DEFAULT_TTL) };
        match unchanged_for {
            _ if unchanged_for >= ttl => HolderLiveness::Dead,
            _ if seen.has_changed => HolderLiveness::Live,
            _ => HolderLiveness::Undetermined(unchanged_for),
        }
    }
}

#[cfg(test)]
mod tests {
    use kinesis_stream::LeaseKey;

    use super::*;

    fn row(owner: Option<&str>, epoch: u64, counter: u64) -> Lease {
        let key = LeaseKey::new("c", "s", "a");
        Lease::new(key, Seen::new(epoch, counter)).with_owner(owner.map(Into::into))
    }

    // E3
    #[test]
    fn a_holder_is_alive_while_its_counter_moves() {
        let (start, mut holders) = (Instant::now(), LivenessTracker::default());
        let held = |counter| row(Some("i"), 1, counter);
        // The seconds, the row, and what is known then.
        let table = [
            (0, held(5), HolderLiveness::Undetermined(Duration::ZERO)),
            (4, held(5), HolderLiveness::Undetermined(Duration::from_secs(4))),
            (5, held(6), HolderLiveness::Live),
            (14, held(6), HolderLiveness::Live),
            (15, held(6), HolderLiveness::Dead),
            (16, row(Some("j"), 2, 7), HolderLiveness::Live),
            (17, row(None, 2, 8), HolderLiveness::None),
        ];
        for (seconds, row, expected) in table {
            let now = start + Duration::from_secs(seconds);
            holders.observe(std::slice::from_ref(&row), now);
            assert_eq!(holders.liveness(&row, now), expected, "{seconds} s");
        }
    }

    // E1
    #[test]
    fn a_worker_of_the_kcl_that_renews_every_twenty_seconds_is_alive() {
        let (start, mut holders) = (Instant::now(), LivenessTracker::default());
        for (seconds, counter) in [(0, 1), (19, 1), (20, 2), (39, 2), (40, 3), (59, 3)] {
            let (row, now) = (row(Some("i"), 1, counter).with_is_foreign(true), start + Duration::from_secs(seconds));
            holders.observe(std::slice::from_ref(&row), now);
            assert_ne!(holders.liveness(&row, now), HolderLiveness::Dead, "{seconds} s");
        }
    }

    // E1
    #[test]
    fn the_row_says_how_long_a_lease_lives() {
        let (start, mut holders) = (Instant::now(), LivenessTracker::default());
        let row = row(Some("i"), 1, 1).with_ttl(Some(Duration::from_secs(45)));
        holders.observe(std::slice::from_ref(&row), start);
        assert_eq!(
            holders.liveness(&row, start + Duration::from_secs(44)),
            HolderLiveness::Undetermined(Duration::from_secs(44))
        );
        assert_eq!(holders.liveness(&row, start + Duration::from_secs(45)), HolderLiveness::Dead);
    }
}

//! Determines which of the rows with this instance's owner id belong to this process (E4). The logic is pure: callers
//! pass the time in.
//!
//! Two processes must not share an owner id, but it can happen, for example if a stopped process was presumed dead and
//! replaced. The other process is then called a *duplicate*.
//!
//! **Ownership is decided by epoch, not by owner id.** No two takes produce the same epoch. An instance owns the rows
//! with its id that it found at its first read of the table (left by an earlier process with the same id), and the rows
//! that its own takes wrote. Any other row with its id belongs to a duplicate, and is treated like any other owner's
//! row: the instance waits until the lease expires. So a process that was stopped and replaced takes no lease from its
//! replacement before it detects that it was fenced.
//!
//! **One of two duplicates stops.** Two processes that never take each other's leases would otherwise both run forever.
//! So the process that does not hold the first shard stops with `DuplicateOwner`.
//!
//! **The epoch is inconclusive for a take whose response was lost;** see `opener.rs`. If the write is applied late, the
//! row appears to belong to a duplicate. No process renews that row, so it expires after one TTL. The same holds for a
//! row of an earlier process with the same id, if the first read of the table missed the row or its last write arrived
//! later. Therefore only a row that stays alive for two TTLs proves a duplicate. Each row is timed separately, so two
//! such takes in sequence do not prove a duplicate.

use std::{collections::BTreeMap, sync::Arc};

use tokio::time::{Duration, Instant};

use crate::{
    engine::coordination::expiry::{UnobservedTime, effective_ttl},
    lease::{Lease, Take},
    types::id::ShardId,
};

/// Tracks the lease epochs that belong to this process, to distinguish its rows from the rows of another process with
/// the same owner id.
#[derive(Debug, Default)]
pub(super) struct EpochOwnership {
    by_shard: BTreeMap<ShardId, OwnedEpochs>,
    has_adopted: bool,
    /// The unexpired rows with this owner id, each with its epoch and the time since which every table read has shown
    /// it.
    rows_with_my_id: BTreeMap<ShardId, (u64, Instant)>,
}

/// The epochs of one shard's row that belong to this process: before its last take, and after it. Both count unless the
/// take is known to have been refused.
#[derive(Debug)]
struct OwnedEpochs {
    before_take: Option<u64>,
    after_take: Option<u64>,
}

impl EpochOwnership {
    /// Adopts the rows that an earlier process left under the owner id `me`, so that a restarted instance can take its
    /// leases back without waiting for them to expire. Only the first call, for the first read of the table, has an
    /// effect.
    pub(super) fn adopt(&mut self, rows: &[Lease], me: &Arc<str>) {
        if !self.has_adopted {
            self.has_adopted = true;
            let inherited = rows.iter().filter(|row| row.owner.as_ref() == Some(me));
            let owned = |row: &Lease| OwnedEpochs { before_take: None, after_take: Some(row.epoch) };
            self.by_shard = inherited.map(|row| (row.key.shard.clone(), owned(row))).collect();
        }
    }

    /// Records that `take`, the write that acquires a lease, was sent, so the epoch that it produces belongs to this
    /// process. A row with this owner id and an epoch that this process does not own points to another process with the
    /// same id.
    pub(super) fn on_take_sent(&mut self, take: &Take) {
        let seen = take.seen.map_or(0, |seen| seen.epoch);
        let before_take = self.owns_epoch(&take.key.shard, seen).then_some(seen);
        self.by_shard.insert(
            take.key.shard.clone(),
            OwnedEpochs { before_take, after_take: take.epoch_before(seen).checked_add(1) },
        );
    }

    /// Records that `take` was refused, so the epoch that it would have produced does not belong to this process.
    pub(super) fn on_take_refused(&mut self, take: &Take) {
        if let Some(owned) = self.by_shard.get_mut(&take.key.shard) {
            owned.after_take = None;
        }
    }

    /// Forgets a shard that was removed from the stream.
    pub(super) fn forget(&mut self, shard: &ShardId) {
        self.by_shard.remove(shard);
    }

    /// Returns whether `row`, which must have this instance's owner id, belongs to this process.
    pub(super) fn owns(&self, row: &Lease) -> bool {
        self.owns_epoch(&row.key.shard, row.epoch)
    }

    fn owns_epoch(&self, shard: &ShardId, epoch: u64) -> bool {
        self.by_shard.get(shard).is_some_and(|owned| [owned.before_take, owned.after_take].contains(&Some(epoch)))
    }

    /// Returns whether `row`, which must have this instance's owner id, has a newer epoch than this process's last
    /// take. If so, a duplicate process has taken the shard.
    pub(super) fn is_overtaken(&self, row: &Lease) -> bool {
        let newest = self.by_shard.get(&row.key.shard).and_then(|owned| owned.after_take.max(owned.before_take));
        newest.is_some_and(|newest| newest < row.epoch)
    }

    /// Returns a row of a duplicate process (another process with the same owner id) to which this process must yield
    /// by failing with `DuplicateOwner`, if there is one. `alive` contains the unexpired rows with this instance's
    /// owner id.
    ///
    /// Both processes see the same rows, and the process that holds the lowest shard id continues. A process whose
    /// lease was taken by the other detects that with `is_overtaken`, so this function decides between two processes
    /// that have taken no leases from each other.
    ///
    /// The rows were received at `now`, and show the table as it was at `observed_until` or later.
    pub(super) fn find_winning_duplicate<'a>(
        &mut self,
        alive: impl Iterator<Item = &'a Lease>,
        ttl: Duration,
        (unobserved, now): (UnobservedTime, Instant),
        observed_until: Instant,
    ) -> Option<&'a Lease> {
        let alive: Vec<_> = alive.collect();
        let since = |row: &Lease| {
            let before = self.rows_with_my_id.get(&row.key.shard).filter(|(epoch, _)| *epoch == row.epoch);
            before.map_or(now, |(_, since)| unobserved.adjust_start(*since, now))
        };
        self.rows_with_my_id = alive.iter().map(|row| (row.key.shard.clone(), (row.epoch, since(row)))).collect();
        let shard = |row: &&'a Lease| &row.key.shard;
        // Count only rows that kept their epoch for two TTLs, which excludes leases that the two processes keep taking
        // from each other. This process's own rows count slightly earlier, so that the two processes never yield to
        // each other.
        let is_renewed = |row: &&Lease| {
            let (ttl, (_, since)) = (effective_ttl(row.ttl, ttl), self.rows_with_my_id[&row.key.shard]);
            let head_start = if self.owns(row) { ttl / 3 } else { Duration::ZERO };
            observed_until >= since + 2 * ttl - head_start
        };
        let (own, duplicates): (Vec<_>, Vec<_>) = alive.into_iter().filter(is_renewed).partition(|row| self.owns(row));
        let first = duplicates.into_iter().min_by_key(shard)?;
        let is_first = own.into_iter().min_by_key(shard).is_none_or(|own| first.key.shard < own.key.shard);
        is_first.then_some(first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lease::{LeaseKey, Seen};

    const TTL: Duration = Duration::from_secs(10);

    const ALL: UnobservedTime = UnobservedTime::Partial(Duration::ZERO);

    fn row(shard: &str, epoch: u64) -> Lease {
        Lease::new(LeaseKey::new("c", "s", shard), Seen::new(epoch, epoch)).with_owner(Some("twin".into()))
    }

    fn take(shard: &str, seen: Option<u64>) -> Take {
        Take::new(row(shard, 0).key, "twin").with_seen(seen.map(|epoch| Seen::new(epoch, epoch)))
    }

    // E4
    #[test]
    fn a_lease_is_mine_if_i_took_it_or_it_was_mine_at_start() {
        let mut ownership = EpochOwnership::default();
        ownership.adopt(&[row("a", 4)], &"twin".into());
        ownership.adopt(&[row("a", 4), row("b", 1)], &"twin".into());
        assert_eq!(
            (ownership.owns(&row("a", 4)), ownership.owns(&row("a", 5)), ownership.owns(&row("b", 1))),
            (true, false, false)
        );
        // Until the take has a response, both epochs are.
        ownership.on_take_sent(&take("a", Some(4)));
        assert_eq!([3, 4, 5].map(|epoch| ownership.owns(&row("a", epoch))), [false, true, true]);
        ownership.on_take_refused(&take("a", Some(4)));
        assert_eq!([4, 5].map(|epoch| ownership.owns(&row("a", epoch))), [true, false]);
        // A lease taken from another instance is its own from then on.
        ownership.on_take_sent(&take("b", Some(2)));
        assert_eq!([2, 3].map(|epoch| ownership.owns(&row("b", epoch))), [false, true]);
        ownership.on_take_sent(&take("c", None));
        ownership.on_take_refused(&take("c", None));
        assert!(!ownership.owns(&row("c", 1)));
    }

    // E4
    #[test]
    fn a_lease_of_mine_with_a_later_epoch_is_overtaken() {
        let mut ownership = EpochOwnership::default();
        ownership.on_take_sent(&take("a", None));
        let overtaken = [row("a", 1), row("a", 2), row("b", 9)].map(|row| ownership.is_overtaken(&row));
        assert_eq!(overtaken, [false, true, false]);
    }

    // E4
    #[test]
    fn of_two_live_twins_the_one_without_the_first_shard_yields_after_two_times_to_live() {
        let (mut first, mut second) = (EpochOwnership::default(), EpochOwnership::default());
        first.on_take_sent(&take("a", None));
        second.on_take_sent(&take("b", None));
        let rows = [row("a", 1), row("b", 1)];
        let start = Instant::now();
        for (seconds, yields) in [(0, false), (19, false), (20, true)] {
            let now = start + Duration::from_secs(seconds);
            assert_eq!(first.find_winning_duplicate(rows.iter(), TTL, (ALL, now), now), None);
            assert_eq!(
                second.find_winning_duplicate(rows.iter(), TTL, (ALL, now), now).is_some(),
                yields,
                "{seconds} s"
            );
        }
        // An instance without a lease yields to one with a lease.
        let mut none = EpochOwnership::default();
        none.find_winning_duplicate(rows.iter(), TTL, (ALL, start), start);
        assert_eq!(
            none.find_winning_duplicate(rows.iter(), TTL, (ALL, start + 2 * TTL), start + 2 * TTL),
            Some(&rows[0])
        );
        // A read of the table without the row of a twin restarts the time.
        assert_eq!(second.find_winning_duplicate(rows[1..].iter(), TTL, (ALL, start + 2 * TTL), start + 2 * TTL), None);
        assert_eq!(second.find_winning_duplicate(rows.iter(), TTL, (ALL, start + 2 * TTL), start + 2 * TTL), None);
    }

    // E4
    #[test]
    fn a_row_with_a_longer_time_to_live_shows_a_twin_later() {
        let (mut ownership, start) = (EpochOwnership::default(), Instant::now());
        let rows = [Lease { ttl: Some(3 * TTL), ..row("a", 4) }];
        for (seconds, yields) in [(0, false), (20, false), (59, false), (60, true)] {
            let now = start + Duration::from_secs(seconds);
            assert_eq!(
                ownership.find_winning_duplicate(rows.iter(), TTL, (ALL, now), now).is_some(),
                yields,
                "{seconds} s"
            );
        }
    }

    // E4
    #[test]
    fn takes_whose_writes_arrive_late_one_after_the_other_show_no_twin() {
        let start = Instant::now();
        let mut ownership = EpochOwnership::default();
        // The seconds of the reads, and the rows under this owner id that seem alive.
        let table: [(u64, &[Lease]); 8] = [
            (0, &[row("a", 4)]),
            (6, &[row("a", 4)]),
            (12, &[row("a", 4), row("b", 7)]),
            (18, &[row("a", 4), row("b", 7)]),
            (20, &[row("b", 7)]),
            (26, &[row("a", 6), row("b", 7)]),
            (30, &[row("a", 6), row("b", 8)]),
            (36, &[row("a", 6), row("b", 8)]),
        ];
        for (seconds, alive) in table {
            let now = start + Duration::from_secs(seconds);
            assert_eq!(ownership.find_winning_duplicate(alive.iter(), TTL, (ALL, now), now), None, "{seconds} s");
        }
        // After an outage of the store, the time begins anew. A row that lives on is renewed by a twin.
        let twins = [row("a", 6)];
        for (seconds, unobserved, yields) in [(60, UnobservedTime::Outage, false), (79, ALL, false), (80, ALL, true)] {
            let now = start + Duration::from_secs(seconds);
            let row = ownership.find_winning_duplicate(twins.iter(), TTL, (unobserved, now), now);
            assert_eq!(row.is_some(), yields, "{seconds} s");
        }
    }

    // E4
    #[test]
    fn a_twin_whose_leases_keep_changing_yields_to_one_with_a_lasting_lease() {
        let (mut ownership, start) = (EpochOwnership::default(), Instant::now());
        let mut yields = Vec::new();
        for round in 0..10 {
            ownership.on_take_sent(&take("a", Some(round)));
            let (rows, now) = ([row("a", round + 1), row("b", 1)], start + Duration::from_secs(3 * round));
            yields.push(ownership.find_winning_duplicate(rows.iter(), TTL, (ALL, now), now).is_some());
        }
        assert_eq!(yields.iter().position(|yields| *yields), Some(7));
    }
}

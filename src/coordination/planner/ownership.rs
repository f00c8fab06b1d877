//! Which of the rows under this instance's owner id are its own (E4). Pure, with the time passed in.
//!
//! Two processes may run under one owner id, against the rules: for example, one was stopped and taken for dead.
//!
//! **An instance decides whether a lease is its own by comparing epochs, not owner ids.** No two takes make the same
//! epoch. Its own rows are those that it found at its first read of the table (left by an earlier process under the
//! same id) and those that its own takes made. Any other row under its owner id belongs to a twin, a second process
//! with the same id, and the instance treats it like any other owner's row: it waits until the lease expires. So a
//! process that was stopped, and was replaced meanwhile, takes nothing from its replacement before it learns that it
//! was fenced.
//!
//! **How two twins end.** Two processes that hold nothing of each other would live on side by side. So the one that
//! does not hold the first shard stops with `DuplicateOwner`.
//!
//! **The one case that an epoch does not decide** is a take whose response was lost; see `opener.rs`. If its write
//! arrives late, the row looks like one of a twin. Nobody renews it, so it expires after a time to live. The same holds
//! for a row of an earlier process under the same id, if the first read of the table missed it or its last write came
//! later. Only a row that lives for twice as long shows a twin. Each row counts alone: two such takes, one after the
//! other, show none.

use std::{collections::BTreeMap, sync::Arc};

use tokio::time::{Duration, Instant};

use crate::{
    coordination::expiry::{UnobservedTime, effective_ttl},
    lease::{Lease, Take},
    types::id::ShardId,
};

/// See the module.
#[derive(Debug, Default)]
pub(super) struct EpochOwnership {
    by_shard: BTreeMap<ShardId, OwnedEpochs>,
    has_adopted: bool,
    /// The live rows under this owner id with their epochs, and since when every read of the table has shown them.
    rows_with_my_id: BTreeMap<ShardId, (u64, Instant)>,
}

/// The epochs of one shard's row that are this instance's own: before its last take, and after it. Until the take has a
/// response, both are.
#[derive(Debug)]
struct OwnedEpochs {
    before_take: Option<u64>,
    after_take: Option<u64>,
}

impl EpochOwnership {
    /// At the first read of the table, adopts the rows that an earlier process left under this owner id.
    pub(super) fn adopt(&mut self, rows: &[Lease], me: &Arc<str>) {
        if !self.has_adopted {
            self.has_adopted = true;
            let inherited = rows.iter().filter(|row| row.owner.as_ref() == Some(me));
            let owned = |row: &Lease| OwnedEpochs { before_take: None, after_take: Some(row.epoch) };
            self.by_shard = inherited.map(|row| (row.key.shard.clone(), owned(row))).collect();
        }
    }

    /// Records that a take was sent.
    pub(super) fn on_take_sent(&mut self, take: &Take) {
        let seen = take.seen.map_or(0, |seen| seen.epoch);
        let before_take = self.owns_epoch(&take.key.shard, seen).then_some(seen);
        self.by_shard.insert(
            take.key.shard.clone(),
            OwnedEpochs { before_take, after_take: take.epoch_before(seen).checked_add(1) },
        );
    }

    /// Records that the take was refused.
    pub(super) fn on_take_refused(&mut self, take: &Take) {
        if let Some(owned) = self.by_shard.get_mut(&take.key.shard) {
            owned.after_take = None;
        }
    }

    /// Forgets a shard that left the stream.
    pub(super) fn forget(&mut self, shard: &ShardId) {
        self.by_shard.remove(shard);
    }

    /// Whether a row under this owner id is this instance's own.
    pub(super) fn owns(&self, row: &Lease) -> bool {
        self.owns_epoch(&row.key.shard, row.epoch)
    }

    fn owns_epoch(&self, shard: &ShardId, epoch: u64) -> bool {
        self.by_shard.get(shard).is_some_and(|owned| [owned.before_take, owned.after_take].contains(&Some(epoch)))
    }

    /// Whether a twin took the shard after this instance did.
    pub(super) fn is_overtaken(&self, row: &Lease) -> bool {
        let newest = self.by_shard.get(&row.key.shard).and_then(|owned| owned.after_take.max(owned.before_take));
        newest.is_some_and(|newest| newest < row.epoch)
    }

    /// Checks the rows under this owner id whose owner is alive. Returns the row of a twin to which this instance
    /// yields.
    ///
    /// Both processes see the same rows, and the one that holds the first row continues. A process that was overtaken
    /// learns it from the row, so this decides between two that have taken nothing from each other.
    ///
    /// The rows were read at `now`, and show the table as it was at `observed_until` or later.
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
        // Leases that two twins keep taking from each other decide nothing.
        // The own ones count a little earlier, so that two twins never yield to each other.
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

//! Tracks takes that got no response: which takes a close must repeat (L9), and which remembered acks they inherited
//! (A17). The logic is pure.

use std::collections::BTreeMap;

use tokio::time::{Duration, Instant};

use crate::{
    lease::{Lease, QuietMark, Seen, Take},
    types::id::ShardId,
};

/// A take that was sent, with the acks that the previous owner stored in the row.
pub(super) struct SentTake {
    pub(super) take: Take,
    pub(super) acks: Option<QuietMark>,
    pub(super) sent_at: Instant,
}

/// The takes that got no response, and that the lease store may or may not have applied.
#[derive(Default)]
pub(super) struct UnconfirmedTakes {
    /// The unconfirmed takes sent since the lease table was last read.
    sent: Vec<SentTake>,
    /// For each take that turned out to be applied, the epoch that it produced and the acks that it inherited. The acks
    /// are kept here because the mark in the row is not valid under the new epoch.
    inherited_acks: BTreeMap<ShardId, (u64, QuietMark)>,
}

impl UnconfirmedTakes {
    pub(super) fn push(&mut self, take: SentTake) {
        self.sent.push(take);
    }

    /// Checks in the freshly read `rows` which of the takes (writes that acquire a lease) without a response were
    /// applied, and then forgets the takes.
    ///
    /// If a row shows that its take was applied, the acks that the previous owner had stored in the row are kept until
    /// the lease gets its next owner. This instance's next take then still skips these records.
    pub(super) fn resolve<'a>(&mut self, rows: impl Iterator<Item = &'a Lease>) {
        for row in rows {
            let shard = &row.key.shard;
            let applied = self.sent.iter().find(|sent| sent.take.key == row.key && is_applied_in(&sent.take, row));
            if let Some(acks) = applied.and_then(|sent| sent.acks.clone()) {
                self.inherited_acks.insert(shard.clone(), (row.epoch, acks));
            } else if self.inherited_acks.get(shard).is_some_and(|(epoch, _)| row.is_foreign || row.epoch > *epoch) {
                self.inherited_acks.remove(shard);
            }
        }
        self.sent.clear();
    }

    /// Returns the inherited acks for `take`, if it directly follows an unconfirmed take that was applied.
    pub(super) fn acks_for(&self, take: &Take) -> Option<QuietMark> {
        let (epoch, acks) = self.inherited_acks.get(&take.key.shard)?;
        (*epoch == take.seen?.epoch).then(|| acks.clone())
    }

    /// Removes all takes (writes that acquire a lease) that got no response, and returns the takes that a close must
    /// repeat in order to release any lease that they acquired.
    ///
    /// Omits a take that would create its row and is older than `lease_ttl`. Another instance may have finished the
    /// shard and deleted its row since then, and repeating the take would recreate the row.
    pub(super) fn drain(&mut self, now: Instant, lease_ttl: Duration) -> Vec<SentTake> {
        self.sent.drain(..).filter(|sent| sent.take.seen.is_some() || now - sent.sent_at <= lease_ttl).collect()
    }
}

/// Returns whether `row` is exactly as `take` would leave it, apart from a hand-over request by another instance. This
/// shows that a take whose response was lost did acquire the lease.
///
/// A row with further writes does not match, because another process with the same owner id may be renewing it (E4).
/// Until that process's first write, its take is indistinguishable from `take`.
pub(super) fn is_applied_in(take: &Take, row: &Lease) -> bool {
    let before = take.seen.unwrap_or(Seen::new(0, 0));
    let writes = 1 + u64::from(row.wanted_by.is_some());
    row.owner.as_ref() == Some(&take.owner)
        && take.epoch_before(before.epoch).checked_add(1) == Some(row.epoch)
        && before.counter.checked_add(writes) == Some(row.counter)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lease::LeaseKey;

    fn take(shard: &str, seen: Option<Seen>) -> Take {
        Take::new(LeaseKey::new("c", "s", shard), "me").with_seen(seen)
    }

    fn row(owner: &str, epoch: u64) -> Lease {
        let row = Lease::new(LeaseKey::new("c", "s", "a"), Seen::new(epoch, epoch));
        Lease { owner: Some(owner.into()), is_foreign: owner == "kcl", ..row }
    }

    // A17
    #[test]
    fn an_applied_take_keeps_its_acks_until_the_next_owner() {
        for (rows, keeps) in [
            (vec![row("me", 2)], true),
            (vec![row("me", 2), row("old", 1), row("me", 2)], true),
            (vec![row("other", 2)], false),
            (vec![row("me", 2), row("other", 3)], false),
            (vec![row("me", 2), row("kcl", 2)], false),
        ] {
            let mut takes = UnconfirmedTakes::default();
            let first = take("a", Some(row("old", 1).seen()));
            takes.push(SentTake { take: first, acks: Some("acks".into()), sent_at: Instant::now() });
            for read in rows.chunks(1) {
                takes.resolve(read.iter());
            }
            assert_eq!(takes.acks_for(&take("a", rows.last().map(Lease::seen))).is_some(), keeps, "{rows:?}");
            assert_eq!(takes.inherited_acks.len(), usize::from(keeps), "{rows:?}");
        }
    }

    // L9
    #[test]
    fn a_close_repeats_every_take_except_an_expired_one_of_a_missing_row() {
        let start = Instant::now();
        let mut takes = UnconfirmedTakes::default();
        for (shard, seen, second) in [("a", None, 0), ("b", Some(Seen::new(1, 1)), 0), ("c", None, 10)] {
            takes.push(SentTake { take: take(shard, seen), acks: None, sent_at: start + Duration::from_secs(second) });
        }
        let repeated = takes.drain(start + Duration::from_secs(20), Duration::from_secs(15));
        assert_eq!(repeated.iter().map(|sent| sent.take.key.shard.as_str()).collect::<Vec<_>>(), ["b", "c"]);
    }
}

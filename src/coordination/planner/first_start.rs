//! What the lease rows say about the consumer's first start, from which `latest` and `ago` count (R5). Pure.
//!
//! The first start writes its time into the row of every shard, and a row keeps that time until the shard has a record.
//! If one row is missing at a later start, opening its shard at the tip would skip a backlog. So the shard opens at the
//! time that another row still has, or else at its oldest record.

use tokio::time::Instant;

use super::table::LeaseTable;
use crate::{
    lease::{Lease, marks},
    position::Checkpoint,
};

/// When the consumer first started, as far as the rows tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FirstStart {
    /// No row has a checkpoint, so this start is the first.
    Now,
    /// The first start began to read at this time, in Unix milliseconds.
    At(i64),
    /// No row has the time any more.
    Unknown {
        /// Until then, a shard without a row is left to the other instances. An instance that is still at its first
        /// start knows the time and is retrying the write, so taking the shard would flood a new fleet with old records.
        deferred_until: Option<Instant>,
    },
}

impl FirstStart {
    /// Judges the rows of the stream. `deadline` is the time by which a live instance has written a missing row.
    pub(super) fn from_rows(rows: &[&Lease], table: &LeaseTable, deadline: Instant) -> Self {
        if rows.iter().all(|row| row.checkpoint.is_none()) {
            return Self::Now;
        }
        // The time in a row that was repositioned is that of the reset, and 0 stands for the oldest record.
        let unmoved = rows.iter().filter(|row| marks(row).moved.is_none());
        let times = unmoved.filter_map(|row| row.checkpoint.as_ref()?.time());
        if let Some(time) = times.filter(|time| *time > 0).min() {
            return Self::At(time);
        }
        // A first start under `latest` or `ago` writes neither of these checkpoints.
        let is_established =
            rows.iter().any(|row| matches!(row.checkpoint, Some(Checkpoint::Since(_) | Checkpoint::ShardEnd)));
        let may_be_starting = !is_established && rows.iter().any(|row| table.is_anothers(row));
        Self::Unknown { deferred_until: may_be_starting.then_some(deadline) }
    }

    /// Whether a shard without a row is still left to the other instances.
    pub(super) fn defers_at(self, now: Instant) -> bool {
        matches!(self, Self::Unknown { deferred_until: Some(until) } if now < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        config::settings::Settings,
        lease::{LeaseKey, Seen},
    };

    // R5
    #[test]
    fn the_first_start_is_the_earliest_time_that_a_row_still_has() {
        let now = Instant::now();
        let table = LeaseTable::new("me".into(), &Settings::default(), now);
        let unknown = FirstStart::Unknown { deferred_until: None };
        let deferred = FirstStart::Unknown { deferred_until: Some(now) };
        // The checkpoints, their owner, and the result.
        let cases: [(&[&str], _, _); 9] = [
            (&[], None, FirstStart::Now),
            (&[""], Some("peer"), FirstStart::Now),
            (&["since 7 ms", "since 5 ms", "after 1"], Some("peer"), FirstStart::At(5)),
            (&["since 0 ms", "since 5 ms"], None, FirstStart::At(5)),
            (&["after 1", ""], None, unknown),
            (&["after 1"], Some("me"), unknown),
            (&["after 1", "at 2"], Some("peer"), deferred),
            (&["after 1", "since 0 ms"], Some("peer"), unknown),
            (&["after 1", "end"], Some("peer"), unknown),
        ];
        for (checkpoints, owner, expected) in cases {
            let row = |text: &&str| {
                let checkpoint = if *text == "end" { Some(Checkpoint::ShardEnd) } else { Checkpoint::parse(text) };
                let row = Lease::new(LeaseKey::new("c", "s", "a"), Seen::new(1, 1));
                row.with_owner(owner.map(Into::into)).with_checkpoint(checkpoint)
            };
            let rows: Vec<Lease> = checkpoints.iter().map(row).collect();
            let first_start = FirstStart::from_rows(&Vec::from_iter(&rows), &table, now);
            assert_eq!(first_start, expected, "{checkpoints:?}, {owner:?}");
        }
    }
}

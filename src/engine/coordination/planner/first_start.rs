//! Derives the time of the consumer's first start from the lease rows. `latest` and `ago` count from that time (R5).
//! The logic is pure.
//!
//! The first start writes its time into every shard's row, and a row keeps that time until the shard has a record. If a
//! row is missing at a later start, opening its shard at the tip would skip a backlog. So the shard opens at the time
//! that another row still holds, or else at its oldest record.
//!
//! **While an instance has such rows left to write, its other rows keep the time in the mark `began/1`.** Otherwise the
//! first records of busy shards would overwrite the time, and an instance that joined at that point would read old
//! records.

use super::io::{OpenPurpose, OpenStep};
use crate::{
    lease::{Lease, marks},
    position::Checkpoint,
};

/// How long a first start can count as unfinished, in milliseconds. The instances of a new fleet join within this time.
const MAX_UNFINISHED_MILLIS: i64 = 10 * 60 * 1_000;

/// When the consumer first started, according to the lease rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FirstStart {
    /// No row has a checkpoint, so this start is the first.
    ThisSubscription,
    /// The first start read from this time, in Unix milliseconds.
    At(i64),
    /// Like `FirstStart::At`, and a `began/1` mark shows that an instance still has initial positions to write.
    Unfinished(i64),
    /// The consumer has started before, but no row still holds the time.
    Unknown,
}

impl FirstStart {
    /// Finds when the consumer first started, which `latest` and `ago` count from for a shard without a checkpoint.
    /// That is the earliest start time that `rows` hold, either in a `began/1` mark or as a timestamp checkpoint.
    pub(super) fn from_rows(rows: &[&Lease], has_unreadable_rows: bool) -> Self {
        // An unreadable row may have a checkpoint.
        if !has_unreadable_rows && rows.iter().all(|row| row.checkpoint.is_none()) {
            return Self::ThisSubscription;
        }
        let mut times = Vec::new();
        for row in rows {
            let marks = marks(row);
            times.extend(marks.started_at);
            // The timestamp in a repositioned row comes from the reset, not from the first start.
            if marks.reposition.is_none() {
                times.extend(row.checkpoint.as_ref().and_then(Checkpoint::time));
            }
        }
        let is_unfinished = rows.iter().any(|row| marks(row).started_at.is_some_and(|time| time > 0));
        match earliest(times) {
            Some(time) if is_unfinished => Self::Unfinished(time),
            Some(time) => Self::At(time),
            None => Self::Unknown,
        }
    }

    /// Returns how a subscription that would itself start at `own_time`, in Unix milliseconds, regards the first start.
    ///
    /// A run that ends early leaves its marks behind. Children that have appeared since then must not inherit its time,
    /// which would expire before their first record does. So an old first start counts as finished.
    pub(super) fn as_of(self, own_time: i64) -> Self {
        match self {
            Self::Unfinished(time) if own_time.saturating_sub(time) > MAX_UNFINISHED_MILLIS => Self::At(time),
            _ => self,
        }
    }
}

/// Returns the time of the consumer's first start, if any of `steps` writes that time into a row as its initial
/// checkpoint. The held rows keep this time in a mark until these writes are done, so that an instance that joins
/// meanwhile can still find it.
pub(super) fn time_to_store(steps: &[OpenStep]) -> Option<i64> {
    let initial_steps = steps.iter().filter(|step| step.purpose == OpenPurpose::Initial);
    earliest(initial_steps.filter_map(|step| step.position.checkpoint.time()))
}

/// Returns the earliest of `times`, ignoring 0. That value stands for the oldest record, as in a child shard's row.
fn earliest(times: impl IntoIterator<Item = i64>) -> Option<i64> {
    times.into_iter().filter(|time| *time > 0).min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lease::{LeaseKey, Seen};

    // R5
    #[test]
    fn the_first_start_is_the_earliest_time_that_a_row_still_has() {
        // The rows, each as its checkpoint and its mark.
        let table: [(&[(&str, &str)], _); 8] = [
            (&[], FirstStart::ThisSubscription),
            (&[("", "")], FirstStart::ThisSubscription),
            (&[("since 7 ms", ""), ("since 5 ms", ""), ("after 1", "")], FirstStart::At(5)),
            (&[("since 0 ms", ""), ("since 5 ms", "")], FirstStart::At(5)),
            (&[("at 1", "began/1 5")], FirstStart::Unfinished(5)),
            (&[("after 1", ""), ("", "")], FirstStart::Unknown),
            (&[("since 0 ms", "")], FirstStart::Unknown),
            (&[("since 9 ms", "move/1 2.0 since 9 ms")], FirstStart::Unknown),
        ];
        for (texts, expected) in table {
            let row = |(checkpoint, mark): &(&str, &str)| {
                let row = Lease::new(LeaseKey::new("c", "s", "a"), Seen::new(1, 1));
                row.with_checkpoint(Checkpoint::parse(checkpoint)).with_quiet(Some((*mark).into()))
            };
            let rows: Vec<Lease> = texts.iter().map(row).collect();
            assert_eq!(FirstStart::from_rows(&Vec::from_iter(&rows), false), expected, "{texts:?}");
            let expected = if expected == FirstStart::ThisSubscription { FirstStart::Unknown } else { expected };
            assert_eq!(FirstStart::from_rows(&Vec::from_iter(&rows), true), expected, "{texts:?}");
        }
    }

    // R5
    #[test]
    fn a_first_start_is_unfinished_for_at_most_ten_minutes() {
        let table =
            [(0, FirstStart::Unfinished(5)), (600_005, FirstStart::Unfinished(5)), (600_006, FirstStart::At(5))];
        for (own_time, expected) in table {
            assert_eq!(FirstStart::Unfinished(5).as_of(own_time), expected, "{own_time}");
        }
    }
}

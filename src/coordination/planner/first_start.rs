//! What the lease rows say about the consumer's first start, from which `latest` and `ago` count (R5). Pure.
//!
//! The first start writes its time into the row of every shard, and a row keeps that time until the shard has a record.
//! If one row is missing at a later start, opening its shard at the tip would skip a backlog. So the shard opens at the
//! time that another row still has, or else at its oldest record.
//!
//! **While an instance has such rows left to write, its other rows keep the time in the mark `began/1`.** Otherwise the
//! first records of busy shards would erase the time, and an instance that joins just then would read old records.

use super::io::{OpenPurpose, OpenStep};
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
    Unknown,
}

impl FirstStart {
    pub(super) fn from_rows(rows: &[&Lease]) -> Self {
        if rows.iter().all(|row| row.checkpoint.is_none()) {
            return Self::Now;
        }
        let mut times = Vec::new();
        for row in rows {
            let marks = marks(row);
            times.extend(marks.started_at);
            // The time in a row that was repositioned is that of the reset.
            if marks.reposition.is_none() {
                times.extend(row.checkpoint.as_ref().and_then(Checkpoint::time));
            }
        }
        earliest(times).map_or(Self::Unknown, Self::At)
    }
}

/// The time of the first start, if one of these steps is to write it into a row.
pub(super) fn time_to_store(steps: &[OpenStep]) -> Option<i64> {
    let initial_steps = steps.iter().filter(|step| step.purpose == OpenPurpose::Initial);
    earliest(initial_steps.filter_map(|step| step.position.checkpoint.time()))
}

/// The earliest time other than 0, which stands for the oldest record, as in the row of a child shard.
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
            (&[], FirstStart::Now),
            (&[("", "")], FirstStart::Now),
            (&[("since 7 ms", ""), ("since 5 ms", ""), ("after 1", "")], FirstStart::At(5)),
            (&[("since 0 ms", ""), ("since 5 ms", "")], FirstStart::At(5)),
            (&[("at 1", "began/1 5")], FirstStart::At(5)),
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
            assert_eq!(FirstStart::from_rows(&Vec::from_iter(&rows)), expected, "{texts:?}");
        }
    }
}

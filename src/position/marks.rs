//! What a lease row knows besides its checkpoint, and where a shard resumes if a sink has a position too (Z1, R14):
//! pure.
//!
//! **The sink decides, with two exceptions.** A move is newer than its position, or the row shows that the sink lacks
//! nothing up to a quiet stretch.

use crate::{
    position::Checkpoint,
    types::sink_position::{Order, SinkPosition},
};

/// A seek, a reset, or the restart after a lost checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Move {
    /// Positions from this one on are of records that were read after the move.
    pub(crate) from: Order,
    pub(crate) place: Checkpoint,
}

impl Move {
    /// Whether no record was settled since, in a row with this checkpoint.
    pub(crate) fn is_fresh(&self, row: &Checkpoint) -> bool {
        *row == self.place || !matches!(row, Checkpoint::After(_))
    }

    /// A position without an epoch has no age. A sink that has only such positions must not replay at every start.
    fn outranks(&self, position: &SinkPosition, row: &Checkpoint) -> bool {
        if position.epoch() == 0 { self.is_fresh(row) } else { position.order() < self.from }
    }
}

/// A stretch without records behind the checkpoint of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Quiet {
    /// In Unix milliseconds.
    pub(crate) until: i64,
    /// A sink at this position holds every acknowledged record: the later ones were skipped or given up. None if the
    /// consumer had no sink.
    pub(crate) needs: Option<Order>,
}

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Marks {
    pub(crate) quiet: Option<Quiet>,
    pub(crate) moved: Option<Move>,
}

/// What follows from the answer of a sink.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Resumption {
    /// None if the shard opens as that of a new consumer.
    pub(crate) place: Option<Checkpoint>,
    /// No record behind the place arrived before this time.
    pub(crate) quiet_until: Option<i64>,
    /// The move, if it still holds.
    pub(crate) moved: Option<Move>,
    /// See [`Quiet::needs`].
    pub(crate) needs: Order,
    /// The checkpoint of the row, if it shows progress since the start or the move of which the sink has nothing.
    pub(crate) lacks: Option<Checkpoint>,
}

impl Marks {
    /// Where a shard resumes whose row has these marks and this checkpoint.
    pub(crate) fn resume(self, row: &Checkpoint, position: Option<&SinkPosition>) -> Resumption {
        let moved = self.moved.filter(|moved| position.is_none_or(|position| moved.outranks(position, row)));
        let (place, needs) = match (&moved, position) {
            // The row may be more exact: it names the first record that followed a time (R13).
            (Some(moved), _) => (Some(if moved.is_fresh(row) { row } else { &moved.place }.clone()), Order::NONE),
            (None, Some(position)) => {
                let after = Checkpoint::After(position.extended_sequence_number().clone());
                (Some(after), position.order().max(Order::first_of(1)))
            }
            (None, None) => (None, Order::NONE),
        };
        let has = position.map_or(Order::NONE, SinkPosition::order);
        let lacks_nothing =
            |quiet: &Quiet| place.as_ref() == Some(row) || quiet.needs.is_some_and(|needs| needs <= has);
        let quiet_until = self.quiet.filter(lacks_nothing).map(|quiet| quiet.until);
        let place = quiet_until.map(|_| row.clone()).or(place);
        let has_nothing = (moved.is_some() || position.is_none()) && place.as_ref() != Some(row);
        let lacks = (has_nothing && matches!(row, Checkpoint::After(_))).then(|| row.clone());
        Resumption { place, quiet_until, moved, needs, lacks }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Z1
    #[test]
    fn a_move_holds_until_the_sink_has_a_newer_position() {
        // The row, the position of the sink, the place, and whether the move holds.
        let table = [
            ("since 5 ms", "", "since 5 ms", true),
            ("since 5 ms", "a.2.99.70.0", "since 5 ms", true),
            ("at 10", "a.3.39.70.0", "at 10", true),
            ("after 20", "a.3.39.70.0", "since 5 ms", true),
            ("after 20", "", "since 5 ms", true),
            ("at 10", "a.3.40.10.0", "after 10", false),
            ("after 20", "a.4.0.30.1", "after 30:1", false),
            ("at 10", "a.0.0.70.0", "at 10", true),
            ("after 20", "a.0.0.30.0", "after 30", false),
        ];
        for (row, position, place, holds) in table {
            let moved = Move { from: Order { epoch: 3, delivery: 40 }, place: Checkpoint::Since(5) };
            let marks = Marks { quiet: None, moved: Some(moved) };
            let resumed = marks.resume(&Checkpoint::parse(row).unwrap(), position.parse().ok().as_ref());
            let found = (resumed.place.unwrap().to_string(), resumed.moved.is_some());
            assert_eq!(found, (place.to_owned(), holds), "{row}, {position}");
            assert_eq!(resumed.lacks.is_some(), holds && row == "after 20", "{row}, {position}");
        }
    }

    // R14, Z1
    #[test]
    fn a_quiet_stretch_counts_if_the_sink_lacks_nothing() {
        let written = Some(Order { epoch: 3, delivery: 40 });
        // What the mark needs, the position of the sink, the place, and whether the stretch counts.
        let table = [
            (written, "a.3.40.10.0", "after 20", true),
            (written, "a.3.41.15.0", "after 20", true),
            (written, "a.3.39.9.0", "after 9", false),
            (written, "", "", false),
            (written, "a.0.0.10.0", "after 10", false),
            (written, "a.0.0.20.0", "after 20", true),
            (Some(Order::NONE), "", "after 20", true),
            (None, "", "", false),
            (None, "a.3.40.10.0", "after 10", false),
            (None, "a.3.40.20.0", "after 20", true),
        ];
        for (needs, position, place, counts) in table {
            let marks = Marks { quiet: Some(Quiet { until: 7, needs }), moved: None };
            let resumed = marks.resume(&Checkpoint::parse("after 20").unwrap(), position.parse().ok().as_ref());
            let expected = (Checkpoint::parse(place), counts.then_some(7));
            assert_eq!((resumed.place, resumed.quiet_until), expected, "{needs:?}, {position}");
        }
    }
}

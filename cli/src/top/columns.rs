//! Chooses the columns that fit on the screen. A column is either shown in full or omitted. Does no I/O.

use self::Column::{Age, DoneIn, Id, Lag, Number, Owner, Records, Speed, State, Trend, Weight};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Column {
    Id,
    /// The shard number, a short form of the id.
    Number,
    State,
    Owner,
    /// The throughput stored in the lease row, by which the consumer balances its shards.
    Weight,
    Lag,
    /// A sparkline of the recent lag.
    Trend,
    /// The seconds of stream time that the consumer settles per second.
    Speed,
    /// The estimated time until the shard has caught up.
    DoneIn,
    /// The age of the record at the checkpoint.
    Age,
    /// The number of records that arrive per second.
    Records,
}

/// The width of the widest text in each variable-width column.
#[derive(Clone, Copy, Debug)]
pub(super) struct ContentWidths {
    pub(super) id: u16,
    pub(super) number: u16,
    pub(super) state: u16,
    pub(super) owner: u16,
}

/// The width that is enough to show the owner column, even if names are longer. The column also gets all spare width.
const OWNER_BASE_WIDTH: u16 = 12;

/// The order in which columns are dropped as the screen narrows. When `Id` is dropped, `Number` replaces it.
const DROP_ORDER: [Column; 10] = [Id, Trend, Weight, Age, DoneIn, Speed, Owner, State, Records, Lag];

impl Column {
    /// Returns the column's heading in the shard table of `top`. The lag sparkline has no heading.
    pub(super) fn heading(self) -> &'static str {
        match self {
            Id | Number => "SHARD",
            State => "STATE",
            Owner => "OWNER",
            Weight => "WEIGHT",
            Lag => "LAG",
            Trend => "",
            Speed => "SPEED",
            DoneIn => "DONE IN",
            Age => "AGE",
            Records => "REC/S",
        }
    }

    /// Returns the width that the column needs in the shard table of `top`, in terminal cells. `contents` has the
    /// widest text of each variable-width column.
    fn width(self, contents: ContentWidths) -> u16 {
        match self {
            Id => contents.id.max(5),
            Number => contents.number.max(5),
            State => contents.state.max(6),
            Owner => contents.owner.clamp(5, OWNER_BASE_WIDTH),
            Records | Speed => 6,
            Weight => 7,
            Lag | DoneIn | Age => 8,
            Trend => 18,
        }
    }
}

/// Returns the columns that fit into the `available` width, each with its width. Columns are separated by one space.
pub(super) fn fit(available: u16, contents: ContentWidths) -> Vec<(Column, u16)> {
    let mut columns = vec![Id, State, Owner, Weight, Lag, Trend, Speed, DoneIn, Age, Records];
    let total_width =
        |columns: &[Column]| columns.iter().fold(0_u16, |sum, it| sum.saturating_add(it.width(contents) + 1)) - 1;
    for column in DROP_ORDER {
        if total_width(&columns) <= available {
            break;
        }
        columns[0] = Number;
        columns.retain(|other| *other != column);
    }
    let spare = available.saturating_sub(total_width(&columns));
    columns.into_iter().map(|it| (it, it.width(contents) + if it == Owner { spare } else { 0 })).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_telling_columns_give_way() {
        let contents = ContentWidths { id: 20, number: 2, state: 4, owner: 36 };
        let table: [(u16, &[Column]); 5] = [
            (118, &[Id, State, Owner, Weight, Lag, Trend, Speed, DoneIn, Age, Records]),
            (78, &[Number, State, Owner, Weight, Lag, Speed, DoneIn, Age, Records]),
            (58, &[Number, State, Owner, Lag, Speed, DoneIn, Records]),
            (38, &[Number, State, Lag, Records]),
            (0, &[Number]),
        ];
        for (room, expected) in table {
            assert_eq!(fit(room, contents).into_iter().map(|(column, _)| column).collect::<Vec<_>>(), expected);
        }
        for room in 5..200 {
            assert!(fit(room, contents).iter().map(|(_, width)| width + 1).sum::<u16>() <= room + 1, "{room}");
        }
    }
}

//! Where one shard begins or resumes under a sink: the table of Z1, from top to bottom.

use super::progress::Progress;
use crate::{
    position::{
        Checkpoint,
        marks::{Marks, Move},
    },
    types::sink_position::PositionOrder,
};

/// What the two records of progress say about a shard.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Records<'a> {
    /// The checkpoint of the lease row before its last take.
    pub(crate) row: Option<&'a Checkpoint>,
    pub(crate) marks: &'a Marks,
    pub(crate) sink: &'a Progress,
}

/// What decides if the sink has no position for the shard.
#[derive(Clone, Debug)]
pub(crate) struct Setup {
    /// Where a new consumer opens the shard: at its end if it passes over it.
    pub(crate) initial: Checkpoint,
    pub(crate) kind: InitialKind,
    /// `adopt_checkpoints`
    pub(crate) adopts: bool,
    /// A descendant has a checkpoint, so the consumer has finished this shard once, whatever its row says now.
    pub(crate) was_finished: bool,
    /// From when on the ancestors of the shard are owed to the sink, if it knows one.
    pub(crate) line: Option<i64>,
    /// When the sink began with other shards, if that was at an earlier start.
    pub(crate) earlier: Option<i64>,
}

/// What the initial position means for a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InitialKind {
    /// The shard begins at one fixed place at every start.
    Fixed,
    /// The shard begins at another place at every start: `latest` or `ago`.
    Relative,
    /// The oldest record, because the shard is a child under `latest`.
    ChildAtLatest,
}

/// What has decided.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Basis {
    Front,
    Move,
    End,
    Descendant,
    Position,
    Adoption,
    Beginning,
    Checkpoint,
    Initial,
    /// The checkpoint would decide, but the sink has lost rows from before it. The shard must not be read.
    LostRows,
}

impl Basis {
    /// For the log.
    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::Front => "the lease row, since the sink lacks nothing before that place",
            Self::Move => "a seek or a reset that is newer than the sink's position",
            Self::End => "the sink, which has the end of the shard",
            Self::Descendant => "the sink, which has begun with a descendant of the shard",
            Self::Position => "the sink",
            Self::Adoption => "the checkpoint, which the sink adopts",
            Self::Beginning => "the first start of the consumer, since the sink has no position",
            Self::Checkpoint => "the checkpoint, since the sink has no position",
            Self::Initial => "the initial position, since the sink has no position",
            Self::LostRows => "nothing, since the sink has lost rows",
        }
    }
}

impl<'a> Records<'a> {
    /// The move of the row, unless the sink has a newer position.
    pub(crate) fn moved(self) -> Option<&'a Move> {
        let outranks = |moved: &&Move| self.sink.position.as_ref().is_none_or(|at| moved.outranks(at, self.row));
        self.marks.moved.as_ref().filter(outranks)
    }

    /// Whether the consumer has come to this shard for this sink, so that nothing above it is owed any more.
    pub(crate) fn has_begun(self) -> bool {
        match self.moved() {
            Some(moved) => !matches!(moved.place, Checkpoint::Since(..=0)),
            None => self.sink.has_begun(),
        }
    }

    /// When the consumer began, if either record has kept that.
    pub(crate) fn began(self) -> Option<i64> {
        self.marks.began.or(self.sink.began)
    }

    /// Where the shard opens. It is finished if that is its end.
    pub(crate) fn place(self, setup: &Setup) -> (Checkpoint, Basis) {
        let has_written = self.marks.front > Some(PositionOrder::NONE);
        match self.resumes().unwrap_or_else(|| self.begins(setup)) {
            (place @ (Checkpoint::After(_) | Checkpoint::ShardEnd), Basis::Adoption | Basis::Checkpoint)
                if has_written =>
            {
                match &self.marks.empty_front {
                    // The records since then had no rows, or the sink has lost them. Reading them again suits both.
                    Some(first) if !setup.adopts => (first.clone(), Basis::Beginning),
                    _ => (place, Basis::LostRows),
                }
            }
            decided => decided,
        }
    }

    fn resumes(self) -> Option<(Checkpoint, Basis)> {
        let moved = self.moved();
        // Any other position is older, as after a restore, or newer than the checkpoint, as after a crash.
        let is_front = |needs| needs == self.sink.stamp() || needs == PositionOrder::NONE && moved.is_some();
        let position = self.sink.position.as_ref().map(|at| Checkpoint::After(at.extended_sequence_number().clone()));
        Some(match (self.row, moved) {
            (row, None) if row == position.as_ref() && !self.sink.has_end() => (position?, Basis::Position),
            (Some(row), _) if self.marks.front.is_some_and(is_front) => (row.clone(), Basis::Front),
            // The row may be more exact: it names the first record that followed a time (R13).
            (Some(row), Some(moved)) if moved.is_fresh(row) => (row.clone(), Basis::Move),
            (_, Some(moved)) => (moved.place.clone(), Basis::Move),
            _ if self.sink.has_end() => (Checkpoint::ShardEnd, Basis::End),
            _ => (position?, Basis::Position),
        })
    }

    fn begins(self, Setup { initial, kind, adopts, was_finished, line, earlier }: &Setup) -> (Checkpoint, Basis) {
        use Checkpoint::{After, At, ShardEnd, Since};
        let adopts = *adopts && self.sink.began.or(*line).is_none();
        match (self.row, *kind, self.began().or(*line)) {
            // A start without the setting has opened the shard again.
            (Some(Since(_) | At(_)), ..) if adopts && *was_finished => (ShardEnd, Basis::Adoption),
            (Some(row), ..) if adopts => (row.clone(), Basis::Adoption),
            // A start under another initial position has left that time.
            (Some(Since(time)), InitialKind::Fixed, Some(line)) if line < *time && self.began().is_none() => {
                (Since(line), Basis::Beginning)
            }
            (Some(row @ (Since(_) | At(_))), InitialKind::Fixed, _) => (row.clone(), Basis::Checkpoint),
            (_, InitialKind::Fixed, _) => (initial.clone(), Basis::Initial),
            (Some(row @ At(_)), ..) if self.began().is_some() => (row.clone(), Basis::Checkpoint),
            (.., Some(began)) => (Since(began), Basis::Beginning),
            (None | Some(Since(1..)), ..) if earlier.is_some() => (Since(earlier.unwrap_or(0)), Basis::Beginning),
            (None, ..) | (Some(After(_)), InitialKind::ChildAtLatest, _) => (initial.clone(), Basis::Initial),
            (Some(row @ (Since(_) | At(_) | After(_) | ShardEnd)), ..) => (row.clone(), Basis::Checkpoint),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checkpoint(text: &str) -> Option<Checkpoint> {
        if text == "end" { Some(Checkpoint::ShardEnd) } else { Checkpoint::parse(text) }
    }

    fn setup(name: &str) -> Setup {
        let (initial, kind) = match name.split(' ').next().unwrap() {
            "horizon" => (Checkpoint::Since(0), InitialKind::Fixed),
            "latest" => (Checkpoint::Since(90), InitialKind::Relative),
            "passed" => (Checkpoint::ShardEnd, InitialKind::Relative),
            _ => (Checkpoint::Since(0), InitialKind::ChildAtLatest),
        };
        let (line, earlier) = (name.contains("line").then_some(3), name.contains("earlier").then_some(4));
        Setup { initial, kind, adopts: name.contains("adopts"), was_finished: name.contains("finished"), line, earlier }
    }

    /// `sink` is a position and marks, separated by `|`.
    fn place(row: &str, marks: &Marks, sink: &str, setup: &Setup) -> (Option<Checkpoint>, Basis) {
        let (row, (position, text)) = (checkpoint(row), sink.split_once('|').unwrap_or((sink, "")));
        let sink = Progress::parse(position.parse().ok(), text);
        let (place, basis) = Records { row: row.as_ref(), marks, sink: &sink }.place(setup);
        (Some(place), basis)
    }

    // Z1
    #[test]
    fn a_move_holds_until_the_sink_has_a_newer_position() {
        // The row, the sink, the place, and whether the move holds.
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
            ("end", "a.2.99.70.0|end/1 2.99 -", "since 5 ms", true),
            ("end", "a.4.99.70.0|end/1 4.99 -", "end", false),
        ];
        let moved = Move { from: PositionOrder { epoch: 3, delivery: 40 }, place: Checkpoint::Since(5) };
        let marks = Marks { moved: Some(moved), ..Marks::default() };
        for (row, sink, expected, holds) in table {
            let (place, basis) = place(row, &marks, sink, &setup("horizon"));
            assert_eq!((place, basis == Basis::Move), (checkpoint(expected), holds), "{row}, {sink}");
        }
    }

    // R14, Z1
    #[test]
    fn a_checkpoint_counts_for_the_one_position_that_lacks_nothing_before_it() {
        let (written, none) = (Some(PositionOrder { epoch: 3, delivery: 40 }), Some(PositionOrder::NONE));
        let without_epoch = Some(Progress::parse("a.0.0.10.0".parse().ok(), "").stamp());
        // What the mark needs, the sink, and the place.
        let table = [
            (written, "a.3.40.10.0", "after 20"),
            (written, "a.3.61.21.0", "after 21"),
            (written, "a.3.39.9.0", "after 9"),
            (written, "", "since 0 ms"),
            (written, "a.0.0.10.0", "after 10"),
            (without_epoch, "a.0.0.10.0", "after 20"),
            (without_epoch, "a.0.0.21.0", "after 21"),
            (none, "", "after 20"),
            (none, "a.0.0.21.0", "after 21"),
            (None, "", "since 0 ms"),
            (None, "a.3.40.10.0", "after 10"),
        ];
        for (front, sink, expected) in table {
            let (place, _) = place("after 20", &Marks { front, ..Marks::default() }, sink, &setup("horizon"));
            assert_eq!(place, checkpoint(expected), "{front:?}, {sink}");
        }
    }

    // Z1
    #[test]
    fn an_empty_sink_does_not_begin_at_a_checkpoint_up_to_which_a_sink_has_written() {
        let table = [
            ("horizon adopts", "after 20", Basis::LostRows),
            ("latest adopts", "end", Basis::LostRows),
            ("latest", "after 20", Basis::LostRows),
            ("horizon adopts", "at 10", Basis::Adoption),
            ("horizon", "after 20", Basis::Initial),
        ];
        let written = Marks { front: Some(PositionOrder { epoch: 3, delivery: 40 }), ..Marks::default() };
        for (name, row, basis) in table {
            assert_eq!(place(row, &written, "", &setup(name)).1, basis, "{name}, {row}");
        }
    }

    // Z1
    #[test]
    fn an_empty_sink_returns_to_the_checkpoint_up_to_which_it_lacks_nothing() {
        let table = [
            ("latest", "", "after 5", Basis::Beginning),
            ("latest", "a.3.39.9.0", "after 9", Basis::Position),
            ("latest adopts", "", "after 20", Basis::LostRows),
            ("horizon", "", "since 0 ms", Basis::Initial),
        ];
        let front = Some(PositionOrder { epoch: 3, delivery: 40 });
        let marks = Marks { front, empty_front: checkpoint("after 5"), ..Marks::default() };
        for (name, sink, expected, basis) in table {
            assert_eq!(place("after 20", &marks, sink, &setup(name)), (checkpoint(expected), basis), "{name}, {sink}");
        }
    }

    // Z1, R5
    #[test]
    fn a_shard_without_a_position_begins_where_the_sink_first_began() {
        use Basis::{Adoption, Beginning, Checkpoint as Row, Initial};
        // The setup, the row, the sink, the place, and what decides.
        let table = [
            ("horizon", "", "", "since 0 ms", Initial),
            ("horizon", "at 10", "", "at 10", Row),
            ("horizon", "since 50 ms", "", "since 50 ms", Row),
            ("horizon", "since 50 ms", "|began/1 7", "since 50 ms", Row),
            ("horizon line", "since 50 ms", "", "since 3 ms", Beginning),
            ("horizon", "after 20", "", "since 0 ms", Initial),
            ("horizon", "end", "", "since 0 ms", Initial),
            ("horizon", "", "|began/1 7", "since 0 ms", Initial),
            ("horizon adopts", "after 20:3", "", "after 20:3", Adoption),
            ("horizon adopts", "end", "", "end", Adoption),
            ("horizon adopts finished", "at 10", "", "end", Adoption),
            ("horizon finished", "at 10", "", "at 10", Row),
            ("horizon adopts", "", "", "since 0 ms", Initial),
            ("horizon adopts", "after 20", "|began/1 0", "since 0 ms", Initial),
            ("horizon adopts line", "after 20", "", "since 0 ms", Initial),
            ("latest", "", "", "since 90 ms", Initial),
            ("latest", "since 50 ms", "", "since 50 ms", Row),
            ("latest", "after 20", "", "after 20", Row),
            ("latest", "end", "", "end", Row),
            ("latest", "", "|began/1 7", "since 7 ms", Beginning),
            ("latest", "since 50 ms", "|began/1 7", "since 7 ms", Beginning),
            ("latest", "after 20", "|began/1 7", "since 7 ms", Beginning),
            ("latest", "at 10", "|began/1 7", "at 10", Row),
            ("latest line", "at 10", "", "since 3 ms", Beginning),
            ("latest line earlier", "", "", "since 3 ms", Beginning),
            ("latest earlier", "", "", "since 4 ms", Beginning),
            ("latest earlier", "after 20", "", "after 20", Row),
            ("passed", "", "", "end", Initial),
            ("passed line", "", "", "since 3 ms", Beginning),
            ("child", "after 20", "", "since 0 ms", Initial),
        ];
        for (name, row, sink, expected, basis) in table {
            let found = place(row, &Marks::default(), sink, &setup(name));
            assert_eq!(found, (checkpoint(expected), basis), "{name}, {row}, {sink}");
        }
        let began = Marks { began: Some(6), ..Marks::default() };
        assert_eq!(place("after 20", &began, "", &setup("latest")), (checkpoint("since 6 ms"), Beginning));
    }
}

//! Decides where one shard starts or resumes when a sink stores the positions. This implements the table in Z1, from
//! top to bottom.

use super::progress::SinkProgress;
use crate::{
    position::{
        Checkpoint,
        marks::{Marks, RepositionMark},
    },
    types::sink_position::PositionOrder,
};

/// A shard's progress according to its lease row and according to the sink.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProgressSources<'a> {
    /// The lease row's checkpoint from before the lease was last taken.
    pub(crate) checkpoint: Option<&'a Checkpoint>,
    pub(crate) marks: &'a Marks,
    pub(crate) sink: &'a SinkProgress,
}

/// The inputs that determine where a shard opens if the sink has no position for it.
#[derive(Clone, Debug)]
pub(crate) struct ShardStartContext {
    /// Where a new consumer would open the shard, or `ShardEnd` if it would skip the shard.
    pub(crate) initial: Checkpoint,
    pub(crate) initial_kind: InitialKind,
    /// Whether a later run could choose another initial position, so that the lease row has to keep this one.
    pub(crate) must_store_start: bool,
    pub(crate) adopts_checkpoints: bool,
    /// Whether a descendant's checkpoint shows progress. The consumer has then finished this shard before, regardless
    /// of the shard's own row.
    pub(crate) was_finished: bool,
    /// The earliest time from which the sink needs the records of the shard's ancestors, in Unix milliseconds, or
    /// `None` if no ancestor has such state. It is 0 if the sink has a position for an ancestor.
    pub(crate) lineage_start: Option<i64>,
    /// The time at which the sink started other shards, if that was in an earlier run.
    pub(crate) earlier_start: Option<i64>,
}

/// How the initial position applies to a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InitialKind {
    /// The shard starts at the same position in every run.
    Fixed,
    /// The shard starts at a different position in every run: `latest` or `ago`.
    Relative,
    /// The shard starts at its oldest record, because it is a child shard and the initial position is `latest`.
    ChildAtLatest,
}

/// The rule that determined where a shard opens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StartReason {
    /// The lease row's checkpoint, because the records between the sink's position and it produced no rows.
    CheckpointCoveredBySink,
    /// A seek or a reset that is newer than the sink's position.
    Reposition,
    /// The sink has recorded the end of the shard.
    SinkEnd,
    /// The shard is finished, because the sink has started one of its descendants.
    StartedDescendant,
    /// The shard resumes after the sink's position.
    SinkPosition,
    /// The sink has no progress, and `adopt_checkpoints` continues at the lease row's checkpoint.
    AdoptedCheckpoint,
    /// The sink has no position, so the shard goes back to where an earlier run of the consumer started reading.
    BackToOriginalStart,
    /// The sink has no position, and no earlier start applies, so the lease row's checkpoint is used.
    Checkpoint,
    /// The sink has no position, and the shard opens as it would for a new consumer.
    InitialPosition,
    /// The checkpoint would apply, but the sink has lost rows from before it. The shard must not be read.
    LostRows,
}

impl StartReason {
    /// Describes what determined where the shard opens, for the `opened the shard` log line.
    pub(crate) fn description(self) -> &'static str {
        match self {
            Self::CheckpointCoveredBySink => "the lease row, since the sink lacks nothing before that place",
            Self::Reposition => "a seek or a reset that is newer than the sink's position",
            Self::SinkEnd => "the sink, which has the end of the shard",
            Self::StartedDescendant => "the sink, which has begun with a descendant of the shard",
            Self::SinkPosition => "the sink",
            Self::AdoptedCheckpoint => "the checkpoint, which the sink adopts",
            Self::BackToOriginalStart => "the first start of the consumer, since the sink has no position",
            Self::Checkpoint => "the checkpoint, since the sink has no position",
            Self::InitialPosition => "the initial position, since the sink has no position",
            Self::LostRows => "nothing, since the sink has lost rows",
        }
    }
}

impl<'a> ProgressSources<'a> {
    /// Returns the lease row's record of the last seek or reset, unless the sink has a newer position. `Some` means
    /// that the seek or reset still overrides the sink's progress.
    pub(crate) fn reposition(self) -> Option<&'a RepositionMark> {
        let outranks = |reposition: &&RepositionMark| {
            self.sink.position.as_ref().is_none_or(|position| reposition.outranks(position, self.checkpoint))
        };
        self.marks.reposition.as_ref().filter(outranks)
    }

    /// Returns whether the consumer has started this shard for this sink, so that its ancestors need no more reading.
    ///
    /// A reposition in effect overrides the sink's progress. It counts as a start unless it targets the oldest record.
    pub(crate) fn has_started(self) -> bool {
        match self.reposition() {
            Some(reposition) => !matches!(reposition.target, Checkpoint::Since(..=0)),
            None => self.sink.has_started(),
        }
    }

    pub(crate) fn started_at(self) -> Option<i64> {
        self.marks.started_at.or(self.sink.started_at)
    }

    /// Returns the checkpoint at which a shard that resumes from a sink opens, and the reason. `ShardEnd` means that
    /// the shard is finished.
    ///
    /// The reason is `StartReason::LostRows` if the shard would open after the row's checkpoint although the row shows
    /// that a sink has written rows, which the sink no longer has. The reader then fails the subscription. If the row
    /// remembers where the empty sink started (`empty_sink_checkpoint`) and `adopt_checkpoints` is not set, the shard
    /// goes back to that checkpoint instead.
    pub(crate) fn decide_start(self, context: &ShardStartContext) -> (Checkpoint, StartReason) {
        let has_written = self.marks.settled_stamp > Some(PositionOrder::NONE);
        match self.resume_point().unwrap_or_else(|| self.initial_point(context)) {
            (
                start @ (Checkpoint::After(_) | Checkpoint::ShardEnd),
                StartReason::AdoptedCheckpoint | StartReason::Checkpoint,
            ) if has_written => {
                match &self.marks.empty_sink_checkpoint {
                    // Either the records since `first` produced no rows, or the sink has lost those rows. Reading the
                    // records again is correct in both cases.
                    Some(first) if !context.adopts_checkpoints => (first.clone(), StartReason::BackToOriginalStart),
                    _ => (start, StartReason::LostRows),
                }
            }
            decided => decided,
        }
    }

    /// Returns where the shard resumes from existing progress, or `None` if there is none. The first case that applies
    /// wins:
    ///
    /// 1. The shard's end, if the sink has recorded it and no seek or reset overrides that. It precedes the lease row,
    ///    because release 0.2.0 could store the stamp of that end next to an older checkpoint.
    /// 2. The lease row's checkpoint, if the sink is complete up to it. That holds if the row's `settled_stamp`, a
    ///    fingerprint of a sink position, matches the sink's current position.
    /// 3. The last seek or reset, unless the sink has a newer position.
    /// 4. The sink's position.
    fn resume_point(self) -> Option<(Checkpoint, StartReason)> {
        let reposition = self.reposition();
        // The stamp must match exactly, except that `NONE` also matches while a reposition overrides the sink. Any
        // other sink position is either older, as after a restore, or newer than the checkpoint, as after a crash.
        let is_settled_in_sink =
            |stamp| stamp == self.sink.stamp() || stamp == PositionOrder::NONE && reposition.is_some();
        let position = self.sink.position.as_ref().map(|at| Checkpoint::After(at.extended_sequence_number().clone()));
        Some(match (self.checkpoint, reposition) {
            (_, None) if self.sink.has_end() => (Checkpoint::ShardEnd, StartReason::SinkEnd),
            (row, None) if row == position.as_ref() => (position?, StartReason::SinkPosition),
            (Some(row), _) if self.marks.settled_stamp.is_some_and(is_settled_in_sink) => {
                (row.clone(), StartReason::CheckpointCoveredBySink)
            }
            // Prefer the row to the target: it may name the first record after the target time, which is more exact
            // (R13).
            (Some(row), Some(reposition)) if reposition.has_no_progress(row) => (row.clone(), StartReason::Reposition),
            (_, Some(reposition)) => (reposition.target.clone(), StartReason::Reposition),
            _ => (position?, StartReason::SinkPosition),
        })
    }

    /// Returns where the shard opens if the sink has no progress to resume from (the lower rows of the table in Z1). In
    /// the main cases, it opens:
    ///
    /// - at the row's checkpoint, if `adopt_checkpoints` is set and the sink has not started the shard or its
    ///   ancestors;
    /// - at the initial position, if that is the same in every run;
    /// - with `latest` or `ago`, back at the time from which an earlier run started reading
    ///   (`StartReason::BackToOriginalStart`), so that the sink misses no record since then;
    /// - otherwise at the row's checkpoint, or at the initial position if there is no checkpoint.
    fn initial_point(
        self,
        ShardStartContext {
            initial, initial_kind, adopts_checkpoints, was_finished, lineage_start, earlier_start, ..
        }: &ShardStartContext,
    ) -> (Checkpoint, StartReason) {
        use Checkpoint::{After, At, ShardEnd, Since};
        let adopts_checkpoints = *adopts_checkpoints && self.sink.started_at.or(*lineage_start).is_none();
        // A run stores its own start before it asks the sink about the ancestors, and may end in between.
        match (self.checkpoint, *initial_kind, self.started_at().into_iter().chain(*lineage_start).min()) {
            // The shard was finished, and a run without `adopt_checkpoints` has reopened it.
            (Some(Since(_) | At(_)), ..) if adopts_checkpoints && *was_finished => {
                (ShardEnd, StartReason::AdoptedCheckpoint)
            }
            (Some(row), ..) if adopts_checkpoints => (row.clone(), StartReason::AdoptedCheckpoint),
            // A run with a different initial position left this time in the row, so use the lineage's earlier start.
            (Some(Since(time)), InitialKind::Fixed, Some(start)) if lineage_start.is_some_and(|it| it < *time) => {
                (Since(start), StartReason::BackToOriginalStart)
            }
            (Some(row @ (Since(_) | At(_))), InitialKind::Fixed, _) => (row.clone(), StartReason::Checkpoint),
            (_, InitialKind::Fixed, _) => (initial.clone(), StartReason::InitialPosition),
            (Some(row @ At(_)), ..) if self.started_at().is_some() => (row.clone(), StartReason::Checkpoint),
            (.., Some(started_at)) => (Since(started_at), StartReason::BackToOriginalStart),
            (None | Some(Since(1..)), ..) if earlier_start.is_some() => {
                (Since(earlier_start.unwrap_or(0)), StartReason::BackToOriginalStart)
            }
            (None, ..) | (Some(After(_)), InitialKind::ChildAtLatest, _) => {
                (initial.clone(), StartReason::InitialPosition)
            }
            (Some(row @ (Since(_) | At(_) | After(_) | ShardEnd)), ..) => (row.clone(), StartReason::Checkpoint),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checkpoint(text: &str) -> Option<Checkpoint> {
        if text == "end" { Some(Checkpoint::ShardEnd) } else { Checkpoint::parse(text) }
    }

    fn setup(name: &str) -> ShardStartContext {
        let (initial, initial_kind) = match name.split(' ').next().unwrap() {
            "horizon" => (Checkpoint::Since(0), InitialKind::Fixed),
            "latest" => (Checkpoint::Since(90), InitialKind::Relative),
            "passed" => (Checkpoint::ShardEnd, InitialKind::Relative),
            _ => (Checkpoint::Since(0), InitialKind::ChildAtLatest),
        };
        let (lineage_start, earlier_start) =
            (name.contains("line").then_some(3), name.contains("earlier").then_some(4));
        ShardStartContext {
            initial,
            initial_kind,
            must_store_start: initial_kind != InitialKind::Fixed,
            adopts_checkpoints: name.contains("adopts"),
            was_finished: name.contains("finished"),
            lineage_start,
            earlier_start,
        }
    }

    /// `sink` is a position and marks, separated by `|`.
    fn place(row: &str, marks: &Marks, sink: &str, setup: &ShardStartContext) -> (Option<Checkpoint>, StartReason) {
        let (row, (position, text)) = (checkpoint(row), sink.split_once('|').unwrap_or((sink, "")));
        let sink = SinkProgress::parse(position.parse().ok(), text);
        let (place, basis) = ProgressSources { checkpoint: row.as_ref(), marks, sink: &sink }.decide_start(setup);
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
        let moved =
            RepositionMark { effective_from: PositionOrder { epoch: 3, delivery: 40 }, target: Checkpoint::Since(5) };
        let marks = Marks { reposition: Some(moved), ..Marks::default() };
        for (row, sink, expected, holds) in table {
            let (place, basis) = place(row, &marks, sink, &setup("horizon"));
            assert_eq!((place, basis == StartReason::Reposition), (checkpoint(expected), holds), "{row}, {sink}");
        }
    }

    // R14, Z1
    #[test]
    fn a_checkpoint_counts_for_the_one_position_that_lacks_nothing_before_it() {
        let (written, none) = (Some(PositionOrder { epoch: 3, delivery: 40 }), Some(PositionOrder::NONE));
        let without_epoch = Some(SinkProgress::parse("a.0.0.10.0".parse().ok(), "").stamp());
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
        for (settled_stamp, sink, expected) in table {
            let (place, _) = place("after 20", &Marks { settled_stamp, ..Marks::default() }, sink, &setup("horizon"));
            assert_eq!(place, checkpoint(expected), "{settled_stamp:?}, {sink}");
        }
    }

    // Z1. Release 0.2.0 could write the stamp of the sink's end next to an older checkpoint.
    #[test]
    fn the_end_in_the_sink_outranks_a_checkpoint_with_its_stamp() {
        let marks = Marks { settled_stamp: Some(PositionOrder { epoch: 3, delivery: 40 }), ..Marks::default() };
        for row in ["since 0 ms", "after 5", "after 20", "end"] {
            let (place, _) = place(row, &marks, "a.3.40.10.0|end/1 3.40 -", &setup("horizon"));
            assert_eq!(place, checkpoint("end"), "{row}");
        }
    }

    // Z1
    #[test]
    fn an_empty_sink_does_not_begin_at_a_checkpoint_up_to_which_a_sink_has_written() {
        let table = [
            ("horizon adopts", "after 20", StartReason::LostRows),
            ("latest adopts", "end", StartReason::LostRows),
            ("latest", "after 20", StartReason::LostRows),
            ("horizon adopts", "at 10", StartReason::AdoptedCheckpoint),
            ("horizon", "after 20", StartReason::InitialPosition),
        ];
        let written = Marks { settled_stamp: Some(PositionOrder { epoch: 3, delivery: 40 }), ..Marks::default() };
        for (name, row, basis) in table {
            assert_eq!(place(row, &written, "", &setup(name)).1, basis, "{name}, {row}");
        }
    }

    // Z1
    #[test]
    fn an_empty_sink_returns_to_the_checkpoint_up_to_which_it_lacks_nothing() {
        let table = [
            ("latest", "", "after 5", StartReason::BackToOriginalStart),
            ("latest", "a.3.39.9.0", "after 9", StartReason::SinkPosition),
            ("latest adopts", "", "after 20", StartReason::LostRows),
            ("horizon", "", "since 0 ms", StartReason::InitialPosition),
        ];
        let settled_stamp = Some(PositionOrder { epoch: 3, delivery: 40 });
        let marks = Marks { settled_stamp, empty_sink_checkpoint: checkpoint("after 5"), ..Marks::default() };
        for (name, sink, expected, basis) in table {
            assert_eq!(place("after 20", &marks, sink, &setup(name)), (checkpoint(expected), basis), "{name}, {sink}");
        }
    }

    // Z1, R5
    #[test]
    fn a_shard_without_a_position_begins_where_the_sink_first_began() {
        use StartReason::{AdoptedCheckpoint, BackToOriginalStart, Checkpoint as Row, InitialPosition};
        // The setup, the row, the sink, the place, and what decides.
        let table = [
            ("horizon", "", "", "since 0 ms", InitialPosition),
            ("horizon", "at 10", "", "at 10", Row),
            ("horizon", "since 50 ms", "", "since 50 ms", Row),
            ("horizon", "since 50 ms", "|began/1 7", "since 50 ms", Row),
            ("horizon line", "since 50 ms", "", "since 3 ms", BackToOriginalStart),
            ("horizon", "after 20", "", "since 0 ms", InitialPosition),
            ("horizon", "end", "", "since 0 ms", InitialPosition),
            ("horizon", "", "|began/1 7", "since 0 ms", InitialPosition),
            ("horizon adopts", "after 20:3", "", "after 20:3", AdoptedCheckpoint),
            ("horizon adopts", "end", "", "end", AdoptedCheckpoint),
            ("horizon adopts finished", "at 10", "", "end", AdoptedCheckpoint),
            ("horizon finished", "at 10", "", "at 10", Row),
            ("horizon adopts", "", "", "since 0 ms", InitialPosition),
            ("horizon adopts", "after 20", "|began/1 0", "since 0 ms", InitialPosition),
            ("horizon adopts line", "after 20", "", "since 0 ms", InitialPosition),
            ("latest", "", "", "since 90 ms", InitialPosition),
            ("latest", "since 50 ms", "", "since 50 ms", Row),
            ("latest", "after 20", "", "after 20", Row),
            ("latest", "end", "", "end", Row),
            ("latest", "", "|began/1 7", "since 7 ms", BackToOriginalStart),
            ("latest", "since 50 ms", "|began/1 7", "since 7 ms", BackToOriginalStart),
            ("latest", "after 20", "|began/1 7", "since 7 ms", BackToOriginalStart),
            ("latest", "at 10", "|began/1 7", "at 10", Row),
            ("latest line", "at 10", "", "since 3 ms", BackToOriginalStart),
            ("latest line earlier", "", "", "since 3 ms", BackToOriginalStart),
            ("latest earlier", "", "", "since 4 ms", BackToOriginalStart),
            ("latest earlier", "after 20", "", "after 20", Row),
            ("passed", "", "", "end", InitialPosition),
            ("passed line", "", "", "since 3 ms", BackToOriginalStart),
            ("child", "after 20", "", "since 0 ms", InitialPosition),
        ];
        for (name, row, sink, expected, basis) in table {
            let found = place(row, &Marks::default(), sink, &setup(name));
            assert_eq!(found, (checkpoint(expected), basis), "{name}, {row}, {sink}");
        }
        let began = Marks { started_at: Some(6), ..Marks::default() };
        assert_eq!(place("after 20", &began, "", &setup("latest")), (checkpoint("since 6 ms"), BackToOriginalStart));
        for name in ["latest line", "horizon line"] {
            let found = place("since 6 ms", &began, "", &setup(name));
            assert_eq!(found, (checkpoint("since 3 ms"), BackToOriginalStart), "{name}");
        }
    }
}

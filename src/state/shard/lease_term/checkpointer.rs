//! What the lease row is owed in one generation of a shard: pure.
//!
//! **Leaving a shard never changes this.** Whatever is owed is written before the release, whether the shard is handed
//! over, its reader gave up or the subscription closes.

use crate::{
    position::{Checkpoint, marks::RepositionMark},
    state::progress::tracker::Watermark,
    types::sink_position::PositionOrder,
};

/// A checkpoint that says where reading begins, and not what was settled.
#[derive(Clone, Debug)]
struct FirstCheckpoint {
    checkpoint: Checkpoint,
    /// Records below this offset were read before it. A checkpoint at one of them would bring a lost position back.
    upto: u64,
    is_stored: bool,
}

/// No record follows the last one that was read until this time, in Unix milliseconds (R14).
#[derive(Clone, Copy, Debug)]
struct IdleStretch {
    until: i64,
    /// A mark with this checkpoint was sent under this lease.
    was_sent: bool,
}

/// Whether the row holds the marks that must precede the reading of this generation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum MarkDebt {
    #[default]
    None,
    Owed,
    /// A checkpoint that carries them was sent.
    Sent,
}

/// Compares what the lease row holds with what is settled, to find the next checkpoint and whether it is urgent.
#[derive(Debug, Default)]
pub(super) struct Checkpointer {
    /// What the row holds. None also while the result of a write is unknown.
    row: Option<Checkpoint>,
    beginning: Option<FirstCheckpoint>,
    /// The stored checkpoint covers every record below this offset.
    stored: u64,
    /// A commit waits until every record below this offset is covered.
    wanted: u64,
    quiet: Option<IdleStretch>,
    /// The stretch up to the stop of a bounded read (H7).
    stop: Option<IdleStretch>,
    moved: Option<RepositionMark>,
    mark_debt: MarkDebt,
}

impl Checkpointer {
    /// For a row that holds this checkpoint.
    pub(super) fn new(row: Option<Checkpoint>) -> Self {
        Self { row, ..Self::default() }
    }

    /// Begins a generation at this checkpoint.
    pub(super) fn open_at(&mut self, checkpoint: Checkpoint) {
        *self = Self::new(self.row.take());
        self.begin_at(checkpoint, 0);
    }

    /// Owes the row this checkpoint in place of any that covers only records below `upto`.
    pub(super) fn begin_at(&mut self, checkpoint: Checkpoint, upto: u64) {
        let is_stored = self.row.as_ref() == Some(&checkpoint);
        (self.beginning, self.quiet) = (Some(FirstCheckpoint { checkpoint, upto, is_stored }), None);
    }

    /// Owes the row this move, with the next checkpoint.
    pub(super) fn owe_move(&mut self, moved: RepositionMark) {
        (self.moved, self.mark_debt) = (Some(moved), MarkDebt::Owed);
    }

    /// Owes the row a checkpoint at once, for the marks that go with it.
    pub(super) fn owe_marks(&mut self) {
        self.mark_debt = MarkDebt::Owed;
    }

    /// The move that outranks older positions of the sink.
    pub(super) fn moved(&self) -> Option<&RepositionMark> {
        self.moved.as_ref()
    }

    /// Notes that the sink has this position. A move before it must not outrank a sink that is restored later.
    pub(super) fn sink_has(&mut self, position: PositionOrder) {
        self.moved.take_if(|moved| moved.effective_from <= position);
    }

    /// Notes that the sink knows this epoch. If the lease is valid all the same, its row is younger than every position
    /// of the sink, and so is a move in it (Z2).
    pub(super) fn outrank(&mut self, epoch: u64) {
        let row = self.beginning.as_ref().map(|beginning| &beginning.checkpoint);
        if let Some(moved) = self.moved.take_if(|moved| row.is_some_and(|row| moved.has_no_progress(row))) {
            self.owe_move(RepositionMark {
                effective_from: PositionOrder::first_in_epoch(epoch.saturating_add(1)),
                ..moved
            });
        }
    }

    /// Owes the row the place that the sink has decided, before anything is read. `moved` is the move that still holds.
    pub(super) fn resume(&mut self, place: Option<Checkpoint>, moved: Option<RepositionMark>) {
        self.moved = moved;
        let begun = self.beginning.as_ref().map(|beginning| &beginning.checkpoint);
        if let Some(place) = place.filter(|place| Some(place) != begun) {
            self.begin_at(place, 0);
        }
    }

    /// The checkpoint of the row, and the offset below which it covers every record, if it is of this generation.
    pub(super) fn row(&self) -> Option<(&Checkpoint, u64)> {
        Some((self.row.as_ref().filter(|_| self.has_begun())?, self.stored))
    }

    /// Owes the row the place of the first record, if it would otherwise name only a time (R13).
    pub(super) fn found_first(&mut self, first: Checkpoint) {
        if matches!(self.beginning, Some(FirstCheckpoint { checkpoint: Checkpoint::Since(_), .. })) {
            self.begin_at(first, 0);
        }
    }

    /// Asks for a checkpoint at once that covers every record below this offset.
    pub(super) fn want(&mut self, upto: u64) {
        self.wanted = self.wanted.max(upto);
    }

    /// The stored checkpoint covers every record below this offset.
    pub(super) fn stored(&self) -> u64 {
        self.stored
    }

    /// Whether the row holds the move and the beginning, or progress since.
    pub(super) fn has_begun(&self) -> bool {
        self.mark_debt == MarkDebt::None && self.beginning.as_ref().is_none_or(|beginning| beginning.is_stored)
    }

    /// Whether settled records are not covered yet.
    pub(super) fn has_unsaved(&self, mark: Option<&Watermark>) -> bool {
        mark.is_some_and(|mark| mark.upto > self.stored)
    }

    /// Whether somebody waits for the next write.
    pub(super) fn is_urgent(&self, mark: Option<&Watermark>) -> bool {
        !self.has_begun() || self.wanted > self.stored && self.has_unsaved(mark)
    }

    /// The checkpoint that the row is owed, and the offset below which it covers every record.
    pub(super) fn owed(&self, mark: Option<&Watermark>) -> Option<(Checkpoint, u64)> {
        if self.has_begun() && !self.has_unsaved(mark) {
            return None;
        }
        self.at(mark)
    }

    /// Whether a reader that opens at the checkpoint for this offset would get the record at this offset first.
    pub(super) fn resumes_at(&self, upto: u64) -> bool {
        self.beginning.as_ref().is_none_or(|beginning| upto >= beginning.upto)
    }

    /// The checkpoint for this watermark, and the offset below which it covers every record.
    pub(super) fn at(&self, mark: Option<&Watermark>) -> Option<(Checkpoint, u64)> {
        let upto = mark.map_or(0, |mark| mark.upto);
        let checkpoint = match self.beginning.as_ref().filter(|beginning| upto <= beginning.upto) {
            Some(beginning) => beginning.checkpoint.clone(),
            None => Checkpoint::After(mark?.number.clone()),
        };
        Some((checkpoint, upto))
    }

    /// Notes that a checkpoint was sent.
    pub(super) fn sent(&mut self) {
        // A write whose response is lost may still be applied. If the old checkpoint counted as stored, a seek back to
        // it would write nothing.
        self.row = None;
        // This write carries only the marks that are owed by now. A later debt resets the state to `Owed`, so that
        // `saved` does not count it as paid.
        if self.mark_debt == MarkDebt::Owed {
            self.mark_debt = MarkDebt::Sent;
        }
    }

    /// Notes that the row holds this checkpoint. `upto` is none if it is of an earlier generation.
    pub(super) fn saved(&mut self, checkpoint: &Checkpoint, upto: Option<u64>) {
        self.row = Some(checkpoint.clone());
        let Some(upto) = upto else { return };
        self.stored = self.stored.max(upto);
        if self.mark_debt == MarkDebt::Sent {
            self.mark_debt = MarkDebt::None;
        }
        if let Some(beginning) = &mut self.beginning {
            beginning.is_stored |=
                upto > beginning.upto || [&beginning.checkpoint, &Checkpoint::ShardEnd].contains(&checkpoint);
        }
    }

    /// Notes until when no record follows the last one that was read. None: one has followed.
    pub(super) fn set_quiet(&mut self, until: Option<i64>) {
        let was_sent = self.quiet.is_some_and(|quiet| quiet.was_sent);
        self.quiet = until.map(|until| IdleStretch { until, was_sent });
    }

    /// Notes when a bounded read has stopped after the last record that was read. None: some were not delivered.
    pub(super) fn set_stop(&mut self, time: Option<i64>) {
        self.stop = time.map(|until| IdleStretch { until, was_sent: false });
    }

    /// Whether the row covers all `read` records, and the time of the stop was not sent.
    pub(super) fn owes_stop(&self, read: u64) -> bool {
        self.stop.is_some_and(|stop| !stop.was_sent) && self.row().is_some_and(|(_, upto)| upto == read)
    }

    /// The time of the stop, for a write whose checkpoint covers all that was read.
    pub(super) fn send_stop(&mut self) -> Option<i64> {
        let stop = self.stop.as_mut()?;
        stop.was_sent = true;
        Some(stop.until)
    }

    /// The checkpoint of the row and until when no record follows it, if it covers all `read` records.
    pub(super) fn quiet(&self, read: u64) -> Option<(&Checkpoint, i64)> {
        let until = self.quiet.filter(|_| self.has_begun() && self.stored == read)?.until;
        Some((self.row.as_ref()?, until))
    }

    /// Whether no mark with the present checkpoint was sent under this lease.
    pub(super) fn owes_quiet(&self) -> bool {
        self.quiet.is_some_and(|quiet| !quiet.was_sent)
    }

    /// Notes that a mark was sent. It only saves time, so one that fails is not waited for.
    pub(super) fn quiet_sent(&mut self) {
        self.quiet = self.quiet.map(|quiet| IdleStretch { was_sent: true, ..quiet });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::extended_sequence_number::ExtendedSequenceNumber;

    fn after(index: u64) -> Checkpoint {
        Checkpoint::After(ExtendedSequenceNumber::new(index.to_string(), 0))
    }

    /// Plays steps on a row that holds `after 9`. Returns what the row is owed then.
    fn owed_after(steps: &str) -> String {
        let (mut checkpointer, mut mark) = (Checkpointer::new(Some(after(9))), None);
        for step in steps.split(' ') {
            match step {
                "resume" => checkpointer.open_at(after(9)),
                "seek" => (checkpointer.open_at(Checkpoint::Since(0)), mark = None).0,
                "first" => checkpointer.found_first(Checkpoint::At("0".into())),
                "lost" => checkpointer.begin_at(Checkpoint::Since(0), 2),
                "settle" => {
                    let upto = mark.as_ref().map_or(1, |mark: &Watermark| mark.upto + 1);
                    mark = Some(Watermark { upto, number: ExtendedSequenceNumber::new((upto - 1).to_string(), 0) });
                }
                "send" => checkpointer.sent(),
                "move" => checkpointer
                    .owe_move(RepositionMark { effective_from: PositionOrder::first_in_epoch(2), target: after(9) }),
                "late" => checkpointer.saved(&after(9), None),
                "store" => {
                    let (checkpoint, upto) = checkpointer.owed(mark.as_ref()).unwrap();
                    checkpointer.saved(&checkpoint, Some(upto));
                }
                _ => panic!("{step}"),
            }
        }
        checkpointer.owed(mark.as_ref()).map(|(checkpoint, _)| checkpoint.to_string()).unwrap_or_default()
    }

    // A3, A6, H7, R13
    #[test]
    fn the_row_is_owed_the_beginning_until_it_holds_that_or_progress() {
        let table = [
            ("resume", ""),
            ("resume first", ""),
            ("resume settle", "after 0"),
            ("resume settle store", ""),
            ("send resume", "after 9"),
            ("seek", "since 0 ms"),
            ("seek store", ""),
            ("send seek late", "since 0 ms"),
            ("seek first", "at 0"),
            ("seek store first", "at 0"),
            ("seek store first store", ""),
            ("seek settle", "after 0"),
            ("seek settle store", ""),
            ("resume move", "after 9"),
            ("resume move send store", ""),
            ("resume send move store", "after 9"),
            ("resume lost", "since 0 ms"),
            ("resume lost store settle settle", "since 0 ms"),
            ("resume lost store settle settle store", ""),
            ("resume lost settle settle settle", "after 2"),
        ];
        for (steps, owed) in table {
            assert_eq!(owed_after(steps), owed, "{steps}");
        }
    }

    // R14
    #[test]
    fn a_quiet_stretch_counts_only_once_the_row_covers_all_that_was_read() {
        let mut checkpointer = Checkpointer::new(Some(after(9)));
        checkpointer.open_at(after(9));
        checkpointer.set_quiet(Some(5));
        assert_eq!((checkpointer.quiet(0), checkpointer.quiet(1)), (Some((&after(9), 5)), None));
        checkpointer.sent();
        assert_eq!(checkpointer.quiet(0), None);
        checkpointer.saved(&after(10), Some(1));
        assert_eq!(checkpointer.quiet(1), Some((&after(10), 5)));
        checkpointer.open_at(after(10));
        assert_eq!(checkpointer.quiet(0), None);
    }
}

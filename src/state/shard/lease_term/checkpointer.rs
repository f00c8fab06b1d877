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
struct StartCheckpoint {
    checkpoint: Checkpoint,
    /// Records below this offset were read before it. A checkpoint at one of them would bring a lost position back.
    start_offset: u64,
    is_stored: bool,
}

/// No record follows the last one that was read until this time, in Unix milliseconds (R14).
#[derive(Clone, Copy, Debug)]
struct QuietPeriod {
    until: i64,
    /// A mark with this checkpoint was sent under this lease.
    was_sent: bool,
}

/// Whether the row holds the marks that must precede the reading of this generation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum MarkSyncState {
    #[default]
    Clean,
    Dirty,
    /// A checkpoint that carries them was sent.
    InFlight,
}

/// Compares what the lease row holds with what is settled, to find the next checkpoint and whether it is urgent.
#[derive(Debug, Default)]
pub(super) struct Checkpointer {
    /// What the row holds. None also while the result of a write is unknown.
    row: Option<Checkpoint>,
    start: Option<StartCheckpoint>,
    /// The stored checkpoint covers every record below this offset.
    stored_offset: u64,
    /// A commit waits until every record below this offset is covered.
    requested_offset: u64,
    quiet: Option<QuietPeriod>,
    /// The stretch up to the stop of a bounded read (H7).
    stop: Option<QuietPeriod>,
    reposition: Option<RepositionMark>,
    mark_state: MarkSyncState,
}

impl Checkpointer {
    /// For a row that holds this checkpoint.
    pub(super) fn new(row: Option<Checkpoint>) -> Self {
        Self { row, ..Self::default() }
    }

    /// Begins a generation at this checkpoint.
    pub(super) fn open_at(&mut self, checkpoint: Checkpoint) {
        *self = Self::new(self.row.take());
        self.set_start(checkpoint, 0);
    }

    /// Owes the row this checkpoint in place of any that covers only records below `upto`.
    pub(super) fn set_start(&mut self, checkpoint: Checkpoint, start_offset: u64) {
        let is_stored = self.row.as_ref() == Some(&checkpoint);
        (self.start, self.quiet) = (Some(StartCheckpoint { checkpoint, start_offset, is_stored }), None);
    }

    /// Owes the row this move, with the next checkpoint.
    pub(super) fn set_pending_reposition(&mut self, reposition: RepositionMark) {
        (self.reposition, self.mark_state) = (Some(reposition), MarkSyncState::Dirty);
    }

    /// Owes the row a checkpoint at once, for the marks that go with it.
    pub(super) fn mark_dirty(&mut self) {
        self.mark_state = MarkSyncState::Dirty;
    }

    /// The move that outranks older positions of the sink.
    pub(super) fn reposition(&self) -> Option<&RepositionMark> {
        self.reposition.as_ref()
    }

    /// Notes that the sink has this position. A move before it must not outrank a sink that is restored later.
    pub(super) fn on_sink_position(&mut self, position: PositionOrder) {
        self.reposition.take_if(|reposition| reposition.effective_from <= position);
    }

    /// Notes that the sink knows this epoch. If the lease is valid all the same, its row is younger than every position
    /// of the sink, and so is a move in it (Z2).
    pub(super) fn outrank_sink_epoch(&mut self, epoch: u64) {
        let row = self.start.as_ref().map(|start| &start.checkpoint);
        if let Some(reposition) =
            self.reposition.take_if(|reposition| row.is_some_and(|row| reposition.has_no_progress(row)))
        {
            self.set_pending_reposition(RepositionMark {
                effective_from: PositionOrder::first_in_epoch(epoch.saturating_add(1)),
                ..reposition
            });
        }
    }

    /// Owes the row the place that the sink has decided, before anything is read. `moved` is the move that still holds.
    pub(super) fn resume(&mut self, checkpoint: Option<Checkpoint>, reposition: Option<RepositionMark>) {
        self.reposition = reposition;
        let current_start = self.start.as_ref().map(|start| &start.checkpoint);
        if let Some(checkpoint) = checkpoint.filter(|checkpoint| Some(checkpoint) != current_start) {
            self.set_start(checkpoint, 0);
        }
    }

    /// The checkpoint of the row, and the offset below which it covers every record, if it is of this generation.
    pub(super) fn stored_checkpoint(&self) -> Option<(&Checkpoint, u64)> {
        Some((self.row.as_ref().filter(|_| self.is_start_stored())?, self.stored_offset))
    }

    /// Owes the row the place of the first record, if it would otherwise name only a time (R13).
    pub(super) fn on_first_record(&mut self, first: Checkpoint) {
        if matches!(self.start, Some(StartCheckpoint { checkpoint: Checkpoint::Since(_), .. })) {
            self.set_start(first, 0);
        }
    }

    /// Asks for a checkpoint at once that covers every record below this offset.
    pub(super) fn request_checkpoint(&mut self, end_offset: u64) {
        self.requested_offset = self.requested_offset.max(end_offset);
    }

    /// The stored checkpoint covers every record below this offset.
    pub(super) fn stored_offset(&self) -> u64 {
        self.stored_offset
    }

    /// Whether the row holds the move and the beginning, or progress since.
    pub(super) fn is_start_stored(&self) -> bool {
        self.mark_state == MarkSyncState::Clean && self.start.as_ref().is_none_or(|start| start.is_stored)
    }

    /// Whether settled records are not covered yet.
    pub(super) fn has_unsaved(&self, watermark: Option<&Watermark>) -> bool {
        watermark.is_some_and(|watermark| watermark.end_offset > self.stored_offset)
    }

    /// Whether somebody waits for the next write.
    pub(super) fn is_urgent(&self, watermark: Option<&Watermark>) -> bool {
        !self.is_start_stored() || self.requested_offset > self.stored_offset && self.has_unsaved(watermark)
    }

    /// The checkpoint that the row is owed, and the offset below which it covers every record.
    pub(super) fn pending_checkpoint(&self, watermark: Option<&Watermark>) -> Option<(Checkpoint, u64)> {
        if self.is_start_stored() && !self.has_unsaved(watermark) {
            return None;
        }
        self.checkpoint_at(watermark)
    }

    /// Whether a reader that opens at the checkpoint for this offset would get the record at this offset first.
    pub(super) fn resumes_at(&self, end_offset: u64) -> bool {
        self.start.as_ref().is_none_or(|start| end_offset >= start.start_offset)
    }

    /// The checkpoint for this watermark, and the offset below which it covers every record.
    pub(super) fn checkpoint_at(&self, watermark: Option<&Watermark>) -> Option<(Checkpoint, u64)> {
        let end_offset = watermark.map_or(0, |watermark| watermark.end_offset);
        let checkpoint = match self.start.as_ref().filter(|start| end_offset <= start.start_offset) {
            Some(start) => start.checkpoint.clone(),
            None => Checkpoint::After(watermark?.number.clone()),
        };
        Some((checkpoint, end_offset))
    }

    /// Notes that a checkpoint was sent.
    pub(super) fn on_save_sent(&mut self) {
        // A write whose response is lost may still be applied. If the old checkpoint counted as stored, a seek back to
        // it would write nothing.
        self.row = None;
        // This write carries only the marks that are owed by now. A later debt resets the state to `Dirty`, so that
        // `saved` does not count it as paid.
        if self.mark_state == MarkSyncState::Dirty {
            self.mark_state = MarkSyncState::InFlight;
        }
    }

    /// Notes that the row holds this checkpoint. `upto` is none if it is of an earlier generation.
    pub(super) fn on_saved(&mut self, checkpoint: &Checkpoint, end_offset: Option<u64>) {
        self.row = Some(checkpoint.clone());
        let Some(end_offset) = end_offset else { return };
        self.stored_offset = self.stored_offset.max(end_offset);
        if self.mark_state == MarkSyncState::InFlight {
            self.mark_state = MarkSyncState::Clean;
        }
        if let Some(start) = &mut self.start {
            start.is_stored |=
                end_offset > start.start_offset || [&start.checkpoint, &Checkpoint::ShardEnd].contains(&checkpoint);
        }
    }

    /// Notes until when no record follows the last one that was read. None: one has followed.
    pub(super) fn set_quiet(&mut self, until: Option<i64>) {
        let was_sent = self.quiet.is_some_and(|quiet| quiet.was_sent);
        self.quiet = until.map(|until| QuietPeriod { until, was_sent });
    }

    /// Notes when a bounded read has stopped after the last record that was read. None: some were not delivered.
    pub(super) fn set_stop(&mut self, time: Option<i64>) {
        self.stop = time.map(|until| QuietPeriod { until, was_sent: false });
    }

    /// Whether the row covers all `read` records, and the time of the stop was not sent.
    pub(super) fn has_pending_stop(&self, read_count: u64) -> bool {
        self.stop.is_some_and(|stop| !stop.was_sent)
            && self.stored_checkpoint().is_some_and(|(_, end_offset)| end_offset == read_count)
    }

    /// The time of the stop, for a write whose checkpoint covers all that was read.
    pub(super) fn mark_stop_sent(&mut self) -> Option<i64> {
        let stop = self.stop.as_mut()?;
        stop.was_sent = true;
        Some(stop.until)
    }

    /// The checkpoint of the row and until when no record follows it, if it covers all `read` records.
    pub(super) fn quiet_period(&self, read_count: u64) -> Option<(&Checkpoint, i64)> {
        let until = self.quiet.filter(|_| self.is_start_stored() && self.stored_offset == read_count)?.until;
        Some((self.row.as_ref()?, until))
    }

    /// Whether no mark with the present checkpoint was sent under this lease.
    pub(super) fn has_pending_quiet(&self) -> bool {
        self.quiet.is_some_and(|quiet| !quiet.was_sent)
    }

    /// Notes that a mark was sent. It only saves time, so one that fails is not waited for.
    pub(super) fn mark_quiet_sent(&mut self) {
        self.quiet = self.quiet.map(|quiet| QuietPeriod { was_sent: true, ..quiet });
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
                "first" => checkpointer.on_first_record(Checkpoint::At("0".into())),
                "lost" => checkpointer.set_start(Checkpoint::Since(0), 2),
                "settle" => {
                    let end_offset = mark.as_ref().map_or(1, |mark: &Watermark| mark.end_offset + 1);
                    mark = Some(Watermark {
                        end_offset,
                        number: ExtendedSequenceNumber::new((end_offset - 1).to_string(), 0),
                    });
                }
                "send" => checkpointer.on_save_sent(),
                "move" => checkpointer.set_pending_reposition(RepositionMark {
                    effective_from: PositionOrder::first_in_epoch(2),
                    target: after(9),
                }),
                "late" => checkpointer.on_saved(&after(9), None),
                "store" => {
                    let (checkpoint, end_offset) = checkpointer.pending_checkpoint(mark.as_ref()).unwrap();
                    checkpointer.on_saved(&checkpoint, Some(end_offset));
                }
                _ => panic!("{step}"),
            }
        }
        checkpointer.pending_checkpoint(mark.as_ref()).map(|(checkpoint, _)| checkpoint.to_string()).unwrap_or_default()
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
        assert_eq!((checkpointer.quiet_period(0), checkpointer.quiet_period(1)), (Some((&after(9), 5)), None));
        checkpointer.on_save_sent();
        assert_eq!(checkpointer.quiet_period(0), None);
        checkpointer.on_saved(&after(10), Some(1));
        assert_eq!(checkpointer.quiet_period(1), Some((&after(10), 5)));
        checkpointer.open_at(after(10));
        assert_eq!(checkpointer.quiet_period(0), None);
    }
}

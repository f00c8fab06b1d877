//! Tracks the pending writes to the lease row in one generation of a shard. This module does no I/O.
//!
//! **Leaving a shard never cancels a pending checkpoint.** It is written before the release, whether the shard is
//! handed over, its reader gave up, or the subscription closes.

use crate::{
    engine::state::progress::tracker::Watermark,
    position::{Checkpoint, marks::RepositionMark},
    types::{extended_sequence_number::ExtendedSequenceNumber, sink_position::PositionOrder},
};

/// A checkpoint that names the position at which reading starts, rather than a settled record.
#[derive(Clone, Debug)]
struct StartCheckpoint {
    checkpoint: Checkpoint,
    /// Records below this offset were read before this start was set. A checkpoint at any of them would restore a lost
    /// position.
    start_offset: u64,
    is_stored: bool,
}

/// A period in which no record arrived, from the last record read to `until`, in Unix milliseconds (R14).
#[derive(Clone, Copy, Debug)]
struct QuietPeriod {
    until: i64,
    /// Whether a mark for this period was sent under this lease.
    was_sent: bool,
}

/// Whether the row holds the marks that must be stored before this generation is read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum MarkSyncState {
    #[default]
    Clean,
    /// The marks have changed, and no write has carried the change yet.
    Dirty,
    /// A checkpoint write that carries the marks was sent.
    InFlight,
}

/// Compares the lease row with the settled records, to determine the next checkpoint and whether it is urgent.
#[derive(Debug, Default)]
pub(crate) struct Checkpointer {
    /// The checkpoint in the lease row. `None` if the row has no checkpoint, or while the result of a write is unknown.
    row: Option<Checkpoint>,
    start: Option<StartCheckpoint>,
    /// The stored checkpoint covers every record below this offset.
    stored_offset: u64,
    /// A commit is waiting for a checkpoint that covers every record below this offset.
    requested_offset: u64,
    quiet: Option<QuietPeriod>,
    /// The period from the last record read to the stop of a bounded read (H7).
    stop: Option<QuietPeriod>,
    reposition: Option<RepositionMark>,
    mark_state: MarkSyncState,
}

impl Checkpointer {
    pub(super) fn new(row: Option<Checkpoint>) -> Self {
        Self { row, ..Self::default() }
    }

    pub(super) fn open_at(&mut self, checkpoint: Checkpoint) {
        *self = Self::new(self.row.take());
        self.set_start(checkpoint, 0);
    }

    /// Sets the start checkpoint, which names the position at which reading starts rather than a settled record. It is
    /// written unless the row already holds it. It is used instead of any checkpoint that would cover only records
    /// below `start_offset`.
    pub(super) fn set_start(&mut self, checkpoint: Checkpoint, start_offset: u64) {
        let is_stored = self.row.as_ref() == Some(&checkpoint);
        (self.start, self.quiet) = (Some(StartCheckpoint { checkpoint, start_offset, is_stored }), None);
    }

    /// Returns the record after which this generation has started, if it is known.
    pub(crate) fn start_record(&self) -> Option<&ExtendedSequenceNumber> {
        if let Checkpoint::After(number) = &self.start.as_ref()?.checkpoint { Some(number) } else { None }
    }

    /// Schedules a reposition mark to be stored with the next checkpoint, and makes that write urgent.
    pub(super) fn set_pending_reposition(&mut self, reposition: RepositionMark) {
        (self.reposition, self.mark_state) = (Some(reposition), MarkSyncState::Dirty);
    }

    /// Makes a checkpoint write due immediately, because the marks that it carries have changed.
    pub(super) fn mark_dirty(&mut self) {
        self.mark_state = MarkSyncState::Dirty;
    }

    /// Returns the reposition mark that overrides the sink's older positions, if there is any.
    pub(super) fn reposition(&self) -> Option<&RepositionMark> {
        self.reposition.as_ref()
    }

    /// Drops the reposition mark once the sink has stored a `position` from after the reposition. Otherwise the mark
    /// would override a sink that is later restored to an older position.
    pub(super) fn on_sink_position(&mut self, position: PositionOrder) {
        self.reposition.take_if(|reposition| reposition.effective_from <= position);
    }

    /// Makes the row's reposition mark override all sink positions up to and including `epoch`, which the sink holds
    /// (Z2).
    ///
    /// The mark records a seek, a reset, or the restart after a lost checkpoint. If the lease is valid despite the
    /// sink's epoch, its row is newer than every position in the sink, and so is a reposition in the row. The mark is
    /// changed only if no record was settled since the reposition.
    pub(crate) fn outrank_sink_epoch(&mut self, epoch: u64) {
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

    /// Applies the start that was derived from the sink's position, before any record is read.
    ///
    /// A `checkpoint` of `None` keeps the current start. `reposition` is the reposition mark that still applies.
    pub(super) fn resume(&mut self, checkpoint: Option<Checkpoint>, reposition: Option<RepositionMark>) {
        self.reposition = reposition;
        let current_start = self.start.as_ref().map(|start| &start.checkpoint);
        if let Some(checkpoint) = checkpoint.filter(|checkpoint| Some(checkpoint) != current_start) {
            self.set_start(checkpoint, 0);
        }
    }

    /// Returns the row's checkpoint and the offset below which it covers every record. Returns `None` until this
    /// generation's start is stored, and while the result of a write is unknown.
    pub(super) fn stored_checkpoint(&self) -> Option<(&Checkpoint, u64)> {
        Some((self.row.as_ref().filter(|_| self.is_start_stored())?, self.stored_offset))
    }

    /// Replaces a start checkpoint that is only a time with `first`, the position of the first record read. A restart
    /// then resumes at the same record (R13).
    pub(super) fn on_first_record(&mut self, first: Checkpoint) {
        if matches!(self.start, Some(StartCheckpoint { checkpoint: Checkpoint::Since(_), .. })) {
            self.set_start(first, 0);
        }
    }

    /// Requests an immediate checkpoint that covers every record below `end_offset`.
    ///
    /// Returns whether that goes beyond all earlier requests.
    pub(crate) fn request_checkpoint(&mut self, end_offset: u64) -> bool {
        let is_new = end_offset > self.requested_offset;
        self.requested_offset = self.requested_offset.max(end_offset);
        is_new
    }

    pub(super) fn stored_offset(&self) -> u64 {
        self.stored_offset
    }

    /// Returns whether the row holds this generation's marks, and its start checkpoint or a later checkpoint.
    pub(super) fn is_start_stored(&self) -> bool {
        self.mark_state == MarkSyncState::Clean && self.start.as_ref().is_none_or(|start| start.is_stored)
    }

    pub(super) fn has_unsaved(&self, watermark: Option<&Watermark>) -> bool {
        watermark.is_some_and(|watermark| watermark.end_offset > self.stored_offset)
    }

    /// Returns whether the next write is urgent, because the start checkpoint or changed marks are not stored yet, or
    /// because a commit is waiting.
    pub(super) fn is_urgent(&self, watermark: Option<&Watermark>) -> bool {
        !self.is_start_stored() || self.requested_offset > self.stored_offset && self.has_unsaved(watermark)
    }

    /// Returns the checkpoint to write and the offset below which it covers every record, or `None` if the row is up to
    /// date.
    pub(super) fn pending_checkpoint(&self, watermark: Option<&Watermark>) -> Option<(Checkpoint, u64)> {
        if self.is_start_stored() && !self.has_unsaved(watermark) {
            return None;
        }
        self.checkpoint_at(watermark)
    }

    /// Returns whether a reader that opens at the checkpoint for `end_offset` would get the record at `end_offset`
    /// first. That is not the case if a restart at a later offset has replaced that checkpoint.
    pub(super) fn resumes_at(&self, end_offset: u64) -> bool {
        self.start.as_ref().is_none_or(|start| end_offset >= start.start_offset)
    }

    /// Returns the checkpoint to store for `watermark`, the end of the settled prefix, and the offset below which it
    /// covers every record. This is the start checkpoint until the watermark has passed the start.
    pub(super) fn checkpoint_at(&self, watermark: Option<&Watermark>) -> Option<(Checkpoint, u64)> {
        let end_offset = watermark.map_or(0, |watermark| watermark.end_offset);
        let checkpoint = match self.start.as_ref().filter(|start| end_offset <= start.start_offset) {
            Some(start) => start.checkpoint.clone(),
            None => Checkpoint::After(watermark?.number.clone()),
        };
        Some((checkpoint, end_offset))
    }

    /// Records that a checkpoint write was sent. The row's checkpoint is unknown until the write succeeds.
    pub(super) fn on_save_sent(&mut self) {
        // A write whose response is lost may still be applied. If the old checkpoint still counted as stored, a seek
        // back to it would write nothing.
        self.row = None;
        // This write carries only the marks that are pending now. A later change resets the state to `Dirty`, so that
        // `on_saved` does not treat that change as stored.
        if self.mark_state == MarkSyncState::Dirty {
            self.mark_state = MarkSyncState::InFlight;
        }
    }

    /// Records that the row holds `checkpoint`, which covers every record below `end_offset`. `end_offset` is `None` if
    /// the write was for an earlier generation.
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

    /// Sets the time, in Unix milliseconds, until which no record has arrived after the last record read (R14). `None`
    /// ends the quiet period.
    pub(crate) fn set_quiet(&mut self, until: Option<i64>) {
        let was_sent = self.quiet.is_some_and(|quiet| quiet.was_sent);
        self.quiet = until.map(|until| QuietPeriod { until, was_sent });
    }

    /// Sets the time at which a bounded read stopped, after the last record read. `None` clears the time, because some
    /// records were not delivered.
    pub(super) fn set_stop(&mut self, time: Option<i64>) {
        self.stop = time.map(|until| QuietPeriod { until, was_sent: false });
    }

    /// Returns whether the stop time of a bounded read is ready to be stored: it was not sent yet, and the row's
    /// checkpoint covers all `read_count` records that were read.
    pub(super) fn has_pending_stop(&self, read_count: u64) -> bool {
        self.stop.is_some_and(|stop| !stop.was_sent)
            && self.stored_checkpoint().is_some_and(|(_, end_offset)| end_offset == read_count)
    }

    /// Marks the stop time of a bounded read as sent, and returns it. Call this only for a write whose checkpoint
    /// covers every record that was read.
    pub(super) fn mark_stop_sent(&mut self) -> Option<i64> {
        let stop = self.stop.as_mut()?;
        stop.was_sent = true;
        Some(stop.until)
    }

    /// Returns the row's checkpoint and the time until which no record follows it. Returns `None` unless there is a
    /// quiet period and the checkpoint covers all `read_count` records that were read.
    pub(super) fn quiet_period(&self, read_count: u64) -> Option<(&Checkpoint, i64)> {
        let until = self.quiet.filter(|_| self.is_start_stored() && self.stored_offset == read_count)?.until;
        Some((self.row.as_ref()?, until))
    }

    pub(super) fn has_pending_quiet(&self) -> bool {
        self.quiet.is_some_and(|quiet| !quiet.was_sent)
    }

    /// Records that a quiet mark was sent. The mark is only an optimization, so the release does not wait for a failed
    /// write of it to be retried.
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

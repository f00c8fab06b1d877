//! Decides which marks a store call writes to the lease row.

use super::{
    checkpointer::Checkpointer, crash_search::CrashSearch, remembered_acks::RememberedAcks,
    sink_position_tracker::SinkPositionTracker,
};
use crate::{
    config::settings::Settings,
    engine::state::{
        progress::{
            ack_mark::{self, AckMarkContext},
            tracker::{RecordId, Tracker},
        },
        shard::store_op::StoreOp,
    },
    lease::{CrashMark, Held, Lease, QuietMark, StreamOrigin},
    position::{Checkpoint, marks::Marks},
    types::sink_position::PositionOrder,
};

/// What a lease term keeps only for the marks of its row.
#[derive(Debug)]
pub(crate) struct RowMarks {
    /// The row's checkpoint at the take, and the time at which an earlier bounded read had stopped there.
    inherited_stop: Option<(Checkpoint, i64)>,
    /// Stored with every checkpoint, except beside remembered acks.
    pub(crate) origin: Option<StreamOrigin>,
    /// The time of the consumer's first start. Set only while that time has yet to be stored in another shard's row
    /// (R5).
    pub(crate) first_start: Option<i64>,
    /// Whether the row may hold remembered acks or marks for a sink. If so, later writes replace the row's marks, so
    /// that no outdated mark remains.
    pub(super) had_marks: bool,
}

impl RowMarks {
    pub(super) fn new(row: &Lease, marks: Marks) -> Self {
        Self {
            inherited_stop: row.checkpoint.clone().zip(marks.stopped_at),
            origin: None,
            first_start: None,
            had_marks: ack_mark::has_ack_mark(row)
                || CrashMark::of_row(row).is_some()
                || Marks { quiet_until: None, stopped_at: None, ..marks } != Marks::default(),
        }
    }
}

/// A store call that is being sent, and the parts of the lease term that have marks.
pub(super) struct RowWrite<'a> {
    pub(super) store_op: &'a StoreOp,
    pub(super) held: &'a Held,
    /// The number of records that were read in this generation.
    pub(super) read_count: u64,
    /// Whether the lease is released after this write.
    pub(super) is_final: bool,
    pub(super) checkpointer: &'a mut Checkpointer,
    pub(super) sink: &'a SinkPositionTracker,
    pub(super) crashes: &'a mut CrashSearch,
    pub(super) acks: Option<&'a mut RememberedAcks>,
    pub(super) marks: &'a mut RowMarks,
}

impl RowWrite<'_> {
    /// Returns the text to store with the call, if any, and records in each part that its mark was sent.
    pub(super) fn into_mark(mut self, tracker: &Tracker, settings: &Settings) -> Option<QuietMark> {
        let store_op = self.store_op;
        // A quiet period is relative to the row's checkpoint. `on_save_sent` has just made that checkpoint unknown, so
        // a save carries no quiet period.
        let quiet_until = self.checkpointer.quiet_period(self.read_count).map(|(_, until)| until);
        let covered = match store_op {
            StoreOp::Save(_, end_offset) => Some(*end_offset),
            _ => self.checkpointer.stored_checkpoint().map(|(_, end_offset)| end_offset),
        };
        // The stop time asserts that no record was left unread, so store it only if the checkpoint covers every record
        // that was read.
        let stopped_at = if covered == Some(self.read_count) { self.checkpointer.mark_stop_sent() } else { None };
        // Marks name the checkpoint that they apply to, which is the checkpoint that the row has after this call.
        let row = if let StoreOp::Save(to, end_offset) = store_op {
            Some((to, *end_offset))
        } else {
            self.checkpointer.stored_checkpoint()
        };
        let next = |end_offset| PositionOrder {
            epoch: self.held.epoch,
            delivery: RecordId::new(tracker.generation(), end_offset).ordinal(),
        };
        let settled_stamp = row.and_then(|(checkpoint, end_offset)| {
            self.sink.settled_stamp(checkpoint, next(end_offset), end_offset == 0)
        });
        let (reposition, SinkPositionTracker { started_at, is_tentative, .. }) =
            (self.checkpointer.reposition().cloned(), self.sink);
        // Acks are only written together with their checkpoint, so a plain renewal leaves them in the row.
        let keeps_acks = self.acks.is_some() && *store_op == StoreOp::Renew;
        let mut marks = if settings.resumes_from_sink() {
            // `empty_sink_checkpoint` is needed only while the sink has no position.
            let empty_sink_checkpoint =
                self.sink.empty_sink_checkpoint.clone().filter(|_| self.sink.stored_position() == PositionOrder::NONE);
            Marks {
                quiet_until,
                stopped_at,
                settled_stamp,
                empty_sink_checkpoint,
                reposition,
                started_at: *started_at,
                is_tentative: *is_tentative,
            }
        } else {
            let started_at = if keeps_acks { None } else { self.marks.first_start };
            self.marks.had_marks |= started_at.is_some();
            Marks { quiet_until, stopped_at, started_at, ..Marks::default() }
        };
        // A store can replace a mark but cannot remove it. So every later write sends a mark, even if it is empty.
        // Otherwise the checkpoint would stay tentative after the sink has responded.
        self.marks.had_marks |= marks.is_tentative;
        let stores_origin = self.marks.origin.is_some() && matches!(store_op, StoreOp::Save(..));
        let replaces_marks = self.marks.had_marks && !keeps_acks || stores_origin || marks != Marks::default();
        // An earlier stop stays true while the checkpoint stands, and spares the next run a false loss (H7).
        let inherited_stop = self.marks.inherited_stop.as_ref().filter(|(at, _)| row.is_some_and(|(row, _)| row == at));
        marks.stopped_at = marks.stopped_at.max(inherited_stop.map(|(_, time)| *time));
        let mark =
            replaces_marks.then(|| QuietMark::new(self.held.epoch, row.map(|(checkpoint, _)| checkpoint), &marks));
        // A renewal without a mark leaves the row's text alone.
        let acked = row
            .filter(|_| mark.is_some() || *store_op != StoreOp::Renew)
            .and_then(|row| newest_ack_mark(row, mark.as_ref(), tracker, settings));
        if quiet_until.is_some() {
            self.checkpointer.mark_quiet_sent();
        }
        let acks = self.prepare_ack_mark(tracker, settings);
        self.complete_marks(acks, acked.or(mark), tracker)
    }

    /// Returns the text for a write: the remembered `acks` or else the `other` marks, with the origin and the crashes.
    fn complete_marks(
        &mut self,
        acks: Option<QuietMark>,
        other: Option<QuietMark>,
        tracker: &Tracker,
    ) -> Option<QuietMark> {
        if tracker.last_written().is_some() {
            self.crashes.set_probe(None);
        }
        let crashes = self.crashes.mark().filter(|_| !self.store_op.ends_shard());
        // The row has a single text for marks, so the acks replace the other marks. A sink's marks are never lost this
        // way, because no acks are remembered with a sink that stores positions.
        if let Some(acks) = acks {
            return Some(crashes.map(|crashes| crashes.add_to_acks(&acks)).unwrap_or(acks));
        }
        let marks = crashes.into_iter().fold(other?, |other, crashes| crashes.add_to(other));
        Some(self.marks.origin.iter().fold(marks, |other, origin| origin.add_to(other)))
    }

    /// Returns the `acks/1` mark for a checkpoint write, or `None` if this is another call or there are no
    /// settled records to list after its checkpoint.
    fn prepare_ack_mark(&mut self, tracker: &Tracker, settings: &Settings) -> Option<QuietMark> {
        let StoreOp::Save(checkpoint, end_offset) = self.store_op else { return None };
        let mark_context = AckMarkContext { shard: &self.held.key.shard, checkpoint, aggregates: settings.aggregates };
        let acks = self.acks.as_mut()?;
        let reserved = self.crashes.mark().map_or(0, |crashes| crashes.add_to_acks(&"".into()).as_str().len());
        let mark = acks.prepare_mark((mark_context, self.held.epoch), tracker, self.is_final, reserved)?;
        self.marks.had_marks = true;
        self.checkpointer.resumes_at(*end_offset).then_some(mark)
    }
}

/// Returns the `acked/1` mark for a checkpoint at a record that was not acknowledged, such as a dead letter. Without
/// the mark, the next owner would take that record for its probe (A18).
fn newest_ack_mark(
    (checkpoint, end_offset): (&Checkpoint, u64),
    other: Option<&QuietMark>,
    tracker: &Tracker,
    settings: &Settings,
) -> Option<QuietMark> {
    let Checkpoint::After(own) = checkpoint else { return None };
    if tracker.acked_count() > end_offset || !settings.retries.has_attempt_limit() || settings.resumes_from_sink() {
        return None;
    }
    QuietMark::acked(&tracker.newest_ack().filter(|newest| newest != own)?, checkpoint, other)
}

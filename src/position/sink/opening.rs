//! What the two records of progress are owed once the place of a shard is decided (Z1).

use super::{
    place::{Basis, InitialKind, Records, Setup},
    progress::Note,
};
use crate::{
    position::{Checkpoint, marks::Move},
    types::{
        id::ShardId,
        sink_position::{PositionOrder, SinkPosition},
    },
};

/// Where a shard opens, and why.
#[derive(Debug)]
pub(crate) struct Opening<'a> {
    pub(crate) records: Records<'a>,
    pub(crate) setup: Setup,
    pub(crate) place: Checkpoint,
    pub(crate) basis: Basis,
}

/// What the lease row is owed.
#[derive(Debug)]
pub(crate) struct Resumption {
    /// None if the row stays as it is for now.
    pub(crate) place: Option<Checkpoint>,
    /// The row holds a checkpoint that this sink has never reached.
    pub(crate) is_row_foreign: bool,
    /// The stamp of the sink's position.
    pub(crate) stamp: PositionOrder,
    /// The last repositioning of the shard, if it still holds.
    pub(crate) moved: Option<Move>,
    /// See [`Marks::began`](crate::position::marks::Marks::began).
    pub(crate) began: Option<i64>,
    /// See [`Marks::empty_front`](crate::position::marks::Marks::empty_front).
    pub(crate) empty_front: Option<Checkpoint>,
}

impl<'a> Opening<'a> {
    pub(crate) fn new(records: Records<'a>, setup: Setup) -> Self {
        let (place, basis) = records.place(&setup);
        Self { records, setup, place, basis }
    }

    /// Whether the shard begins anew, although its consumer has read it without this sink. Both records then stay as
    /// they are until a record is settled, so that `adopt_checkpoints` still works after a start that has failed.
    fn is_row_foreign(&self) -> bool {
        self.repeats_checkpoint() && self.basis != Basis::Beginning && self.records.sink.began.is_none()
    }

    /// Whether the sink has no position, and the shard opens before the place that its consumer has reached.
    pub(crate) fn repeats_checkpoint(&self) -> bool {
        let has_read = matches!(self.records.row, Some(Checkpoint::After(_) | Checkpoint::ShardEnd));
        let is_anew = match self.basis {
            Basis::Initial | Basis::Beginning => has_read || self.setup.was_finished,
            Basis::Checkpoint => !has_read && self.setup.was_finished,
            _ => false,
        };
        is_anew && !self.place.is_end()
    }

    fn began(&self) -> Option<i64> {
        self.place.time().or(self.records.began())
    }

    /// The place, if the sink has no position and nothing else would tell the next start where it began.
    fn empty_front(&self) -> Option<Checkpoint> {
        let is_unknown = self.setup.kind != InitialKind::Fixed && self.began().is_none();
        let is_needed = is_unknown && !self.setup.adopts && self.records.sink.position.is_none();
        (is_needed && !self.place.is_end()).then(|| self.place.clone())
    }

    pub(crate) fn resumption(&self) -> Resumption {
        Resumption {
            // The end goes to the row only once the sink has it.
            place: Some(self.place.clone()).filter(|place| !place.is_end() && !self.is_row_foreign()),
            is_row_foreign: self.is_row_foreign(),
            stamp: self.records.sink.stamp(),
            moved: self.records.moved().cloned(),
            began: self.began().filter(|_| self.setup.kind != InitialKind::Fixed),
            empty_front: self.empty_front(),
        }
    }

    /// What a sink of the library stores before the first record of this lease, if it has nothing of the shard yet, or
    /// does not know that the shard is of the stream that was `created` then.
    pub(crate) fn first_note(&self, shard: &ShardId, epoch: u64, created: Option<i64>) -> Option<Note> {
        let sink = self.records.sink;
        if sink.position.is_some() || sink.began.is_some() {
            let is_news = created.is_some() && (sink.created.is_none() || sink.is_of_deleted_stream);
            return is_news.then(|| Note { epoch, created, ..Note::default() });
        }
        let front = match &self.place {
            place if place.is_end() || self.is_row_foreign() => return None,
            // The position precedes every delivery of this lease.
            Checkpoint::After(record) if self.records.moved().is_none() => {
                Some(SinkPosition::for_delivery(shard.clone(), epoch.saturating_sub(1), 0, record.clone()))
            }
            _ => None,
        };
        Some(Note { epoch, front, began: Some(self.began().unwrap_or(0)), created, ..Note::default() })
    }
}

//! The steps of the adapters that put a shard's records in order, or store its position (A12, Z4).

use std::sync::atomic::Ordering::{Acquire, Release};

use crate::{
    state::{
        progress::{
            assignment::Assignment,
            stage::{SinkId, Stage},
            tracker::{Obstacle, Place, Reach, Ticket},
        },
        shard::inner::{GenerationOver, Shard, ShardInner},
    },
    types::sink_position::SinkPosition,
};

/// Fails unless the records of this generation can still be settled.
#[inline]
fn check(inner: &ShardInner, generation: u64) -> Result<(), GenerationOver> {
    if inner.assignment(generation) == Assignment::Revoked { Err(GenerationOver) } else { Ok(()) }
}

impl Shard {
    /// Notes that a whole record has reached a stage. Returns whether all records before it have.
    #[inline]
    pub(crate) fn arrive(&self, ticket: Ticket, stage: Stage) -> Result<bool, GenerationOver> {
        self.write(|inner| check(inner, ticket.generation()).map(|()| inner.tracker.arrive(ticket, stage)))
    }

    /// Notes that a record has to reach the stages after this one again. `is_in_sink`: a part of it is in a fold.
    pub(crate) fn set_back(&self, ticket: Ticket, to: Stage, is_in_sink: bool) {
        self.write(|inner| inner.tracker.set_back(ticket, to, is_in_sink));
    }

    /// Whether an earlier attempt of a record has reached the sink. Only the first call after that attempt says so.
    pub(crate) fn take_repeat(&self, ticket: Ticket) -> bool {
        self.write(|inner| inner.tracker.take_repeat(ticket))
    }

    /// Notes that a part was nacked.
    pub(crate) fn part_failed(&self) {
        self.failed_parts.fetch_add(1, Release);
    }

    /// Changes whenever a part has failed.
    pub(crate) fn failed_parts(&self) -> usize {
        self.failed_parts.load(Acquire)
    }

    /// The first record of this generation that is neither settled nor at this stage.
    pub(crate) fn gap(&self, generation: u64, stage: Stage) -> Result<Option<Obstacle>, GenerationOver> {
        self.write(|inner| check(inner, generation).map(|()| inner.tracker.gap(stage)))
    }

    /// See [`Tracker::reach`](crate::state::progress::tracker::Tracker::reach). Records that the sink has kept always pass.
    pub(crate) fn reach(
        &self,
        generation: u64,
        mut passes: impl FnMut(&Obstacle) -> bool,
    ) -> Result<Reach, GenerationOver> {
        self.write(|inner| {
            check(inner, generation)?;
            let is_kept = |obstacle: &Obstacle| {
                Some(obstacle.ticket) <= inner.marks.kept_by_sink && obstacle.stage == Some(Stage::SINK)
            };
            Ok(inner.tracker.reach(|obstacle| is_kept(obstacle) || passes(obstacle)))
        })
    }

    /// Notes that the sink has answered with success for all up to this record, and settles it later.
    pub(crate) fn kept_by_sink(&self, ticket: Ticket) {
        self.write(|inner| inner.marks.kept_by_sink = inner.marks.kept_by_sink.max(Some(ticket)));
    }

    /// Notes that the sink has failed records up to this one, and has written others of their batch.
    pub(crate) fn failed_in_sink(&self, ticket: Ticket) {
        self.write(|inner| inner.marks.failed_in_sink = Some(ticket));
    }

    /// Whether this is the retry of such a record. Only the first call says so.
    pub(crate) fn take_failed_in_sink(&self, ticket: Ticket) -> bool {
        self.write(|inner| inner.marks.failed_in_sink.take().is_some_and(|last| ticket <= last))
    }

    /// See [`Tracker::is_front`](crate::state::progress::tracker::Tracker::is_front).
    pub(crate) fn is_front(&self, first: Ticket, last: Ticket, records: usize) -> bool {
        self.write(|inner| inner.tracker.is_front(first, last, records))
    }

    /// If a bound has stopped the shard, admits this many more records of this generation. False if it has room anyway.
    pub(crate) fn probe(&self, generation: u64, records: usize) -> bool {
        let is_stopped = self.write(|inner| {
            let is_stopped = check(inner, generation).is_ok() && !self.takes_more(&inner.tracker);
            if is_stopped {
                inner.tracker.probe(records);
            }
            is_stopped
        });
        if is_stopped {
            self.wake();
        }
        is_stopped
    }

    /// Notes that a sink waits with its position. True if another one does, too.
    pub(crate) fn note_waiting_sink(&self, sink: SinkId) -> bool {
        self.write(|inner| {
            let [before, last] = inner.marks.waiting_sinks;
            if last != Some(sink) {
                inner.marks.waiting_sinks = [last, Some(sink)];
            }
            last != Some(sink) && before == Some(sink)
        })
    }

    /// Notes that the user took the position of a record that no resequencer has seen. True if a later record has been
    /// settled with its position.
    pub(crate) fn position_taken(&self, ticket: Ticket) -> bool {
        self.write(|inner| {
            let later = inner.marks.last_position.filter(|taken| taken.shares_generation(ticket) && ticket < *taken);
            inner.marks.last_position = inner.marks.last_position.max(Some(ticket));
            later.is_some_and(|later| inner.tracker.is_open(ticket) && !inner.tracker.is_open(later))
        })
    }

    /// Notes that the user took the position of a batch before which nothing was missing.
    pub(crate) fn exact_position_taken(&self, ticket: Ticket) {
        self.write(|inner| inner.marks.last_exact_position = inner.marks.last_exact_position.max(Some(ticket)));
    }

    pub(crate) fn last_exact_position(&self) -> Option<Ticket> {
        self.write(|inner| inner.marks.last_exact_position)
    }

    /// The position of a record that the sink is about to store, although the record itself may have no row.
    pub(crate) fn offer_position(&self, epoch: u64, place: Place) -> SinkPosition {
        self.write(|inner| inner.written(place.0));
        self.position(epoch, place)
    }

    /// The position of a record of this shard.
    pub(crate) fn position(&self, epoch: u64, (ticket, number): Place) -> SinkPosition {
        SinkPosition::for_delivery(self.id.clone(), epoch, ticket.ordinal(), number)
    }
}

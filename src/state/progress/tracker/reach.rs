//! How far the position of a sink may go, and which record is in its way (Z4).

use crate::{
    state::progress::{
        stage::{SinkId, Stage},
        tracker::ticket::Ticket,
    },
    types::extended_sequence_number::ExtendedSequenceNumber,
};

/// Why the watermark cannot pass a record.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Obstacle {
    pub(crate) ticket: Ticket,
    /// The stage of the record. None if the record is settled, and only a pin holds it.
    pub(crate) stage: Option<Stage>,
    pub(crate) is_nacked: bool,
    pub(crate) is_given_up: bool,
    /// The record was nacked at some time, so later records may have passed it.
    pub(crate) is_set_back: bool,
    pub(crate) pins: usize,
    /// The sink whose `AckSet` the record begins, if all the record's pins are of one sink.
    pub(crate) sink: Option<SinkId>,
}

/// A record, by its ticket and its number.
pub(crate) type Place = (Ticket, ExtendedSequenceNumber);

/// How far a position may go.
#[derive(Clone, Debug)]
pub(crate) struct Reach {
    /// None if the first record of the generation is in the way.
    pub(crate) last: Option<Place>,
    /// The record that follows `last`, and why the watermark cannot pass it. None if no delivered record does.
    pub(crate) obstacle: Option<Obstacle>,
}

impl Reach {
    /// What keeps a position from covering this record.
    pub(crate) fn obstacle_to(&self, ticket: Ticket) -> Option<Obstacle> {
        self.obstacle.filter(|obstacle| obstacle.ticket <= ticket)
    }
}

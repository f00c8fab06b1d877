//! A pin keeps the watermark before the first record of an `AckSet`, until that set is settled (A10).

use tokio::time::Instant;

use crate::state::progress::{stage::SinkId, tracker::ticket::Ticket};

/// The first record of an `AckSet`, and the sink that the `AckSet` belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Pin {
    pub(crate) ticket: Ticket,
    pub(crate) sink: SinkId,
}

/// The pins of one record, with its times.
#[derive(Debug)]
pub(super) struct Pins {
    pub(super) sinks: Vec<SinkId>,
    pub(super) since: Instant,
    pub(super) arrived_at: Option<i64>,
}

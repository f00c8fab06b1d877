//! A pin keeps the watermark before the first record of an `AckSet`, until that set is settled (A10).

use tokio::time::Instant;

use crate::state::progress::{stage::SinkId, tracker::record_id::RecordId};

/// The first record of an `AckSet`, and the sink that the `AckSet` belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CheckpointHold {
    pub(crate) record_id: RecordId,
    pub(crate) sink: SinkId,
}

/// The pins of one record, with its times.
#[derive(Debug)]
pub(super) struct RecordHolds {
    pub(super) sinks: Vec<SinkId>,
    pub(super) delivered_at: Instant,
    pub(super) arrived_at: Option<i64>,
}

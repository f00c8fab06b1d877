//! A checkpoint hold keeps the watermark before the first record of an `AckSet`, until that set is settled (A10).

use tokio::time::Instant;

use crate::engine::state::progress::{stage::SinkId, tracker::record_id::RecordId};

/// The hold of one `AckSet`: the set's first record in the shard, and the sink that the set belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CheckpointHold {
    pub(crate) record_id: RecordId,
    pub(crate) sink: SinkId,
}

/// All holds on one record, with the record's delivery and arrival times.
#[derive(Debug)]
pub(super) struct RecordHolds {
    pub(super) sinks: Vec<SinkId>,
    pub(super) delivered_at: Instant,
    pub(super) arrived_at: Option<i64>,
}

//! What a lease row knows besides its checkpoint (Z1, R14). [`place`](super::sink::start_point) weighs it against the sink.

use crate::{
    position::Checkpoint,
    types::sink_position::{PositionOrder, SinkPosition},
};

/// A seek, a reset, or the restart after a lost checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RepositionMark {
    /// Positions from this one on are of records that were read after the shard was repositioned.
    pub(crate) effective_from: PositionOrder,
    pub(crate) target: Checkpoint,
}

impl RepositionMark {
    /// Whether no record was settled since, in a row with this checkpoint.
    pub(crate) fn has_no_progress(&self, checkpoint: &Checkpoint) -> bool {
        *checkpoint == self.target || matches!(checkpoint, Checkpoint::Since(_) | Checkpoint::At(_))
    }

    /// A position without an epoch has no age. A sink that has only such positions must not replay at every start.
    pub(crate) fn outranks(&self, position: &SinkPosition, checkpoint: Option<&Checkpoint>) -> bool {
        if position.epoch() == 0 {
            checkpoint.is_none_or(|checkpoint| self.has_no_progress(checkpoint))
        } else {
            position.order() < self.effective_from
        }
    }
}

/// The marks of a lease row, apart from its acks. `QuietMark` is their stored text.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Marks {
    /// No record followed the checkpoint until this time, in Unix milliseconds.
    pub(crate) quiet_until: Option<i64>,
    /// A bounded read has left nothing unread before this time. It has no safety margin, so no reader opens there (H7).
    pub(crate) stopped_at: Option<i64>,
    /// A sink whose position has this stamp lacks nothing up to the checkpoint: the later records had no rows.
    pub(crate) settled_stamp: Option<PositionOrder>,
    /// An earlier checkpoint up to which a sink without a position lacks nothing. It is kept until the sink is seen to
    /// have a position, because an acknowledged record may have had no row.
    pub(crate) empty_sink_checkpoint: Option<Checkpoint>,
    pub(crate) reposition: Option<RepositionMark>,
    /// When a consumer began whose initial position counts from its first start, in Unix milliseconds.
    pub(crate) started_at: Option<i64>,
    /// The checkpoint is the time of a start that has not yet asked a sink of the user's whether it knows the shard.
    pub(crate) is_tentative: bool,
}

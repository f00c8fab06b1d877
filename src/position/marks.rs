//! What a lease row knows besides its checkpoint (Z1, R14). [`place`](super::sink::place) weighs it against the sink.

use crate::{
    position::Checkpoint,
    types::sink_position::{PositionOrder, SinkPosition},
};

/// A seek, a reset, or the restart after a lost checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Move {
    /// Positions from this one on are of records that were read after the shard was repositioned.
    pub(crate) from: PositionOrder,
    pub(crate) place: Checkpoint,
}

impl Move {
    /// Whether no record was settled since, in a row with this checkpoint.
    pub(crate) fn is_fresh(&self, row: &Checkpoint) -> bool {
        *row == self.place || matches!(row, Checkpoint::Since(_) | Checkpoint::At(_))
    }

    /// A position without an epoch has no age. A sink that has only such positions must not replay at every start.
    pub(crate) fn outranks(&self, position: &SinkPosition, row: Option<&Checkpoint>) -> bool {
        if position.epoch() == 0 { row.is_none_or(|row| self.is_fresh(row)) } else { position.order() < self.from }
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
    pub(crate) front: Option<PositionOrder>,
    /// An earlier checkpoint up to which a sink without a position lacks nothing. It is kept until the sink is seen to
    /// have a position, because an acknowledged record may have had no row.
    pub(crate) empty_front: Option<Checkpoint>,
    pub(crate) moved: Option<Move>,
    /// When a consumer began whose initial position counts from its first start, in Unix milliseconds.
    pub(crate) began: Option<i64>,
    /// The checkpoint is the time of a start that has not yet asked a sink of the user's whether it knows the shard.
    pub(crate) is_tentative: bool,
}

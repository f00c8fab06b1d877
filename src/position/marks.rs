//! The marks that a lease row stores next to its checkpoint (Z1, R14). [`start_point`](super::sink::start_point)
//! compares them with the sink's progress.

use crate::{
    position::Checkpoint,
    types::sink_position::{PositionOrder, SinkPosition},
};

/// Records that a shard was repositioned by a seek, a reset, or the restart after a lost checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RepositionMark {
    /// Sink positions at or above this order belong to records that were read after the reposition.
    pub(crate) effective_from: PositionOrder,
    pub(crate) target: Checkpoint,
}

impl RepositionMark {
    /// Returns whether no record has been settled since the reposition, given the lease row's `checkpoint`.
    pub(crate) fn has_no_progress(&self, checkpoint: &Checkpoint) -> bool {
        *checkpoint == self.target || matches!(checkpoint, Checkpoint::Since(_) | Checkpoint::At(_))
    }

    /// Returns whether this reposition takes precedence over the sink's `position`, because that position is older. If
    /// so, the shard resumes according to the seek or reset instead of after the sink's position.
    ///
    /// A position with epoch 0 was imported, so its age is unknown. It is outranked only until the row's `checkpoint`
    /// shows progress. Otherwise a sink that has only such positions would replay at every start.
    pub(crate) fn outranks(&self, position: &SinkPosition, checkpoint: Option<&Checkpoint>) -> bool {
        if position.epoch() == 0 {
            checkpoint.is_none_or(|checkpoint| self.has_no_progress(checkpoint))
        } else {
            position.order() < self.effective_from
        }
    }
}

/// The marks of a lease row, except for its remembered acks. `QuietMark` is their stored form.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Marks {
    /// No record arrived after the checkpoint until this time, in Unix milliseconds.
    pub(crate) quiet_until: Option<i64>,
    /// A bounded read has read all records before this time. It has no safety margin, so no reader opens at it (H7).
    pub(crate) stopped_at: Option<i64>,
    /// If the sink's position has this stamp, the sink is complete up to the checkpoint: the records between the
    /// position and the checkpoint produced no rows.
    pub(crate) settled_stamp: Option<PositionOrder>,
    /// An earlier checkpoint up to which a sink without a position is complete. It is kept until the sink is seen to
    /// have a position, because an acknowledged record may have produced no row.
    pub(crate) empty_sink_checkpoint: Option<Checkpoint>,
    pub(crate) reposition: Option<RepositionMark>,
    /// The time of the consumer's first start, in Unix milliseconds, if its initial position is relative to that start.
    pub(crate) started_at: Option<i64>,
    /// Whether the checkpoint is only a provisional start time, written before a custom sink was queried for the shard.
    /// It applies only if the sink has no state for the shard.
    pub(crate) is_tentative: bool,
}

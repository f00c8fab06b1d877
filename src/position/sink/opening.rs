//! Determines what to write to the lease row and to the sink once a shard's start position is decided (Z1).

use super::{
    progress::PositionUpdate,
    start_point::{ProgressSources, ShardStartContext, StartReason},
};
use crate::{
    position::{Checkpoint, marks::RepositionMark},
    types::{
        id::ShardId,
        sink_position::{PositionOrder, SinkPosition},
    },
};

#[derive(Debug)]
pub(crate) struct OpeningDecision<'a> {
    pub(crate) sources: ProgressSources<'a>,
    pub(crate) context: ShardStartContext,
    pub(crate) start: Checkpoint,
    pub(crate) reason: StartReason,
}

/// The changes to make to the lease row when a shard resumes from a sink.
#[derive(Debug)]
pub(crate) struct ResumeLeaseUpdate {
    /// The new checkpoint, or `None` to leave the row's checkpoint unchanged for now.
    pub(crate) checkpoint: Option<Checkpoint>,
    pub(crate) stamp: PositionOrder,
    /// The shard's last reposition, unless the sink has a newer position.
    pub(crate) reposition: Option<RepositionMark>,
    /// See [`Marks::started_at`](crate::position::marks::Marks::started_at).
    pub(crate) started_at: Option<i64>,
    /// See [`Marks::empty_sink_checkpoint`](crate::position::marks::Marks::empty_sink_checkpoint).
    pub(crate) empty_sink_checkpoint: Option<Checkpoint>,
}

impl<'a> OpeningDecision<'a> {
    pub(crate) fn new(sources: ProgressSources<'a>, context: ShardStartContext) -> Self {
        let (start, reason) = sources.decide_start(&context);
        Self { sources, context, start, reason }
    }

    /// Returns whether the shard starts over, although the consumer has already read it without this sink. The lease
    /// row is then "foreign": its checkpoint comes from reading that this sink took no part in.
    ///
    /// The lease row and the sink are then left unchanged until a record is settled, so that `adopt_checkpoints` still
    /// works after a failed start.
    pub(crate) fn is_row_foreign(&self) -> bool {
        self.starts_before_checkpoint()
            && self.reason != StartReason::BackToOriginalStart
            && self.sources.sink.started_at.is_none()
    }

    /// Returns whether the sink has no position, and the shard opens before the point that the consumer has already
    /// reached. The sink may then receive records that the consumer has already processed, so the reader logs a
    /// warning.
    pub(crate) fn starts_before_checkpoint(&self) -> bool {
        let has_read = matches!(self.sources.checkpoint, Some(Checkpoint::After(_) | Checkpoint::ShardEnd));
        let starts_over = match self.reason {
            StartReason::InitialPosition | StartReason::BackToOriginalStart => has_read || self.context.was_finished,
            StartReason::Checkpoint => !has_read && self.context.was_finished,
            _ => false,
        };
        starts_over && !self.start.is_end()
    }

    fn started_at(&self) -> Option<i64> {
        self.start.time().or(self.sources.started_at())
    }

    /// Returns the start checkpoint to remember in the lease row, if the sink has no position and the next run could
    /// not otherwise determine where this run started. That is the case for an initial position of `latest` or `ago`
    /// when no start time is known and checkpoints are not adopted. If the sink is still empty at the next run,
    /// although the row shows that it has written rows, the shard reopens at this checkpoint.
    fn empty_sink_checkpoint(&self) -> Option<Checkpoint> {
        let is_unknown = self.context.must_store_start && self.started_at().is_none();
        let is_needed = is_unknown && !self.context.adopts_checkpoints && self.sources.sink.position.is_none();
        (is_needed && !self.start.is_end()).then(|| self.start.clone())
    }

    /// Returns the checkpoint and the marks that the lease row must store, now that the sink has been consulted and the
    /// shard's start is decided. The row keeps its checkpoint for now if the shard opens at its end, or if the consumer
    /// reached that checkpoint without this sink (`is_row_foreign`).
    pub(crate) fn lease_update(&self) -> ResumeLeaseUpdate {
        // A stored start stays under `horizon` too, because a child whose row has a later one may not have opened yet.
        let stores_start = self.context.must_store_start || self.sources.marks.started_at.is_some();
        ResumeLeaseUpdate {
            // `ShardEnd` is written to the row only after the sink has stored the end.
            checkpoint: Some(self.start.clone()).filter(|start| !start.is_end() && !self.is_row_foreign()),
            stamp: self.sources.sink.stamp(),
            reposition: self.sources.reposition().cloned(),
            started_at: self.started_at().filter(|_| stores_start),
            empty_sink_checkpoint: self.empty_sink_checkpoint(),
        }
    }

    /// Returns the update that a built-in sink must store before the first record of this lease, or `None` if it needs
    /// no update.
    ///
    /// If the sink has no progress for the shard, the update records where the shard starts. Otherwise it only records
    /// `stream_created`, if the sink has no creation time or has that of a deleted stream.
    pub(crate) fn initial_position_update(
        &self,
        shard: &ShardId,
        epoch: u64,
        stream_created: Option<i64>,
    ) -> Option<PositionUpdate> {
        let sink = self.sources.sink;
        if sink.position.is_some() || sink.started_at.is_some() {
            let needs_update = stream_created.is_some() && (sink.stream_created.is_none() || sink.is_of_deleted_stream);
            return needs_update.then(|| PositionUpdate { epoch, stream_created, ..PositionUpdate::default() });
        }
        let settled_position = match &self.start {
            start if start.is_end() || self.is_row_foreign() => return None,
            // Use the previous epoch, so that this position orders before every delivery of this lease.
            Checkpoint::After(record) if self.sources.reposition().is_none() => {
                Some(SinkPosition::for_delivery(shard.clone(), epoch.saturating_sub(1), 0, record.clone()))
            }
            _ => None,
        };
        Some(PositionUpdate {
            epoch,
            settled_position,
            started_at: Some(self.started_at().unwrap_or(0)),
            stream_created,
            ..PositionUpdate::default()
        })
    }
}

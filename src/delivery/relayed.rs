//! What a publishing sink may know of the deliveries whose ackers it holds (P6).

use std::sync::{Arc, Weak};

use tokio::time::{Duration, Instant};

pub(crate) use crate::delivery::part_stages::PartRank;
use crate::{
    budget::WaitingBytesGuard,
    delivery::{acker::Acker, delivered_record::SplitRecord},
    lease::Lease,
    position::{Checkpoint, Origin},
    state::{context::SubscriptionContext, lifecycle::CloseCause, progress::tracker::RecordId, shard::Shard},
    types::id::{SequenceNumber, ShardId},
};

/// Identifies a *source*: one generation of one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SourceId {
    pub(crate) shard: usize,
    pub(crate) generation: u64,
}

impl SourceId {
    pub(crate) fn from_acker(acker: &Acker) -> Self {
        let key = acker.delivered.handle.key();
        Self { shard: key.shard, generation: key.record_id.generation() }
    }
}

/// Where a delivery stands in its source.
#[derive(Clone, Debug)]
pub(crate) struct SourceOffset {
    pub(crate) record_id: RecordId,
    pub(crate) rank: PartRank,
    /// Each attempt at a record is split anew. None for a whole record.
    split: Option<Weak<SplitRecord>>,
}

impl SourceOffset {
    pub(crate) fn from_acker(acker: &Acker) -> Self {
        let split = acker.split_record().map(Arc::downgrade);
        Self { record_id: acker.delivered.handle.record_id, rank: acker.rank(), split }
    }

    /// Whether both are parts of one attempt at a record.
    pub(crate) fn is_sibling_of(&self, other: &Self) -> bool {
        matches!((&self.split, &other.split), (Some(one), Some(other)) if one.ptr_eq(other))
    }
}

/// Counts bytes that wait for this delivery against the bound of its subscription (A5), until the result is dropped.
pub(crate) fn count_waiting_bytes(acker: &Acker, bytes: usize) -> WaitingBytesGuard {
    acker.delivered.handle.state.returned_bytes.track_bytes(bytes)
}

/// The pause after a nack of this delivery (A7).
pub(crate) fn redelivery_delay(acker: &Acker) -> Duration {
    acker.delivered.handle.settings().retries.backoff(acker.delivered.attempts)
}

/// What decides who sends the records of a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SourceStatus {
    pub(crate) validity: LeaseValidity,
    pub(crate) read_status: SourceReadStatus,
    pub(crate) restart_position: RestartPosition,
    /// Whether a nacked record comes again in this generation.
    pub(crate) redelivers: bool,
}

/// What has become of the lease under which the records were delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaseValidity {
    Held,
    /// Another instance may have taken the lease, or a renewal may still succeed (E3).
    Expired,
    Ended,
}

/// Whether the subscription runs, or what has ended it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SourceReadStatus {
    Running,
    /// The program or a signal has asked for a close.
    Stopped,
    /// A bounded read has delivered all its records.
    Completed,
    /// The subscription has failed or was dropped. The drop after `take` looks like that of a cancelled pipeline.
    Aborted,
}

/// Where the next start of the program reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RestartPosition {
    AtCheckpoint,
    /// The leases are in memory.
    WithoutCheckpoint,
    /// `start_at` overwrites the checkpoints (R6).
    Forced,
}

/// The lease of a source. It keeps neither the subscription nor its lease store alive.
#[derive(Clone, Debug)]
pub(crate) struct SourceLease {
    state: Weak<Shard>,
    generation: u64,
    pub(crate) shard: ShardId,
    epoch: u64,
    /// The latest record that the sink has got.
    latest: (RecordId, SequenceNumber),
}

impl SourceLease {
    pub(crate) fn from_acker(acker: &Acker) -> Self {
        let handle = &acker.delivered.handle;
        Self {
            state: Arc::downgrade(&handle.state),
            generation: handle.record_id.generation(),
            shard: handle.id().clone(),
            epoch: handle.epoch,
            latest: (handle.record_id, acker.delivered.record.sequence_number.clone()),
        }
    }

    /// Notes another record of the source.
    pub(crate) fn update_latest(&mut self, acker: &Acker) {
        let record_id = acker.delivered.handle.record_id;
        if record_id > self.latest.0 {
            self.latest = (record_id, acker.delivered.record.sequence_number.clone());
        }
    }

    /// Whether the row shows a later owner that works on the records of this source. One that is past them may have
    /// skipped them, as with `start_at`.
    pub(crate) fn has_successor_in(&self, row: &Lease) -> bool {
        let origin = row.checkpoint.as_ref().map(Checkpoint::origin);
        let checkpoint = origin.as_ref().and_then(Origin::record);
        let Some(checkpoint) = checkpoint.map(SequenceNumber::as_str) else { return false };
        // The other reader's order of delivery is not known here, so this relies on the numbers of records growing.
        let latest = self.latest.1.as_str();
        row.epoch > self.epoch && (checkpoint.len(), checkpoint) <= (latest.len(), latest)
    }

    /// Whether the subscription or any of its deliveries of this shard still exists.
    pub(crate) fn is_alive(&self) -> bool {
        self.state.strong_count() > 0
    }

    pub(crate) fn subscription(&self) -> Option<Arc<SubscriptionContext>> {
        Some(Arc::clone(&self.state.upgrade()?.context))
    }

    /// Whether this record is settled. The end of its generation does not settle it.
    pub(crate) fn is_settled(&self, record_id: RecordId) -> bool {
        // In this order: the generation may end between the two questions.
        self.state
            .upgrade()
            .is_some_and(|shard| !shard.is_open(record_id) && shard.assignment(self.generation).allows_delivery())
    }

    pub(crate) fn status(&self, now: Instant) -> Option<SourceStatus> {
        let shard = self.state.upgrade()?;
        let context = &shard.context;
        let lifecycle = &context.lifecycle;
        // The course is read last, so that a lease which a close has released does not seem to be handed over.
        let redelivers = shard.assignment(self.generation).allows_delivery();
        let validity = match shard.view().held_until(self.epoch) {
            Some(_) if !lifecycle.can_settle() => LeaseValidity::Ended,
            Some(until) if now < until => LeaseValidity::Held,
            Some(_) => LeaseValidity::Expired,
            None => LeaseValidity::Ended,
        };
        let read_status = match lifecycle.cause() {
            None => SourceReadStatus::Running,
            Some(CloseCause::Request | CloseCause::Signal) => SourceReadStatus::Stopped,
            Some(_) if lifecycle.close_request().is_some_and(|request| request.is_signal) => SourceReadStatus::Stopped,
            Some(CloseCause::ReachedStop) => SourceReadStatus::Completed,
            Some(_) => SourceReadStatus::Aborted,
        };
        let restart_position = if context.settings.start_at.is_some() {
            RestartPosition::Forced
        } else if context.has_leases_in_memory() {
            RestartPosition::WithoutCheckpoint
        } else {
            RestartPosition::AtCheckpoint
        };
        Some(SourceStatus { validity, read_status, restart_position, redelivers })
    }
}

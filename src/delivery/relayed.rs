//! A publishing sink's view of the deliveries whose ackers it holds, which it needs in order to relay their records
//! (P6).

use std::sync::{Arc, Weak};

use tokio::time::{Duration, Instant};

pub(crate) use crate::delivery::{open_read::OpenReadGuard, part_stages::PartRank};
use crate::{
    delivery::{acker::Acker, delivered_record::SplitRecord},
    engine::{
        budget::WaitingBytesGuard,
        state::{context::SubscriptionContext, lifecycle::CloseCause, progress::tracker::RecordId, shard::Shard},
    },
    lease::Lease,
    position::{Checkpoint, Origin},
    types::id::{SequenceNumber, ShardId},
};

/// Identifies a *source* of relayed records: one generation of one shard.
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

/// The position of a delivery within its source.
#[derive(Clone, Debug)]
pub(crate) struct SourceOffset {
    pub(crate) record_id: RecordId,
    pub(crate) rank: PartRank,
    /// The split record that this part belongs to, or `None` for a whole record. A record is split again in each
    /// attempt, so the pointer also identifies the attempt.
    split: Option<Weak<SplitRecord>>,
}

impl SourceOffset {
    pub(crate) fn from_acker(acker: &Acker) -> Self {
        let split = acker.split_record().map(Arc::downgrade);
        Self { record_id: acker.delivered.handle.record_id, rank: acker.rank(), split }
    }

    /// Returns `true` if both deliveries are parts of the same record and the same attempt.
    pub(crate) fn is_sibling_of(&self, other: &Self) -> bool {
        matches!((&self.split, &other.split), (Some(one), Some(other)) if one.ptr_eq(other))
    }
}

/// Counts `bytes` towards the limit on waiting records in the acker's subscription (A5), until the returned guard is
/// dropped.
pub(crate) fn count_waiting_bytes(acker: &Acker, bytes: usize) -> WaitingBytesGuard {
    acker.delivered.handle.state.returned_bytes.track_bytes(bytes)
}

/// Keeps the acker's subscription from ending until the guard is dropped, if it is a bounded read (B6).
#[inline]
pub(crate) fn keep_read_open(acker: &Acker) -> Option<OpenReadGuard> {
    OpenReadGuard::for_shard(&acker.delivered.handle)
}

/// Returns the backoff that would follow a nack of this delivery (A7).
pub(crate) fn redelivery_delay(acker: &Acker) -> Duration {
    acker.delivered.handle.settings().retries.backoff(acker.delivered.attempts)
}

/// The state of a source, from which the publishing sink decides whether to send its records or leave them to another
/// reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SourceStatus {
    pub(crate) validity: LeaseValidity,
    pub(crate) read_status: SourceReadStatus,
    pub(crate) restart_position: RestartPosition,
    /// Whether a nacked record would be redelivered in this generation.
    pub(crate) redelivers: bool,
}

/// The state of the lease under which the records were delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaseValidity {
    Held,
    /// The lease has expired. Another instance may have taken it, or a renewal may still succeed (E3).
    Expired,
    /// This instance has released or lost the lease, or its subscription cannot settle records any more.
    Ended,
}

/// Whether the subscription is running, or why it has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SourceReadStatus {
    Running,
    /// The program or a signal has requested a close.
    Stopped,
    /// A bounded read has delivered all its records.
    Completed,
    /// The subscription has failed or was dropped. A drop after `take` is indistinguishable from the drop of a
    /// cancelled pipeline.
    Aborted,
}

/// Where the program resumes reading after a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RestartPosition {
    AtCheckpoint,
    /// The leases are kept in memory, so no checkpoint survives a restart.
    WithoutCheckpoint,
    /// `start_at` overwrites the checkpoints (R6).
    AtConfiguredStart,
}

/// A weak handle to the lease of a source. It keeps neither the subscription nor its lease store alive.
#[derive(Clone, Debug)]
pub(crate) struct SourceLease {
    state: Weak<Shard>,
    generation: u64,
    pub(crate) shard: ShardId,
    epoch: u64,
    /// The latest record of this source that the sink has received.
    latest: (RecordId, SequenceNumber),
}

impl SourceLease {
    /// A publishing sink keeps this `SourceLease` to check later whether this instance still holds the record's shard.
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

    /// Updates `latest`, the last record that the publishing sink has received from this shard, if the acker's record
    /// comes later. `has_successor_in` compares `latest` with the checkpoint of the shard's next owner.
    pub(crate) fn update_latest(&mut self, acker: &Acker) {
        let record_id = acker.delivered.handle.record_id;
        if !record_id.is_probe() && (record_id > self.latest.0 || self.latest.0.is_probe()) {
            self.latest = (record_id, acker.delivered.record.sequence_number.clone());
        }
    }

    /// Returns `true` if the lease row shows a later owner that is working on the records of this source, which is the
    /// shard from which a publishing sink received them. The sink checks this after the lease has ended, to detect that
    /// another instance has taken over these records.
    ///
    /// An owner whose checkpoint is already past these records does not count, because it may have skipped them, for
    /// example with `start_at`.
    pub(crate) fn has_successor_in(&self, row: &Lease) -> bool {
        let origin = row.checkpoint.as_ref().map(Checkpoint::origin);
        let checkpoint = origin.as_ref().and_then(Origin::record);
        let Some(checkpoint) = checkpoint.map(SequenceNumber::as_str) else { return false };
        // The other reader's delivery order is not available here, so this relies on sequence numbers increasing.
        let latest = self.latest.1.as_str();
        row.epoch > self.epoch && (checkpoint.len(), checkpoint) <= (latest.len(), latest)
    }

    /// Returns `true` if the subscription, or any of its deliveries from this shard, still exists.
    pub(crate) fn is_alive(&self) -> bool {
        self.state.strong_count() > 0
    }

    pub(crate) fn subscription(&self) -> Option<Arc<SubscriptionContext>> {
        Some(Arc::clone(&self.state.upgrade()?.context))
    }

    /// Returns `true` if the record is settled and this instance still delivers its generation. The end of a generation
    /// does not settle a record. A publishing sink uses this to release the records that wait behind a failed record
    /// with the same key.
    pub(crate) fn is_settled(&self, record_id: RecordId) -> bool {
        // Check the assignment last: `is_open` is also false once the generation has ended, which may happen between
        // the two checks.
        self.state
            .upgrade()
            .is_some_and(|shard| !shard.is_open(record_id) && shard.assignment(self.generation).allows_delivery())
    }

    /// Returns a snapshot of the source's lease and subscription at `now`, or `None` if the shard's state has been
    /// dropped. The publishing sink decides from this snapshot whether to send the shard's records or leave them to
    /// another reader.
    pub(crate) fn status(&self, now: Instant) -> Option<SourceStatus> {
        let shard = self.state.upgrade()?;
        let context = &shard.context;
        let lifecycle = &context.lifecycle;
        // Read the close cause last, so that a lease released by a close is not mistaken for a hand-over.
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
            RestartPosition::AtConfiguredStart
        } else if context.has_leases_in_memory() {
            RestartPosition::WithoutCheckpoint
        } else {
            RestartPosition::AtCheckpoint
        };
        Some(SourceStatus { validity, read_status, restart_position, redelivers })
    }
}

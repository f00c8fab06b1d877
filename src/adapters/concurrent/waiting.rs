//! The states of a delivery that waits in a [`KeyedExecutor`](super::KeyedExecutor): first for its key, then for a
//! slot.

use std::sync::Arc;

use crate::delivery::{
    Delivery,
    step::{Assignment, AssignmentStatus, BufferedDelivery, OutcomeWatch, ShardHandle, StepRetryState, TrackedOutcome},
};

/// Identifies the key queue that a delivery keeps busy until the queue is released. `None` for a delivery without a
/// key.
pub(crate) type BusyQueue = Option<Arc<TrackedOutcome>>;

/// Returns whether a delivery of `shard` that arrives now is an *orphan*: it arrives after its subscription has ended,
/// for example out of a `collect`. No next owner is waiting for an orphan, so its future runs no matter how long it has
/// to wait.
#[inline]
pub(super) fn is_orphan(shard: &ShardHandle) -> bool {
    !shard.is_running() && (!shard.can_settle() || shard.assignment() == Assignment::BoundedReadEnded)
}

/// An entry of a key queue. Dropping it nacks its delivery.
pub(super) enum KeyWaiter<T> {
    /// A waiting delivery, which counts against `max_buffered_bytes` while it waits.
    Delivery { buffered: BufferedDelivery<T>, is_orphan: bool },
    /// Keeps the queue position of a part that was nacked.
    Placeholder(Arc<TrackedOutcome>),
}

impl<T> KeyWaiter<T> {
    pub(super) fn has_failed_sibling(&self) -> bool {
        let Self::Delivery { buffered, .. } = self else { return false };
        buffered.delivery.as_ref().is_some_and(Delivery::is_abandoned_part)
    }

    /// If another part of this delivery's record has failed, nacks the delivery and replaces it with a placeholder. The
    /// placeholder tracks the record's outcome, so that later records in `queue` cannot overtake the redelivery.
    pub(super) fn nack_if_sibling_failed(&mut self, watch: &OutcomeWatch, queue: u64) {
        if let Self::Delivery { buffered, .. } = self
            && let Some(delivery) = &mut buffered.delivery
            && delivery.is_abandoned_part()
        {
            *self = Self::Placeholder(delivery.track_outcome(watch, queue));
        }
    }
}

/// How a delivery relates to the key queues when its future starts.
pub(in crate::adapters) enum StartKind {
    Keyless,
    /// The delivery's first future. The delivery has made the key queue with this ID busy.
    InQueue(u64),
    /// A retry, for which the key queue has stayed busy.
    Retry(Box<StepRetryState>, BusyQueue),
}

/// A delivery that waits only for a slot. Dropping it nacks the delivery.
pub(super) struct SlotWaiter<T> {
    pub(super) buffered: BufferedDelivery<T>,
    pub(super) start_kind: StartKind,
    pub(super) is_orphan: bool,
}

impl<T> SlotWaiter<T> {
    #[inline]
    pub(super) fn new(delivery: Delivery<T>, start_kind: StartKind) -> Self {
        Self { is_orphan: is_orphan(delivery.handle()), buffered: BufferedDelivery::new(delivery), start_kind }
    }

    /// Returns whether the delivery should stay queued, rather than be nacked, because its shard is paused or its lease
    /// is in doubt. This applies to deliveries without a key, since nothing else would keep the shard's later records
    /// behind them.
    pub(super) fn waits_out_suspension(&self, status: AssignmentStatus) -> bool {
        status.is_suspended
            && status.assignment.allows_new_work()
            && matches!(self.start_kind, StartKind::Keyless)
            && !self.is_orphan
    }
}

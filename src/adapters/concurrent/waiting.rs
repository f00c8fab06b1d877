//! A delivery that waits in a [`KeyedExecutor`](super::KeyedExecutor): first for its key, then for a slot.

use std::sync::Arc;

use crate::delivery::{
    Delivery,
    step::{Assignment, AssignmentStatus, BufferedDelivery, OutcomeWatch, ShardHandle, StepRetryState, TrackedOutcome},
};

/// The queue that a delivery keeps busy until it is released. None without a key.
pub(crate) type BusyQueue = Option<Arc<TrackedOutcome>>;

/// Whether a delivery comes after the end of its subscription, for example out of a `collect`. No next owner waits for
/// such an *orphan*, so its future runs however long it has to wait.
#[inline]
pub(super) fn is_orphan(shard: &ShardHandle) -> bool {
    !shard.is_running() && (!shard.can_settle() || shard.assignment() == Assignment::Finishing)
}

/// What waits for its key. Dropping it nacks its delivery.
pub(super) enum KeyWaiter<T> {
    /// A waiting delivery, which counts against `max_buffered_bytes` meanwhile.
    Delivery { buffered: BufferedDelivery<T>, is_orphan: bool },
    /// The place of a part that was nacked.
    Placeholder(Arc<TrackedOutcome>),
}

impl<T> KeyWaiter<T> {
    /// Whether this is a part of a record that has failed.
    pub(super) fn has_failed_sibling(&self) -> bool {
        let Self::Delivery { buffered, .. } = self else { return false };
        buffered.delivery.as_ref().is_some_and(Delivery::has_failed_sibling)
    }

    pub(super) fn nack_if_sibling_failed(&mut self, watch: &OutcomeWatch, queue: u64) {
        if let Self::Delivery { buffered, .. } = self
            && let Some(delivery) = &mut buffered.delivery
            && delivery.has_failed_sibling()
        {
            *self = Self::Placeholder(delivery.track_outcome(watch, queue));
        }
    }
}

/// What a delivery has to do with the queues, when its future starts.
pub(super) enum StartKind {
    Keyless,
    /// The first future of the delivery, which has made this queue busy.
    InQueue(u64),
    /// A retry, for which the queue has stayed busy.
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

    /// Whether the delivery keeps its place while its shard is paused or its lease is in doubt. Without a key, nothing
    /// else would keep the later records of its shard behind it.
    pub(super) fn waits_out_suspension(&self, status: AssignmentStatus) -> bool {
        status.is_suspended
            && status.assignment.allows_new_work()
            && matches!(self.start_kind, StartKind::Keyless)
            && !self.is_orphan
    }
}

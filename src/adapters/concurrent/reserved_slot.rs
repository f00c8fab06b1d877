//! Decides when to warn that a step with few slots keeps its last slot reserved although items are waiting (B10). The
//! logic is pure: callers pass the time in.

use tokio::time::{Duration, Instant};

/// With fewer slots than this, the reserved slot costs a busy shard more than an eighth of its throughput.
pub(super) const WARN_BELOW_SLOTS: usize = 8;

/// How long items must wait while the slot is free before the step warns. A shorter burst is not worth a warning.
const WARN_AFTER: Duration = Duration::from_secs(10);

/// A shorter period without waiting items is ignored, because a busy shard's queue empties briefly whenever its
/// backpressure is lifted.
const MIN_INTERRUPTION: Duration = Duration::from_millis(20);

/// Tracks since when items have been waiting whenever a slot was free.
#[derive(Clone, Copy, Debug)]
pub(super) enum ReservedSlotDemand {
    /// No item is known to be waiting while a slot is free.
    Idle,
    /// Items have been waiting although a slot is free.
    ItemsWaiting { since: Instant },
    /// No item has been waiting since `emptied_at`.
    QueueEmptied { since: Instant, emptied_at: Instant },
}

impl ReservedSlotDemand {
    /// Records that a slot stays free. `has_waiting` says whether items are waiting for a slot. If they are, the slot
    /// is being reserved for other shards, and the step warns once that has lasted for `WARN_AFTER`.
    pub(super) fn on_slot_unused(&mut self, has_waiting: bool, now: impl FnOnce() -> Instant) {
        match *self {
            Self::Idle if has_waiting => *self = Self::ItemsWaiting { since: now() },
            Self::ItemsWaiting { since } if !has_waiting => *self = Self::QueueEmptied { since, emptied_at: now() },
            _ => {}
        }
    }

    /// Records that an item starts to wait, or that all slots are taken, for the warning that items wait while a
    /// reserved slot stays free. This ends an interruption, in which no item was waiting: the time until the warning
    /// keeps counting if the interruption was brief, and is otherwise reset.
    #[inline]
    pub(super) fn on_demand(&mut self, now: impl FnOnce() -> Instant) {
        if let Self::QueueEmptied { since, emptied_at } = *self {
            *self = if now() - emptied_at < MIN_INTERRUPTION { Self::ItemsWaiting { since } } else { Self::Idle };
        }
    }

    /// Returns whether items have been waiting despite a free slot for at least [`WARN_AFTER`].
    #[inline]
    pub(super) fn should_warn(&self, now: impl FnOnce() -> Instant) -> bool {
        matches!(self, Self::ItemsWaiting { since } if now() - *since >= WARN_AFTER)
    }
}

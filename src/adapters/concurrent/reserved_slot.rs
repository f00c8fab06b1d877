//! When to warn that a small step keeps its last slot free although items wait (B10): pure, with the time passed in.

use tokio::time::{Duration, Instant};

/// With fewer slots than this, the kept one costs a busy shard more than an eighth of its rate.
pub(super) const WARN_BELOW_SLOTS: usize = 8;

/// A burst that is over sooner is worth no warning.
const WARN_AFTER: Duration = Duration::from_secs(10);

/// The queue of a busy shard empties for a moment whenever its backpressure is lifted. Such a break does not count.
const MIN_INTERRUPTION: Duration = Duration::from_millis(20);

/// Whether items have waited whenever a slot was free.
#[derive(Clone, Copy, Debug)]
pub(super) enum ReservedSlotDemand {
    Idle,
    Contended {
        since: Instant,
    },
    /// No item has waited since `emptied_at`.
    Interrupted {
        since: Instant,
        emptied_at: Instant,
    },
}

impl ReservedSlotDemand {
    /// Notes that a slot stays free, and whether items wait for it.
    pub(super) fn on_slot_unused(&mut self, has_waiting: bool, now: impl FnOnce() -> Instant) {
        match *self {
            Self::Idle if has_waiting => *self = Self::Contended { since: now() },
            Self::Contended { since } if !has_waiting => *self = Self::Interrupted { since, emptied_at: now() },
            _ => {}
        }
    }

    /// Notes that an item begins to wait, or that all slots are taken.
    #[inline]
    pub(super) fn on_demand(&mut self, now: impl FnOnce() -> Instant) {
        if let Self::Interrupted { since, emptied_at } = *self {
            *self = if now() - emptied_at < MIN_INTERRUPTION { Self::Contended { since } } else { Self::Idle };
        }
    }

    #[inline]
    pub(super) fn should_warn(&self, now: impl FnOnce() -> Instant) -> bool {
        matches!(self, Self::Contended { since } if now() - *since >= WARN_AFTER)
    }
}

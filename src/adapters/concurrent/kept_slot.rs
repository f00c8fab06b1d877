//! When to warn that a small step keeps its last slot free although items wait (B10): pure, with the time passed in.

use tokio::time::{Duration, Instant};

/// With fewer slots than this, the kept one costs a busy shard more than an eighth of its rate.
pub(super) const FEW_SLOTS: usize = 8;

/// A burst that is over sooner is worth no warning.
const WARN_AFTER: Duration = Duration::from_secs(10);

/// The queue of a busy shard empties for a moment whenever its backpressure is lifted. Such a break does not count.
const SHORTEST_BREAK: Duration = Duration::from_millis(20);

/// Whether items have waited whenever a slot was free.
#[derive(Clone, Copy, Debug)]
pub(super) enum KeptSlot {
    Unwanted,
    Wanted {
        since: Instant,
    },
    /// No item has waited since `emptied_at`.
    Break {
        since: Instant,
        emptied_at: Instant,
    },
}

impl KeptSlot {
    /// Notes that a slot stays free, and whether items wait for it.
    pub(super) fn note_free(&mut self, has_waiting: bool, now: impl FnOnce() -> Instant) {
        match *self {
            Self::Unwanted if has_waiting => *self = Self::Wanted { since: now() },
            Self::Wanted { since } if !has_waiting => *self = Self::Break { since, emptied_at: now() },
            _ => {}
        }
    }

    /// Notes that an item begins to wait, or that all slots are taken.
    #[inline]
    pub(super) fn note_demand(&mut self, now: impl FnOnce() -> Instant) {
        if let Self::Break { since, emptied_at } = *self {
            *self = if now() - emptied_at < SHORTEST_BREAK { Self::Wanted { since } } else { Self::Unwanted };
        }
    }

    #[inline]
    pub(super) fn has_lasted(&self, now: impl FnOnce() -> Instant) -> bool {
        matches!(self, Self::Wanted { since } if now() - *since >= WARN_AFTER)
    }
}

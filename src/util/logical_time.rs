//! Orders deliveries and drop scopes across all subscriptions and threads, without reading a clock.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

// Relaxed accesses suffice: those of one variable follow the order in which threads hand values to each other.
static NOW: AtomicU64 = AtomicU64::new(0);

/// A point in the order of events in this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LogicalTime(u64);

impl LogicalTime {
    pub(crate) const ZERO: Self = Self(0);

    #[inline]
    pub(crate) fn now() -> Self {
        Self(NOW.load(Relaxed))
    }

    /// Returns a time that is greater than every earlier [`now`](Self::now), and not greater than any later one.
    #[inline]
    pub(crate) fn advance() -> Self {
        Self(NOW.fetch_add(1, Relaxed) + 1)
    }
}

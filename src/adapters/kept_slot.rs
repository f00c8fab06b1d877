//! When to warn that a small step keeps its last slot free although items wait (B10): pure, with the time passed in.

use tokio::time::{Duration, Instant};

/// With fewer slots than this, the kept one costs a busy shard more than an eighth of its rate.
pub(super) const FEW_SLOTS: usize = 8;

/// A burst that is over sooner is worth no warning.
const WARN_AFTER: Duration = Duration::from_secs(10);

/// Since when items have waited whenever a slot was free.
#[derive(Debug, Default)]
pub(super) struct KeptSlot(Option<Instant>);

impl KeptSlot {
    /// Notes that a slot stays free, and whether items wait for it.
    pub(super) fn note(&mut self, has_waiting: bool, now: impl FnOnce() -> Instant) {
        if has_waiting {
            self.0.get_or_insert_with(now);
        } else {
            self.0 = None;
        }
    }

    #[inline]
    pub(super) fn has_lasted(&self, now: impl FnOnce() -> Instant) -> bool {
        self.0.is_some_and(|since| now() - since >= WARN_AFTER)
    }
}

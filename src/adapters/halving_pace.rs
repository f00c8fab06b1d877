//! How fast `process` may search for a poison record (A8): pure, with the time passed in.
//!
//! If the sink is down, every half fails, and the search would call it twice for each record. Ending the search would
//! charge good records for a run of poison ones. So it only slows down, until a call succeeds.

use tokio::time::Instant;

use crate::config::timing::{HALVING_BURST, HALVING_INTERVAL};

/// The calls since the last success.
#[derive(Debug, Default)]
pub(super) struct HalvingPace {
    calls: u32,
    next_at: Option<Instant>,
}

impl HalvingPace {
    /// Admits one call, or says when to ask again.
    pub(super) fn admit(&mut self, now: Instant) -> Result<(), Instant> {
        if let Some(at) = self.next_at.filter(|at| now < *at) {
            return Err(at);
        }
        self.calls = self.calls.saturating_add(1);
        self.next_at = (self.calls >= HALVING_BURST).then_some(now + HALVING_INTERVAL);
        Ok(())
    }
}

//! Throttles the halving of failed batches (A8). The logic is pure: callers pass the time in.

use tokio::time::Instant;

use crate::config::timing::{HALVING_BURST, HALVING_INTERVAL};

/// Rate-limits the calls for halved batches once many such calls have run without a success.
///
/// If the sink is down, every half fails, and the search for a poison record would call the sink twice for each record.
/// Ending the search would make good records use attempts because of a run of poison records, so the search is only
/// slowed down.
#[derive(Debug, Default)]
pub(super) struct HalvingThrottle {
    calls: u32,
    next_at: Option<Instant>,
}

impl HalvingThrottle {
    /// Returns when the next call will be admitted, or `None` if calls are not spaced out.
    pub(super) fn next_at(&self) -> Option<Instant> {
        self.next_at
    }

    /// Admits one handler call for a half of a failed batch, or returns `Err` with the time at which to try again.
    /// After `HALVING_BURST` such calls they are spaced out, because the sink may be down. The step resets the throttle
    /// when a call succeeds.
    pub(super) fn admit(&mut self, now: Instant) -> Result<(), Instant> {
        if let Some(at) = self.next_at.filter(|at| now < *at) {
            return Err(at);
        }
        self.calls = self.calls.saturating_add(1);
        self.next_at = (self.calls >= HALVING_BURST).then_some(now + HALVING_INTERVAL);
        Ok(())
    }
}

//! The reader's backoff while the end of its shard is unconfirmed (H2). The logic is pure.

use std::time::Duration;

use crate::util::backoff::exponential_backoff;

/// The backoff after the first unconfirmed end. It leaves time for one listing.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(10);

/// The number of consecutive unconfirmed ends that are not reported as errors. Their backoffs add up to 12.7 s, which
/// is enough for several listings.
const MAX_UNREPORTED_ENDS: u32 = 7;

/// Counts the unconfirmed shard ends since the last successful read.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct UnconfirmedEnds(u32);

impl UnconfirmedEnds {
    /// Counts another unconfirmed end, and returns the backoff before the next read.
    pub(crate) fn next_backoff(&mut self) -> Duration {
        self.0 = self.0.saturating_add(1);
        exponential_backoff(INITIAL_BACKOFF, MAX_BACKOFF, self.0)
    }

    /// Returns the number of consecutive unconfirmed ends if it is high enough to report as an error.
    pub(crate) fn reportable_count(self) -> Option<u32> {
        (self.0 > MAX_UNREPORTED_ENDS).then_some(self.0)
    }
}

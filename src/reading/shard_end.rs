//! How a reader waits while the end of its shard is unconfirmed (H2): pure.

use std::time::Duration;

use crate::util::backoff::exponential_backoff;

/// The pauses after unconfirmed ends in a row. The first leaves time for one listing.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(10);

/// How many unconfirmed ends in a row are no error. Their pauses add up to 12.7 s, time for several listings.
const MAX_UNREPORTED_ENDS: u32 = 7;

/// Unconfirmed ends in a row, without a good read between them.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct UnconfirmedEnds(u32);

impl UnconfirmedEnds {
    /// Counts one. Returns the pause before the next read.
    pub(crate) fn next_backoff(&mut self) -> Duration {
        self.0 = self.0.saturating_add(1);
        exponential_backoff(INITIAL_BACKOFF, MAX_BACKOFF, self.0)
    }

    /// How many there were, if that is an error.
    pub(crate) fn reportable_count(self) -> Option<u32> {
        (self.0 > MAX_UNREPORTED_ENDS).then_some(self.0)
    }
}

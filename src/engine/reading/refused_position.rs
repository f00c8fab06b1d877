//! Confirms that the service refuses the position of a new iterator. The logic is pure: callers pass the time in.
//!
//! Abandoning a checkpoint means rereading the shard from its oldest record, so a single spurious response must not be
//! enough. A second refusal, at least a second after the first, is required as confirmation.

use tokio::time::{Duration, Instant};

/// The minimum time between the first refusal and the refusal that confirms it.
const MIN_CONFIRMATION_DELAY: Duration = Duration::from_secs(1);

/// Tracks the refusals of one position.
#[derive(Debug, Default)]
pub(crate) struct RefusedPositionDetector {
    /// The time from which another refusal confirms the first refusal.
    confirmed_from: Option<Instant>,
}

impl RefusedPositionDetector {
    /// Records that the service refused the position. Returns `true` if this confirms an earlier refusal.
    pub(crate) fn confirm_refusal(&mut self, now: Instant) -> bool {
        now >= *self.confirmed_from.get_or_insert(now + MIN_CONFIRMATION_DELAY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // H7
    #[test]
    fn a_refusal_is_confirmed_by_another_one_at_least_a_second_later() {
        let (mut refused, start) = (RefusedPositionDetector::default(), Instant::now());
        let mut confirmed = |millis| refused.confirm_refusal(start + Duration::from_millis(millis));
        assert_eq!([0, 1, 999, 1_000, 5_000].map(&mut confirmed), [false, false, false, true, true]);
    }
}

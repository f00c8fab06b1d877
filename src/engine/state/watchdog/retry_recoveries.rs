//! Detects that records exhaust their attempts while many others succeed on a retry, which suggests an overloaded sink
//! (B13). The result does not affect how attempts are counted. The logic is pure: callers pass the time in.

use std::collections::VecDeque;

use tokio::time::{Duration, Instant};

/// The number of successful retries within [`RECOVERY_WINDOW`] that suggests an overloaded sink.
const MIN_RECOVERIES: usize = 20;
/// How long a successful retry counts as recent.
const RECOVERY_WINDOW: Duration = Duration::from_mins(2);

/// The number of records in a row that must exhaust their attempts among these successful retries. Fewer records may
/// simply be poison.
const MIN_EXHAUSTED_RECORDS: usize = 3;

/// Tracks recent *recoveries*, which are successes after a failed attempt, and the records that exhaust their attempts
/// meanwhile.
#[derive(Debug, Default)]
pub(crate) struct RetryRecoveries {
    /// The times of the latest recoveries, oldest first.
    recent: VecDeque<Instant>,
    /// The number of consecutive records that exhausted their attempts while recoveries were frequent.
    exhausted_in_a_row: usize,
}

impl RetryRecoveries {
    /// Records that an item succeeded after a failed attempt.
    pub(crate) fn record_recovery(&mut self, now: Instant) {
        if self.recent.len() == MIN_RECOVERIES {
            self.recent.pop_front();
        }
        self.recent.push_back(now);
    }

    /// Returns whether an item has succeeded after a failed attempt within [`RECOVERY_WINDOW`].
    pub(crate) fn has_recent(&self, now: Instant) -> bool {
        self.recent.back().is_some_and(|at| now - *at <= RECOVERY_WINDOW)
    }

    /// Records that a record exhausted its attempts, `elapsed` after its delivery. Returns whether the recent pattern
    /// of failures suggests an overloaded sink.
    pub(crate) fn record_exhausted(&mut self, elapsed: Duration, now: Instant) -> bool {
        // Require a recovery in the last two thirds of the time since the record's delivery. When a run of poison
        // records starts, earlier records with stray errors still recover for a short time.
        let is_current = self.recent.back().is_some_and(|at| now - *at <= elapsed * 2 / 3);
        if is_current && self.recent.len() == MIN_RECOVERIES && now - self.recent[0] <= RECOVERY_WINDOW {
            self.exhausted_in_a_row += 1;
        } else {
            self.exhausted_in_a_row = 0;
        }
        self.exhausted_in_a_row >= MIN_EXHAUSTED_RECORDS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // B13
    #[test]
    fn overload_takes_several_exhausted_records_soon_after_many_recoveries() {
        // The recoveries; the seconds until records exhaust their attempts; how many do; the last answer.
        let table = [(20, 120, 3, true), (99, 0, 3, true), (19, 0, 9, false), (20, 121, 9, false), (99, 0, 2, false)];
        for row @ (recovered, seconds, exhausted, expected) in table {
            let mut recoveries = RetryRecoveries::default();
            let start = Instant::now();
            (0..recovered).for_each(|_| recoveries.record_recovery(start));
            let then = start + Duration::from_secs(seconds);
            let answers: Vec<_> =
                (0..exhausted).map(|_| recoveries.record_exhausted(Duration::from_mins(5), then)).collect();
            assert_eq!(answers.last(), Some(&expected), "{row:?}");
        }
    }
}

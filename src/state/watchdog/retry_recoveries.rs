//! Whether records exhaust their attempts while many others succeed at a retry, as behind a sink at its limit (B13):
//! pure, with the time passed in. No rule on attempts depends on the answer.

use std::collections::VecDeque;

use tokio::time::{Duration, Instant};

/// So many successes at a retry within this time are many.
const MIN_RECOVERIES: usize = 20;
const RECOVERY_WINDOW: Duration = Duration::from_mins(2);

/// Fewer records that exhaust their attempts meanwhile may well be poison.
const MIN_EXHAUSTED_RECORDS: usize = 3;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct RetryRecoveries {
    /// The times of the last successes at a retry.
    recent: VecDeque<Instant>,
    /// How many records in a row have exhausted their attempts amid many such successes.
    exhausted_in_a_row: usize,
}

impl RetryRecoveries {
    /// Notes that an item has succeeded after a failed attempt.
    pub(crate) fn record_recovery(&mut self, now: Instant) {
        if self.recent.len() == MIN_RECOVERIES {
            self.recent.pop_front();
        }
        self.recent.push_back(now);
    }

    /// Whether an item has lately succeeded after a failed attempt.
    pub(crate) fn has_recent(&self, now: Instant) -> bool {
        self.recent.back().is_some_and(|at| now - *at <= RECOVERY_WINDOW)
    }

    /// Notes that a record has exhausted its attempts, which took the time `lasted`. Returns whether that looks like
    /// overload.
    pub(crate) fn record_exhausted(&mut self, elapsed: Duration, now: Instant) -> bool {
        // When a run of bad records begins, stray errors of earlier records still recover for a moment.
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

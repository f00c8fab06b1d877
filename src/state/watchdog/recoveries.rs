//! Whether records exhaust their attempts while many others succeed at a retry, as behind a sink at its limit (B13):
//! pure, with the time passed in. No rule on attempts depends on the answer.

use std::collections::VecDeque;

use tokio::time::{Duration, Instant};

/// So many successes at a retry within this time are many.
const MANY: usize = 20;
const WITHIN: Duration = Duration::from_mins(2);

/// Fewer records that exhaust their attempts meanwhile may well be poison.
const SEVERAL: usize = 3;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Recoveries {
    /// The times of the last successes at a retry.
    last: VecDeque<Instant>,
    /// How many records in a row have exhausted their attempts amid many such successes.
    exhausted: usize,
}

impl Recoveries {
    /// Notes that an item has succeeded after a failed attempt.
    pub(crate) fn recovered(&mut self, now: Instant) {
        if self.last.len() == MANY {
            self.last.pop_front();
        }
        self.last.push_back(now);
    }

    /// Whether an item has lately succeeded after a failed attempt.
    pub(crate) fn has_any(&self, now: Instant) -> bool {
        self.last.back().is_some_and(|at| now - *at <= WITHIN)
    }

    /// Notes that a record has exhausted its attempts, which took the time `lasted`. Returns whether that looks like
    /// overload.
    pub(crate) fn exhausted(&mut self, lasted: Duration, now: Instant) -> bool {
        // When a run of bad records begins, stray errors of earlier records still recover for a moment.
        let is_current = self.last.back().is_some_and(|at| now - *at <= lasted * 2 / 3);
        if is_current && self.last.len() == MANY && now - self.last[0] <= WITHIN {
            self.exhausted += 1;
        } else {
            self.exhausted = 0;
        }
        self.exhausted >= SEVERAL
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
            let mut recoveries = Recoveries::default();
            let start = Instant::now();
            (0..recovered).for_each(|_| recoveries.recovered(start));
            let then = start + Duration::from_secs(seconds);
            let answers: Vec<_> = (0..exhausted).map(|_| recoveries.exhausted(Duration::from_mins(5), then)).collect();
            assert_eq!(answers.last(), Some(&expected), "{row:?}");
        }
    }
}

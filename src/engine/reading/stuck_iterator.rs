//! Detects a checkpoint that the service accepts, but whose iterator never returns records. The logic is pure: callers
//! pass the time in.
//!
//! Kinesis does not document how it treats a checkpoint older than the retention period. It has been seen to return an
//! iterator that never finds a record, and that stays a whole retention period behind the tip. A working iterator may
//! look the same for a while, but its lag decreases with its responses.
//!
//! **The current retention period decides, and it is fetched only once an iterator is suspect.** The retention may have
//! been raised, so that a checkpoint that looks too old still leads to records, or lowered, so that a checkpoint that
//! looks recent enough does not.

use std::mem;

use tokio::time::{Duration, Instant};

/// A lag within this margin of the retention period counts as a whole retention period.
const RETENTION_MARGIN: Duration = Duration::from_mins(1);

/// An iterator becomes suspect after returning no records and getting no closer to the tip for this long.
const NO_PROGRESS_TIMEOUT: Duration = Duration::from_mins(1);

/// The delay before retrying a failed attempt to fetch the retention period.
const RETENTION_RETRY_DELAY: Duration = Duration::from_secs(10);

/// How much the lag must fall to count as progress towards the tip.
const MIN_LAG_DECREASE: Duration = Duration::from_secs(1);

/// The shortest retention that the service can report, since it counts in hours. An iterator with less lag cannot be
/// stuck at the retention horizon.
const MIN_RETENTION: Duration = Duration::from_hours(1);

/// Consecutive empty responses of one iterator that get no closer to the tip.
#[derive(Clone, Copy, Debug)]
struct EmptyReadStreak {
    /// The minimum lag of these responses.
    min_lag: Duration,
    /// The lag of the last response.
    last_lag: Duration,
    check_at: Instant,
}

/// Detects an iterator that returns no records and stays a whole retention period behind the tip.
#[derive(Debug, Default)]
pub(crate) struct StuckIteratorDetector {
    streak: Option<EmptyReadStreak>,
}

impl StuckIteratorDetector {
    /// Records an empty response with the lag `behind`. Returns `true` if the iterator has made no progress for so long
    /// that the caller should fetch the retention period and call [`is_stuck`](Self::is_stuck).
    pub(crate) fn is_suspect(&mut self, behind: Option<Duration>, now: Instant) -> bool {
        let Some(behind) = behind.filter(|behind| *behind + RETENTION_MARGIN >= MIN_RETENTION) else {
            self.streak = None;
            return false;
        };
        match &mut self.streak {
            Some(streak) if behind + MIN_LAG_DECREASE > streak.min_lag => {
                (streak.min_lag, streak.last_lag) = (streak.min_lag.min(behind), behind);
                now >= streak.check_at
            }
            _ => {
                self.streak =
                    Some(EmptyReadStreak { min_lag: behind, last_lag: behind, check_at: now + NO_PROGRESS_TIMEOUT });
                false
            }
        }
    }

    /// Returns whether a suspect iterator, which returns no records and gets no closer to the tip, is stuck at an
    /// expired position: its lag has stayed at about `retention` or more. If so, the reader restarts at the oldest
    /// record.
    ///
    /// If it is not stuck, it is observed for another minute, and only new responses count: after the retention was
    /// raised, the lag of a stuck iterator rises with it.
    pub(crate) fn is_stuck(&mut self, retention: Option<Duration>, now: Instant) -> bool {
        let Some(streak) = &mut self.streak else { return false };
        streak.check_at = now + NO_PROGRESS_TIMEOUT;
        let min_lag = mem::replace(&mut streak.min_lag, streak.last_lag);
        retention.is_some_and(|retention| min_lag + RETENTION_MARGIN >= retention)
    }

    /// Postpones the check of a suspect iterator, because the retention period could not be fetched.
    pub(crate) fn postpone_check(&mut self, now: Instant) {
        if let Some(streak) = &mut self.streak {
            streak.check_at = now + RETENTION_RETRY_DELAY;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_hours(24);
    const NEARLY: Duration = Duration::from_secs(24 * 60 * 60 - 1);

    fn seconds(n: u64) -> Duration {
        Duration::from_secs(n)
    }

    /// Empty responses, one a second, with these lags. Returns the seconds at which the iterator is suspect.
    fn suspect(lags: impl IntoIterator<Item = Option<Duration>>) -> Vec<u64> {
        let (mut iterator, start) = (StuckIteratorDetector::default(), Instant::now());
        let mut suspect = Vec::new();
        for (second, behind) in (0..).zip(lags) {
            if iterator.is_suspect(behind, start + seconds(second)) {
                iterator.is_stuck(None, start + seconds(second));
                suspect.push(second);
            }
        }
        suspect
    }

    // H7
    #[test]
    fn an_iterator_is_suspect_after_each_minute_without_records_in_which_it_comes_no_closer() {
        assert_eq!(suspect([Some(NEARLY); 130]), [60, 120]);
        let nearer = (0..130).map(|second| DAY.checked_sub(seconds(second)));
        assert_eq!(suspect(nearer), [0; 0]);
        let once = (0..130).map(|second| Some(if second < 30 { DAY } else { DAY / 2 }));
        assert_eq!(suspect(once), [90]);
        let further = (0..130).map(|second| Some(DAY + seconds(second)));
        assert_eq!(suspect(further), [60, 120]);
        let unsteady = (0..130).map(|second| Some(DAY + Duration::from_millis(900 * (second % 2))));
        assert_eq!(suspect(unsteady), [60, 120]);
    }

    // H7
    #[test]
    fn an_iterator_that_lags_little_or_by_an_unknown_time_is_not_suspect() {
        assert_eq!(suspect([None; 130]), [0; 0]);
        assert_eq!(suspect([Some(Duration::ZERO); 130]), [0; 0]);
        assert_eq!(suspect([Some(seconds(58 * 60)); 130]), [0; 0]);
        let unknown_once = (0..130).map(|second| Some(DAY).filter(|_| second != 30));
        assert_eq!(suspect(unknown_once), [91]);
    }

    // H7
    #[test]
    fn a_suspect_iterator_is_stuck_if_it_is_at_the_end_of_the_retention() {
        let table = [
            (NEARLY, Some(DAY), true),
            (2 * DAY, Some(DAY), true),
            (NEARLY, Some(7 * DAY), false),
            (DAY / 2, Some(DAY), false),
            (DAY, None, false),
        ];
        for (behind, retention, is_stuck) in table {
            let (mut iterator, start) = (StuckIteratorDetector::default(), Instant::now());
            iterator.is_suspect(Some(behind), start);
            assert_eq!(iterator.is_stuck(retention, start + seconds(60)), is_stuck, "{behind:?} of {retention:?}");
            assert!(!iterator.is_suspect(Some(behind), start + seconds(119)));
            assert!(iterator.is_suspect(Some(behind), start + seconds(120)));
        }
    }

    // H7
    #[test]
    fn an_iterator_that_leads_nowhere_is_stuck_a_minute_after_the_retention_was_raised() {
        let (mut iterator, start) = (StuckIteratorDetector::default(), Instant::now());
        iterator.is_suspect(Some(DAY), start);
        assert!(iterator.is_suspect(Some(7 * DAY), start + seconds(60)));
        assert!(!iterator.is_stuck(Some(7 * DAY), start + seconds(60)));
        assert!(iterator.is_suspect(Some(7 * DAY), start + seconds(120)));
        assert!(iterator.is_stuck(Some(7 * DAY), start + seconds(120)));
    }

    // H7
    #[test]
    fn without_the_retention_a_suspect_iterator_is_judged_ten_seconds_later() {
        let (mut iterator, start) = (StuckIteratorDetector::default(), Instant::now());
        iterator.is_suspect(Some(DAY), start);
        iterator.postpone_check(start + seconds(60));
        assert!(!iterator.is_suspect(Some(DAY), start + seconds(69)));
        assert!(iterator.is_suspect(Some(DAY), start + seconds(70)));
    }
}

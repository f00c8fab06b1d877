//! Whether a checkpoint that the service accepted leads nowhere: pure, with the time passed in.
//!
//! Kinesis does not document how it treats a checkpoint older than the retention period. It has been seen to return an
//! iterator that never finds a record and stays behind the tip by the whole retention period. An iterator that works
//! may look like that for a while, but its responses bring it closer to the tip.
//!
//! **The retention decides, and it is read only then.** It may have been raised since, so that a checkpoint that looks
//! too old still leads to records, or lowered, so that a checkpoint that looks young enough does not.

use std::mem;

use tokio::time::{Duration, Instant};

/// How close to the end of the retention period counts as at its end.
const RETENTION_MARGIN: Duration = Duration::from_mins(1);

/// How long an iterator has to find nothing and come no closer to the tip to be suspect.
const NO_PROGRESS_TIMEOUT: Duration = Duration::from_mins(1);

/// When the retention is read again after that failed.
const RETENTION_RETRY_DELAY: Duration = Duration::from_secs(10);

/// By how much the lag has to fall to count as coming closer.
const MIN_LAG_DECREASE: Duration = Duration::from_secs(1);

/// The shortest retention, in the unit of the service. No iterator that lags less is at its end.
const MIN_RETENTION: Duration = Duration::from_hours(1);

/// The empty responses of one iterator that do not come closer to the tip.
#[derive(Clone, Copy, Debug)]
struct EmptyReadStreak {
    /// The least lag of these responses.
    min_lag: Duration,
    /// The lag of the last one.
    last_lag: Duration,
    check_at: Instant,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct StuckIteratorDetector {
    streak: Option<EmptyReadStreak>,
}

impl StuckIteratorDetector {
    /// Notes a response without records. True if the retention has to be read now to judge the iterator.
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

    /// Judges a suspect iterator by this retention. True if it is stuck. If not, it has another minute, in which only
    /// new responses count: where the retention was raised, the lag of an iterator that leads nowhere rises with it.
    pub(crate) fn is_stuck(&mut self, retention: Option<Duration>, now: Instant) -> bool {
        let Some(streak) = &mut self.streak else { return false };
        streak.check_at = now + NO_PROGRESS_TIMEOUT;
        let min_lag = mem::replace(&mut streak.min_lag, streak.last_lag);
        retention.is_some_and(|retention| min_lag + RETENTION_MARGIN >= retention)
    }

    /// Notes that the retention could not be read: a suspect iterator is judged a little later.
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

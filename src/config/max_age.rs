//! Decides whether a record is too old to be delivered, and what happens to it. The logic is pure.
//!
//! **A record counts as too old only if that is certain.** The caller passes a lower bound of the service's current
//! time, so a host whose clock runs ahead skips no record by mistake. A record without an arrival time is never too
//! old.

use std::time::Duration;

use crate::{config::limits::check_range, error::KinesisError};

/// The minimum of `max_age`. Arrival times are only approximate.
const MIN_AGE_LIMIT: Duration = Duration::from_secs(1);
/// The maximum of `max_age`. No stream retains records for longer than a year.
const MAX_AGE_LIMIT: Duration = Duration::from_hours(365 * 24);

/// The action for a record that is older than [`max_age`](crate::KinesisStream::max_age).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum TooOld {
    /// The record is written to the [`dead_letter`](crate::KinesisStream::dead_letter) stream, and is settled once that
    /// write succeeds.
    DeadLetter,
    /// The record is settled without being delivered. [`ShardStats::too_old`](crate::stats::ShardStats::too_old) counts
    /// it.
    Skip,
}

/// How far the estimate of the service's time may be ahead. A monotonic clock that runs 7 % fast gains 0.7 s between
/// two listings.
const CLOCK_SLACK_MILLIS: i64 = 1_000;

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct MaxAge {
    pub(crate) limit: Option<Duration>,
    /// The action for a record that is too old, or `None` if the user has not set it.
    pub(crate) too_old: Option<TooOld>,
}

impl MaxAge {
    pub(crate) fn check(&self, has_dead_letter: bool) -> Result<(), KinesisError> {
        let invalid = |problem| Err(KinesisError::invalid("too_old", problem));
        match (self.limit, self.too_old) {
            (None, Some(_)) => invalid("expected max_age, which says what is too old; given: too_old alone"),
            (Some(_), Some(TooOld::DeadLetter)) if !has_dead_letter => {
                invalid("expected dead_letter or dead_letter_with; given: TooOld::DeadLetter without either")
            }
            (limit, _) => check_range("max_age", limit.unwrap_or(MIN_AGE_LIMIT), MIN_AGE_LIMIT, MAX_AGE_LIMIT),
        }
    }

    /// Returns the action for a record that is too old at `now`, or `None` if the record is not too old or either time
    /// is unknown.
    ///
    /// Both times are in Unix milliseconds by the service's clock. The default action is a dead letter if dead letters
    /// are configured (`has_dead_letter`), and a skip otherwise.
    pub(crate) fn action_if_too_old(
        &self,
        arrived_at: Option<i64>,
        now: Option<i64>,
        has_dead_letter: bool,
    ) -> Option<TooOld> {
        let (limit, age) = (self.limit?, now?.saturating_sub(arrived_at?).saturating_sub(CLOCK_SLACK_MILLIS));
        let is_too_old = u128::try_from(age).is_ok_and(|age| age > limit.as_millis());
        let default_action = if has_dead_letter { TooOld::DeadLetter } else { TooOld::Skip };
        is_too_old.then_some(self.too_old.unwrap_or(default_action))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn max_age(seconds: u64, too_old: Option<TooOld>) -> MaxAge {
        MaxAge { limit: Some(Duration::from_secs(seconds)), too_old }
    }

    // A8
    #[test]
    fn a_record_is_too_old_once_its_age_is_certainly_above_the_limit() {
        let minute = max_age(60, None);
        let table = [
            (&minute, Some(0), Some(61_000), None),
            (&minute, Some(0), Some(61_001), Some(TooOld::Skip)),
            (&minute, Some(1), Some(61_001), None),
            (&minute, Some(-61_001), Some(0), Some(TooOld::Skip)),
            // From the future, and the extremes.
            (&minute, Some(61_001), Some(0), None),
            (&minute, Some(i64::MIN), Some(i64::MAX), Some(TooOld::Skip)),
            (&minute, Some(i64::MAX), Some(i64::MIN), None),
            // Not known.
            (&minute, None, Some(61_001), None),
            (&minute, Some(0), None, None),
            (&MaxAge::default(), Some(0), Some(i64::MAX), None),
        ];
        for (max_age, arrived_at, now, expected) in table {
            assert_eq!(
                max_age.action_if_too_old(arrived_at, now, false),
                expected,
                "{max_age:?}, {arrived_at:?}, {now:?}"
            );
        }
    }

    // A8
    #[test]
    fn an_old_record_is_a_dead_letter_where_there_is_a_stream_for_it_unless_it_is_to_be_passed_over() {
        let old =
            |too_old, has_dead_letter| max_age(1, too_old).action_if_too_old(Some(0), Some(3_000), has_dead_letter);
        assert_eq!([old(None, false), old(None, true)], [Some(TooOld::Skip), Some(TooOld::DeadLetter)]);
        assert_eq!([old(Some(TooOld::Skip), true), old(Some(TooOld::Skip), false)], [Some(TooOld::Skip); 2]);
        assert_eq!(old(Some(TooOld::DeadLetter), true), Some(TooOld::DeadLetter));
    }
}

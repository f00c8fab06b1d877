//! The retry delays that `handle` uses between the attempts of a record (A7). The logic is pure: callers pass the time
//! in.
//!
//! **Without jitter, records that failed together are retried together,** and overload their sink again. Even so,
//! delays are not jittered if `max_attempts` is set, because they then determine how long a record is tried.
//!
//! **Records that never succeed are synchronized again, and retried in rounds.** Otherwise some redelivery would always
//! be due soon, and a program that exits once its stream is idle would never exit.

use tokio::time::{Duration, Instant};

use crate::{config::redelivery::RetrySettings, util::backoff::Jitter};

/// The first attempt whose retry delay is jittered.
const FIRST_JITTERED_ATTEMPT: u32 = 3;

/// For how long a success at a retry shows that retries help.
const RECOVERY_WINDOW: Duration = Duration::from_mins(2);

/// Computes jittered retry delays, and aligns the retries of records that keep failing.
#[derive(Debug, Default)]
pub(crate) struct JitteredBackoff {
    /// When the next round of synchronized retries is due.
    next_round_at: Option<Instant>,
    /// When a record last succeeded at a retry.
    pub(super) recovered_at: Option<Instant>,
}

impl JitteredBackoff {
    /// Returns the delay before the next attempt of a record that has failed `attempts` times.
    ///
    /// Unless some record has recently succeeded at a retry, a record whose backoff has stopped growing joins the next
    /// synchronized round instead of getting jitter.
    pub(crate) fn delay_after(
        &mut self,
        attempts: u32,
        (retries, jitter): (&RetrySettings, &Jitter),
        now: Instant,
    ) -> Duration {
        let base_delay = retries.backoff(attempts);
        if retries.max_attempts.is_some() || attempts < FIRST_JITTERED_ATTEMPT {
            return base_delay;
        }
        let has_stopped_growing = attempts > FIRST_JITTERED_ATTEMPT && retries.backoff(attempts - 1) == base_delay;
        let delay = if has_stopped_growing && self.recovered_at.is_none_or(|at| now - at > RECOVERY_WINDOW) {
            self.delay_until_round(base_delay, now)
        } else {
            jitter.equal_jitter(base_delay)
        };
        delay.max(retries.initial_backoff)
    }

    /// Returns the delay until the next round of synchronized retries, and schedules a round `max_delay` from now if
    /// none is pending.
    ///
    /// The delay is at least half of `max_delay`. If the round is nearer than that, the record misses it and joins a
    /// later round. Records that never succeed are retried together, so that the stream is idle between the rounds.
    fn delay_until_round(&mut self, max_delay: Duration, now: Instant) -> Duration {
        let round = match self.next_round_at {
            Some(round) if now < round => round,
            // Count from now and not from the last round. Otherwise a call that is slow to fail would shorten the time
            // for which the stream is idle.
            _ => now + max_delay,
        };
        self.next_round_at = Some(round);
        (round - now).max(max_delay / 2)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    // A7
    #[test]
    fn records_stay_apart_only_while_retries_help() {
        let retries = RetrySettings::default();
        for (retries_help, expected) in [(true, 50), (false, 1)] {
            let mut pauses = JitteredBackoff::default();
            let jitter = Jitter::new(1);
            let start = Instant::now();
            // When each record is due, and its attempts by then.
            let mut due: BTreeSet<_> = (0..50).map(|record| (start, 1, record)).collect();
            while due.first().unwrap().0 < start + Duration::from_mins(4) {
                let (now, attempts, record) = due.pop_first().unwrap();
                pauses.recovered_at = retries_help.then_some(now);
                let pause = pauses.delay_after(attempts, (&retries, &jitter), now);
                let usual = retries.backoff(attempts);
                assert!(usual / 2 <= pause && pause <= usual, "{pause:?} after {attempts} attempts");
                due.insert((now + pause, attempts + 1, record));
            }
            assert_eq!(due.iter().map(|(at, ..)| at).collect::<BTreeSet<_>>().len(), expected);
        }
    }
}

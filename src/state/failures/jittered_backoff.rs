//! The pauses of `handle` between the attempts of a record (A7): pure, with the time passed in.
//!
//! **Without jitter, records that have failed together come back together,** and exceed the limit of their sink again.
//! Limited attempts keep their pauses all the same, because those say how long an outage may last.
//!
//! **Records that never succeed fall into step again.** Otherwise some redelivery would always be near, and a program
//! that ends once its stream is idle would never end.

use tokio::time::{Duration, Instant};

use crate::{config::redelivery::RetrySettings, util::backoff::Jitter};

/// The number of the first pause of a record that has jitter.
const FIRST_JITTERED_ATTEMPT: u32 = 3;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct JitteredBackoff {
    /// When the records that are in step come back next.
    next_round_at: Option<Instant>,
}

impl JitteredBackoff {
    /// The pause after this many attempts. `retries_help`: a retry of some record has succeeded lately.
    pub(crate) fn delay_after(
        &mut self,
        attempts: u32,
        (retries, jitter): (&RetrySettings, &Jitter),
        has_recent_recovery: bool,
        now: Instant,
    ) -> Duration {
        let base_delay = retries.backoff(attempts);
        if retries.max_attempts.is_some() || attempts < FIRST_JITTERED_ATTEMPT {
            return base_delay;
        }
        let has_stopped_growing = attempts > FIRST_JITTERED_ATTEMPT && retries.backoff(attempts - 1) == base_delay;
        let delay = if has_stopped_growing && !has_recent_recovery {
            self.delay_until_round(base_delay, now)
        } else {
            jitter.equal_jitter(base_delay)
        };
        delay.max(retries.initial_backoff)
    }

    /// A pause from the second half of the `longest` one, which ends with the next round or leads to the one after it.
    fn delay_until_round(&mut self, max_delay: Duration, now: Instant) -> Duration {
        let round = match self.next_round_at {
            Some(round) if now < round => round,
            // Counted from the last round, a slow failure would shorten the time in which the stream is idle.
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
                let pause = pauses.delay_after(attempts, (&retries, &jitter), retries_help, now);
                let usual = retries.backoff(attempts);
                assert!(usual / 2 <= pause && pause <= usual, "{pause:?} after {attempts} attempts");
                due.insert((now + pause, attempts + 1, record));
            }
            assert_eq!(due.iter().map(|(at, ..)| at).collect::<BTreeSet<_>>().len(), expected);
        }
    }
}

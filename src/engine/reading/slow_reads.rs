//! Detects a shard that falls behind because its reads request too few records. The logic is pure: callers pass the
//! time in.
//!
//! Full reads at the maximum rate return as many records as this record limit can ever allow. If the lag still grows,
//! producers write more than these reads return. Reads at a lower rate prove nothing, because they are limited by the
//! user, the network or the byte quota.

use tokio::time::{Duration, Instant};

/// For how long, and by at least how much, the lag must grow. Anything less may be an inaccuracy in the lag that the
/// service reports.
const OBSERVATION_WINDOW: Duration = Duration::from_secs(30);
const MIN_LAG_GROWTH: Duration = Duration::from_secs(1);

/// The percentage of the allowed reads that counts as the maximum rate. Latency keeps reads slightly below the limit.
const FULL_PACE_PERCENT: u32 = 75;

/// Consecutive reads that each returned as many records as they requested.
#[derive(Debug)]
struct FullReadStreak {
    since: Instant,
    initial_lag: Duration,
    reads: u32,
}

/// Detects that a shard's lag grows although its reads are full and are sent at the maximum rate.
#[derive(Debug, Default)]
pub(crate) struct SlowReadDetector {
    streak: Option<FullReadStreak>,
}

impl SlowReadDetector {
    /// Records a read. Returns `true` if the lag has grown over the observation window although all reads were full and
    /// were sent at the maximum rate. The reader then warns that its reads request too few records.
    ///
    /// `lag` is the shard's lag after this read, or `None` if the read returned fewer records than it
    /// requested.
    pub(crate) fn falls_behind(&mut self, now: Instant, lag: Option<Duration>, reads_per_second: u32) -> bool {
        let Some(lag) = lag else {
            self.streak = None;
            return false;
        };
        let streak = self.streak.get_or_insert(FullReadStreak { since: now, initial_lag: lag, reads: 0 });
        streak.reads += 1;
        let elapsed = now - streak.since;
        if elapsed < OBSERVATION_WINDOW {
            return false;
        }
        let allowed = elapsed.as_secs_f64() * f64::from(reads_per_second);
        let at_pace = f64::from(streak.reads) * 100.0 >= allowed * f64::from(FULL_PACE_PERCENT);
        let lag_growth = lag.saturating_sub(streak.initial_lag);
        if at_pace && !lag_growth.is_zero() && lag_growth < MIN_LAG_GROWTH {
            return false;
        }
        self.streak = Some(FullReadStreak { since: now, initial_lag: lag, reads: 1 });
        at_pace && lag_growth >= MIN_LAG_GROWTH
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads every `step` milliseconds, with the lag that each read leaves. Returns the times of the warnings.
    fn warnings(step: u64, behind: impl Fn(u64) -> Option<u64>) -> Vec<u64> {
        let (mut reads, start) = (SlowReadDetector::default(), Instant::now());
        let mut falls_behind = |at: &u64| {
            let behind = behind(*at).map(Duration::from_millis);
            reads.falls_behind(start + Duration::from_millis(*at), behind, 5)
        };
        (0..=70_000).step_by(usize::try_from(step).unwrap()).filter(|at| falls_behind(at)).collect()
    }

    // R7
    #[test]
    fn a_lag_that_grows_for_half_a_minute_of_full_reads_at_the_full_pace_warns() {
        assert_eq!(warnings(200, Some), [30_000, 60_000]);
        assert_eq!(warnings(250, Some), [30_000, 60_000]);
    }

    // R7
    #[test]
    fn a_lag_that_grows_slowly_warns_once_it_has_grown_by_a_second() {
        assert_eq!(warnings(200, |at| Some(at / 50)), [50_000]);
        assert_eq!(warnings(200, |at| Some(at / 100)), [0; 0]);
    }

    // R7
    #[test]
    fn a_lag_that_stays_or_shrinks_does_not_warn() {
        assert_eq!(warnings(200, |_| Some(5_000)), [0; 0]);
        assert_eq!(warnings(200, |at| Some(100_000 - at)), [0; 0]);
    }

    // R7
    #[test]
    fn a_read_that_is_not_full_starts_over() {
        assert_eq!(warnings(200, |at| (at != 25_000).then_some(at)), [55_200]);
        assert_eq!(warnings(200, |at| (at % 20_000 != 0).then_some(at)), [0; 0]);
    }

    // A5, R7
    #[test]
    fn reads_below_the_full_pace_do_not_warn() {
        assert_eq!(warnings(300, Some), [0; 0]);
        assert_eq!(warnings(5_000, Some), [0; 0]);
    }
}

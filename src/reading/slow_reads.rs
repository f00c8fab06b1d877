//! Whether a shard falls behind because its reads ask for too few records: pure, with the time passed in.
//!
//! Full reads at the full pace return as many records as such reads ever can. If the tip moves away meanwhile,
//! producers write more than these reads return. Slower reads prove nothing: the user, the network or the bytes of the
//! pages hold them back.

use tokio::time::{Duration, Instant};

/// How long a shard has to fall behind, and by how much at least: less may be an inaccurate measurement of the service.
const OBSERVATION_WINDOW: Duration = Duration::from_secs(30);
const MIN_LAG_GROWTH: Duration = Duration::from_secs(1);

/// The percentage of the allowed reads that counts as the full pace: reads are a little slower than the limit, because
/// of their latency.
const FULL_PACE_PERCENT: u32 = 75;

/// Full reads in a row.
#[derive(Debug)]
struct FullReadStreak {
    since: Instant,
    initial_lag: Duration,
    reads: u32,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct SlowReadDetector {
    streak: Option<FullReadStreak>,
}

impl SlowReadDetector {
    /// Notes a read, and how far behind the tip it left the shard: None if it returned fewer records than it asked for.
    /// True if the shard has been falling behind at the full pace of its reads.
    pub(crate) fn falls_behind(&mut self, now: Instant, initial_lag: Option<Duration>, reads_per_second: u32) -> bool {
        let Some(initial_lag) = initial_lag else {
            self.streak = None;
            return false;
        };
        let streak = self.streak.get_or_insert(FullReadStreak { since: now, initial_lag, reads: 0 });
        streak.reads += 1;
        let elapsed = now - streak.since;
        if elapsed < OBSERVATION_WINDOW {
            return false;
        }
        let allowed = elapsed.as_secs_f64() * f64::from(reads_per_second);
        let at_pace = f64::from(streak.reads) * 100.0 >= allowed * f64::from(FULL_PACE_PERCENT);
        let lag_growth = initial_lag.saturating_sub(streak.initial_lag);
        if at_pace && !lag_growth.is_zero() && lag_growth < MIN_LAG_GROWTH {
            return false;
        }
        self.streak = Some(FullReadStreak { since: now, initial_lag, reads: 1 });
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

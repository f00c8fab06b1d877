//! Reports a problem once, and only if it lasts. The logic is pure: callers pass the time in.

use tokio::time::{Duration, Instant};

/// Tracks since when every pass has found a problem, and whether it was reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum LastingProblem {
    #[default]
    None,
    Since(Instant),
    Reported,
}

impl LastingProblem {
    /// Records whether a pass has found the problem. Returns `true` once, when the problem has lasted for `limit`.
    pub(super) fn should_report(&mut self, is_found: bool, limit: Duration, now: Instant) -> bool {
        match *self {
            _ if !is_found => *self = Self::None,
            Self::None => *self = Self::Since(now),
            Self::Since(since) if now >= since + limit => {
                *self = Self::Reported;
                return true;
            }
            Self::Since(_) | Self::Reported => {}
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // E5
    #[test]
    fn a_problem_is_reported_once_after_it_has_lasted() {
        let (start, ttl) = (Instant::now(), Duration::from_secs(10));
        let mut unowned = LastingProblem::default();
        // Seconds, how many shards are unowned, and whether to warn.
        let table = [
            (0, 2, false),
            (9, 1, false),
            (10, 1, true),
            (30, 1, false),
            (31, 0, false),
            (32, 1, false),
            (42, 3, true),
        ];
        for (seconds, count, warns) in table {
            let now = start + Duration::from_secs(seconds);
            assert_eq!(unowned.should_report(count > 0, ttl, now), warns, "{seconds} s");
        }
    }
}

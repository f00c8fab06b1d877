//! When an overloaded sink has refused all calls of a step for longer than usual (B13): pure, with the time passed in.

use tokio::time::{Duration, Instant};

use crate::config::timing::{MAX_PROGRESS_TIMEOUT, MIN_PROGRESS_TIMEOUT};

/// The time from a refusal to the next accepted call.
#[derive(Clone, Copy, Debug)]
struct ProgressWait {
    since: Instant,
    /// The start of the wait, or its last timeout.
    restarted_at: Instant,
}

/// Measures how long a step waits for an accepted call, and derives a timeout from that.
#[derive(Debug, Default)]
pub(super) struct ProgressTimer {
    current: Option<ProgressWait>,
    last_wait: Duration,
    /// The shorter one of the last two waits, so that a single outage does not count.
    usual_wait: Duration,
    /// A lower bound of the timeout, after a timeout that smaller calls would not have avoided.
    raised_timeout: Duration,
}

impl ProgressTimer {
    /// Whether a call was refused since the last accepted call.
    pub(super) fn is_waiting(&self) -> bool {
        self.current.is_some()
    }

    pub(super) fn last_wait(&self) -> Duration {
        self.last_wait
    }

    pub(super) fn usual_wait(&self) -> Duration {
        self.usual_wait
    }

    /// How long refusals may last before the step backs off. The pause that a sink asks for is expected, too.
    pub(super) fn timeout(&self, retry_after: Duration) -> Duration {
        MIN_PROGRESS_TIMEOUT.max(2 * self.usual_wait).max(3 * retry_after).max(self.raised_timeout)
    }

    /// Records the refusal of a call. Returns whether the call has started after the `timeout`, which then runs again.
    pub(super) fn on_refused(&mut self, started_at: Instant, timeout: Duration, now: Instant) -> bool {
        let wait = self.current.get_or_insert(ProgressWait { since: now, restarted_at: now });
        let has_timed_out = started_at > wait.restarted_at + timeout;
        if has_timed_out {
            wait.restarted_at = now;
        }
        has_timed_out
    }

    pub(super) fn on_accepted(&mut self, now: Instant) {
        if let Some(wait) = self.current.take() {
            let waited = now - wait.since;
            self.usual_wait = waited.min(self.last_wait);
            self.last_wait = waited;
        }
    }

    /// Leaves the time until now out of the current wait, because a failed probe has caused it.
    pub(super) fn restart_wait(&mut self, now: Instant) {
        self.current = Some(ProgressWait { since: now, restarted_at: now });
    }

    /// For how long no call has been accepted.
    pub(super) fn waited(&self, now: Instant) -> Duration {
        self.current.map_or(Duration::ZERO, |wait| now - wait.since)
    }

    /// Makes later timeouts tolerate a wait of this length. If several instances share a limit, long waits are chance.
    pub(super) fn tolerate(&mut self, wait: Duration) {
        self.raised_timeout = self.raised_timeout.max(3 * wait).min(MAX_PROGRESS_TIMEOUT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // B13
    #[test]
    fn the_timeout_follows_the_usual_wait_and_ignores_a_single_outage() {
        // In seconds: the waits so far, the wait to tolerate, `Retry-After`, and the timeout.
        let table: [(&[u64], u64, u64, u64); 8] = [
            (&[], 0, 0, 1),
            (&[], 0, 10, 30),
            (&[5], 0, 0, 1),
            (&[5, 7], 0, 0, 10),
            (&[1, 1, 600], 0, 0, 2),
            (&[90, 90], 0, 0, 180),
            (&[1, 1], 5, 0, 15),
            (&[1, 1], 600, 0, 60),
        ];
        for row @ (waits, tolerated, retry_after, expected) in table {
            let mut timer = ProgressTimer::default();
            let mut now = Instant::now();
            for wait in waits {
                timer.on_refused(now, Duration::ZERO, now);
                now += Duration::from_secs(*wait);
                timer.on_accepted(now);
            }
            timer.tolerate(Duration::from_secs(tolerated));
            assert_eq!(timer.timeout(Duration::from_secs(retry_after)).as_secs(), expected, "{row:?}");
        }
    }

    // B13
    #[test]
    fn only_a_call_that_has_started_after_the_timeout_times_out() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let mut timer = ProgressTimer::default();
        // When a refused call has started and ended, and whether it times out after 2 s.
        for row @ (started, ended, expected) in
            [(0, 1, false), (2, 5, false), (4, 6, true), (5, 9, false), (9, 9, true)]
        {
            assert_eq!(timer.on_refused(at(started), Duration::from_secs(2), at(ended)), expected, "{row:?}");
        }
        assert_eq!(timer.waited(at(10)), Duration::from_secs(9));
    }
}

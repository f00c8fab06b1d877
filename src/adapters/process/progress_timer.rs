//! Detects that an overloaded sink has refused all calls of a step for longer than usual (B13). The logic is pure:
//! callers pass the time in.

use tokio::time::{Duration, Instant};

use crate::config::timing::{MAX_PROGRESS_TIMEOUT, MIN_PROGRESS_TIMEOUT};

/// An ongoing wait, which lasts from a refusal until the next accepted call.
#[derive(Clone, Copy, Debug)]
struct ProgressWait {
    since: Instant,
    /// When the timeout last started to run: at the start of the wait, or when it last expired.
    restarted_at: Instant,
}

/// Measures how long a step waits for an accepted call, and derives a timeout from that.
#[derive(Debug, Default)]
pub(super) struct ProgressTimer {
    current: Option<ProgressWait>,
    /// How long the last accepted call took.
    call_time: Duration,
    last_wait: Duration,
    /// The shorter of the last two waits, so that a single outage does not raise it.
    usual_wait: Duration,
    /// A lower bound on the timeout. It is raised after a timeout that smaller calls would not have avoided.
    raised_timeout: Duration,
    /// The length of the wait at the last timeout that turned out to be spurious.
    last_spurious_wait: Duration,
}

impl ProgressTimer {
    /// Returns whether a call was refused since the last accepted call.
    pub(super) fn is_waiting(&self) -> bool {
        self.current.is_some()
    }

    pub(super) fn last_wait(&self) -> Duration {
        self.last_wait
    }

    pub(super) fn usual_wait(&self) -> Duration {
        self.usual_wait
    }

    /// Returns how long refusals may last before the step backs off. The timeout allows for the usual wait, and for the
    /// delay `retry_after` that the sink has requested.
    pub(super) fn timeout(&self, retry_after: Duration) -> Duration {
        MIN_PROGRESS_TIMEOUT.max(2 * self.usual_wait).max(3 * retry_after).max(self.raised_timeout)
    }

    /// Starts a wait, unless a wait is already running.
    pub(super) fn on_refused(&mut self, now: Instant) {
        self.current.get_or_insert(ProgressWait { since: now, restarted_at: now });
    }

    /// Returns whether a refused call that started at `started_at` did so after `timeout` had elapsed. If so, the
    /// timeout restarts. `true` means that the sink has refused all calls for too long, so the congestion control
    /// changes its limits.
    ///
    /// The timeout is extended to at least twice the duration of the last accepted call, because a sink that limits
    /// concurrency refuses all other calls while a slow call is running.
    pub(super) fn check_expired(&mut self, started_at: Instant, timeout: Duration, now: Instant) -> bool {
        let Some(wait) = &mut self.current else { return false };
        let has_expired = started_at > wait.restarted_at + timeout.max(2 * self.call_time);
        if has_expired {
            wait.restarted_at = now;
        }
        has_expired
    }

    /// Records the duration of a call that the sink has accepted. If calls have been refused since the previous
    /// accepted call, this ends that wait and updates the usual wait, from which the congestion timeout is derived.
    pub(super) fn on_accepted(&mut self, started_at: Instant, now: Instant) {
        self.call_time = now - started_at;
        if let Some(wait) = self.current.take() {
            let waited = now - wait.since;
            self.usual_wait = waited.min(self.last_wait);
            self.last_wait = waited;
        }
    }

    /// Restarts the current wait. Called after a failed probe, which caused the wait so far.
    pub(super) fn restart_wait(&mut self, now: Instant) {
        self.current = Some(ProgressWait { since: now, restarted_at: now });
    }

    /// Returns how long the current wait has lasted, or zero if no call was refused since the last accepted call.
    pub(super) fn current_wait(&self, now: Instant) -> Duration {
        self.current.map_or(Duration::ZERO, |wait| now - wait.since)
    }

    /// Raises the timeout so that it tolerates a wait of this length, up to `MAX_PROGRESS_TIMEOUT`. If several
    /// instances share the sink's limit, long waits occur by chance.
    pub(super) fn raise_timeout_for(&mut self, wait: Duration) {
        self.raised_timeout = self.raised_timeout.max(MAX_PROGRESS_TIMEOUT.min(3 * wait));
    }

    /// Records that a congestion timeout was spurious: the sink has accepted a call of the old size after the `wait`
    /// that had caused the timeout, so smaller calls were not needed. Raises the timeout, so that a similar wait does
    /// not shrink the calls again.
    ///
    /// A single such wait may have been an outage, so the timeout is raised only up to a limit. If the wait recurs, it
    /// is taken to be the period of a quota, and is tolerated however long it is.
    pub(super) fn on_spurious_timeout(&mut self, wait: Duration) {
        self.raise_timeout_for(wait);
        self.raised_timeout = self.raised_timeout.max(2 * wait.min(self.last_spurious_wait));
        self.last_spurious_wait = wait;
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
                timer.on_refused(now);
                now += Duration::from_secs(*wait);
                timer.on_accepted(now, now);
            }
            timer.raise_timeout_for(Duration::from_secs(tolerated));
            assert_eq!(timer.timeout(Duration::from_secs(retry_after)).as_secs(), expected, "{row:?}");
        }
    }

    // B13
    #[test]
    fn a_long_wait_is_tolerated_once_it_has_recurred() {
        let mut timer = ProgressTimer::default();
        for (wait, expected) in [(600, 60), (300, 600), (5, 600)] {
            timer.on_spurious_timeout(Duration::from_secs(wait));
            assert_eq!(timer.timeout(Duration::ZERO).as_secs(), expected);
        }
    }

    // B13
    #[test]
    fn a_timeout_lasts_at_least_two_calls() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let mut timer = ProgressTimer::default();
        timer.on_accepted(at(0), at(10));
        timer.on_refused(at(10));
        assert!(!timer.check_expired(at(30), Duration::ZERO, at(30)));
        assert!(timer.check_expired(at(31), Duration::ZERO, at(31)));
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
            timer.on_refused(at(ended));
            assert_eq!(timer.check_expired(at(started), Duration::from_secs(2), at(ended)), expected, "{row:?}");
        }
        assert_eq!(timer.current_wait(at(10)), Duration::from_secs(9));
    }
}

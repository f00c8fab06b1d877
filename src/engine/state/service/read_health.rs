//! Tracks whether this instance can read from Kinesis, based on the results of its own reads (R10).
//!
//! An instance may be able to reach the lease store but not Kinesis. Without this check, it would request its share of
//! the leases, fail to read, release the leases, and request them again forever. Each round would stop the shards for
//! seconds.
//!
//! After a reader gives up, the instance stops requesting leases. It takes only leases that have been free for a while,
//! so that a healthy instance takes them first. If it holds no lease, it occasionally makes a read probe, and each
//! failed probe doubles the backoff. A probe that succeeds without reading lets the instance take leases again, and the
//! backoff doubles if its readers still give up. The first successful read resets all of this.

use std::sync::Mutex;

use tokio::time::{Duration, Instant};

use crate::util::mutex::lock;

/// The maximum backoff between failed read probes.
const MAX_READ_PROBE_BACKOFF: Duration = Duration::from_mins(1);

/// The maximum backoff after read probes that succeeded although the readers then failed. This can happen with enhanced
/// fan-out, where a probe reads no records and so does not show whether the stream's encryption key is usable.
const MAX_BACKOFF_AFTER_FALSE_RECOVERY: Duration = Duration::from_hours(1);

/// The state machine behind [`ReadHealth`]. It is pure: callers pass the time in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadHealthState {
    /// No reader has given up since the last successful read.
    Healthy,
    /// A reader gave up, and no read has succeeded since.
    Failing {
        backoff: Duration,
        /// When the next read probe may start. Failures before this time do not increase the backoff again.
        next_probe_at: Instant,
    },
    /// A read probe succeeded without reading anything. The next reader will show whether reads work.
    Recovering { backoff: Duration },
}

impl ReadHealthState {
    /// Returns the instance's read health after a reader gave up or a read probe failed. A read probe is a test call
    /// with which an instance that cannot read checks whether Kinesis works again.
    ///
    /// The backoff starts at `initial_backoff` and doubles with each further failure, up to a cap. Failures before
    /// `next_probe_at` change nothing.
    fn after_failure(self, initial_backoff: Duration, now: Instant) -> Self {
        let backoff = match self {
            Self::Healthy => initial_backoff,
            Self::Failing { next_probe_at, .. } if now < next_probe_at => return self,
            Self::Failing { backoff, .. } => {
                (backoff * 2).min(MAX_READ_PROBE_BACKOFF.max(initial_backoff).max(backoff))
            }
            Self::Recovering { backoff } => (backoff * 2).min(MAX_BACKOFF_AFTER_FALSE_RECOVERY),
        };
        Self::Failing { backoff, next_probe_at: now + backoff }
    }
}

/// A [`ReadHealthState`] behind a lock, shared by the tasks of a subscription.
#[derive(Debug)]
pub(crate) struct ReadHealth {
    initial_backoff: Duration,
    state: Mutex<ReadHealthState>,
}

impl ReadHealth {
    pub(crate) fn new(initial_backoff: Duration) -> Self {
        Self { initial_backoff, state: Mutex::new(ReadHealthState::Healthy) }
    }

    /// Records a successful read, which marks the instance as healthy.
    pub(crate) fn on_read_success(&self) {
        *lock(&self.state) = ReadHealthState::Healthy;
    }

    /// Records a read probe that succeeded without reading anything. The instance may take leases again, but keeps its
    /// backoff in case its readers fail.
    pub(crate) fn on_empty_probe_success(&self) {
        let mut state = lock(&self.state);
        if let ReadHealthState::Failing { backoff, .. } = *state {
            *state = ReadHealthState::Recovering { backoff };
        }
    }

    /// Records that a reader gave up, or that a read probe failed.
    pub(crate) fn on_read_failure(&self, now: Instant) {
        let mut state = lock(&self.state);
        *state = state.after_failure(self.initial_backoff, now);
    }

    /// Returns how long a lease must have been free before this instance takes it. The delay applies while this
    /// instance's reads fail, so that a healthy instance takes the lease first. Returns `None` if the instance is
    /// healthy or may have recovered.
    pub(crate) fn backoff(&self) -> Option<Duration> {
        match *lock(&self.state) {
            ReadHealthState::Healthy | ReadHealthState::Recovering { .. } => None,
            ReadHealthState::Failing { backoff, .. } => {
                Some(backoff.min(MAX_READ_PROBE_BACKOFF.max(self.initial_backoff)))
            }
        }
    }

    /// Returns whether reads have been failing and the backoff has elapsed, so that a read probe is due.
    pub(crate) fn is_read_probe_due(&self, now: Instant) -> bool {
        matches!(*lock(&self.state), ReadHealthState::Failing { next_probe_at, .. } if now >= next_probe_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // R10
    #[test]
    fn the_pause_doubles_with_each_trial_that_fails_and_ends_with_a_good_read() {
        let start = Instant::now();
        let health = ReadHealth::new(Duration::from_secs(6));
        // The second, whether a read was good (or a reader gave up), the pause then, and when a trial is due.
        let table = [
            (0, true, None, None),
            (1, false, Some(6), Some(7)),
            (2, false, Some(6), Some(7)),
            (6, false, Some(6), Some(7)),
            (7, false, Some(12), Some(19)),
            (20, false, Some(24), Some(44)),
            (44, false, Some(48), Some(92)),
            (92, false, Some(60), Some(152)),
            (152, false, Some(60), Some(212)),
            (153, true, None, None),
            (154, false, Some(6), Some(160)),
        ];
        assert_eq!(health.backoff(), None);
        for (second, is_good, pause, trial) in table {
            let at = |second| start + Duration::from_secs(second);
            if is_good {
                health.on_read_success();
            } else {
                health.on_read_failure(at(second));
            }
            assert_eq!(health.backoff(), pause.map(Duration::from_secs), "{second} s");
            let is_due = |second| health.is_read_probe_due(at(second));
            match trial {
                Some(trial) => assert_eq!((is_due(trial - 1), is_due(trial)), (false, true), "{second} s"),
                None => assert!(!is_due(1_000), "{second} s"),
            }
        }
    }

    // R10, R11
    #[test]
    fn an_instance_that_passes_trials_and_cannot_read_tries_ever_more_rarely() {
        let (mut second, start) = (0, Instant::now());
        let health = ReadHealth::new(Duration::from_secs(6));
        let mut pauses = Vec::new();
        for _ in 0..12 {
            health.on_read_failure(start + Duration::from_secs(second));
            let begun = second;
            while !health.is_read_probe_due(start + Duration::from_secs(second)) {
                second += 1;
            }
            pauses.push(second - begun);
            health.on_empty_probe_success();
            assert_eq!(health.backoff(), None);
        }
        assert_eq!(pauses, [6, 12, 24, 48, 96, 192, 384, 768, 1_536, 3_072, 3_600, 3_600]);
    }
}

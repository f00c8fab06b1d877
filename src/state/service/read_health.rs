//! Whether this instance can read from Kinesis, judged by its own reads (R10).
//!
//! **Why.** An instance may reach the lease store and not Kinesis. Without this, it would ask for its share, give up
//! reading, release the leases, and ask again without an end. Each round would stop the shards for seconds.
//!
//! **What follows.** Once a reader gave up, the instance asks for no leases, and takes only leases that stood free for
//! a while, so that an instance that can read takes them first. If it holds no lease, it makes a trial now and then.
//! Each trial that fails doubles the pause. One that passes without a read lets the instance take leases again, and the
//! pause doubles if its readers still give up. The first good read ends all that.

use std::sync::Mutex;

use tokio::time::{Duration, Instant};

use crate::util::mutex::lock;

/// The longest pause between two trials that fail.
const MAX_READ_PROBE_BACKOFF: Duration = Duration::from_mins(1);

/// The longest pause after trials that passed, although no reader could read then. A trial with enhanced fan-out does
/// not read: it does not show whether the key of the stream can be used.
const MAX_BACKOFF_AFTER_FALSE_RECOVERY: Duration = Duration::from_hours(1);

/// What the own reads have shown. Pure, with the time passed in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadHealthState {
    /// No reader gave up since the last good read.
    Healthy,
    /// A reader gave up, and no read was good since.
    Failing {
        backoff: Duration,
        /// When the next trial may begin. Failures before that belong to the last trial.
        next_probe_at: Instant,
    },
    /// A trial passed that read nothing. The next reader shows whether reads are good.
    Recovering { backoff: Duration },
}

impl ReadHealthState {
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

/// [`ReadHealthState`] as the tasks of a subscription share it.
#[derive(Debug)]
pub(crate) struct ReadHealth {
    initial_backoff: Duration,
    state: Mutex<ReadHealthState>,
}

impl ReadHealth {
    pub(crate) fn new(initial_backoff: Duration) -> Self {
        Self { initial_backoff, state: Mutex::new(ReadHealthState::Healthy) }
    }

    /// A read was good.
    pub(crate) fn on_read_success(&self) {
        *lock(&self.state) = ReadHealthState::Healthy;
    }

    /// A trial passed that read nothing.
    pub(crate) fn on_empty_probe_success(&self) {
        let mut state = lock(&self.state);
        if let ReadHealthState::Failing { backoff, .. } = *state {
            *state = ReadHealthState::Recovering { backoff };
        }
    }

    /// A reader gave up, or a trial read failed.
    pub(crate) fn on_read_failure(&self, now: Instant) {
        let mut state = lock(&self.state);
        *state = state.after_failure(self.initial_backoff, now);
    }

    /// How long a lease must have stood free before this instance takes it. None if it can read, or may be able to.
    pub(crate) fn backoff(&self) -> Option<Duration> {
        match *lock(&self.state) {
            ReadHealthState::Healthy | ReadHealthState::Recovering { .. } => None,
            ReadHealthState::Failing { backoff, .. } => {
                Some(backoff.min(MAX_READ_PROBE_BACKOFF.max(self.initial_backoff)))
            }
        }
    }

    /// Whether this instance, which could not read, may try again now.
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

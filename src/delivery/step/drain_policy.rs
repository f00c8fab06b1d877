//! Decides how long a step keeps waiting after its input has ended (B9). The logic is pure: callers pass the time in.
//!
//! When its input ends, a step finishes the items that it has, however long that takes. It cancels its calls only if it
//! finishes nothing for `drain_timeout`, so that a hung call cannot keep the program from exiting. A job, meaning a
//! pipeline whose input has a known length, gets more time. The archive and `try_for_each_chunk` have no such timeout,
//! and an earlier step has it only if its items go to an ending that allows it.

use tokio::time::{Duration, Instant};

use crate::config::timing::{MAX_WAIT_REPORT_GAP, UNSETTLED_LIMIT};

/// The reason why a step is still waiting after its own input, or an upstream step's input, has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DrainWait {
    /// A step before the ending is waiting for its calls or retries. `has_timed_out` is `true` if the last failure
    /// was a timeout.
    CallsBeforeEnding { has_timed_out: bool },
    /// `handle` is waiting for its calls. `has_more` is `true` if further items may be waiting for a call, in `handle`
    /// or in an upstream step.
    HandleCalls { has_more: bool },
    /// `handle` has parts that are waiting for a retry. During an outage, a longer timeout would only use up their
    /// attempts.
    HandleRetries,
    /// Items that an overloaded sink has refused are waiting in their slots.
    OverloadedSink,
    /// The items of a step with slots are waiting for a paused shard.
    PausedShard,
    /// A downstream step is full.
    FullDownstreamStep,
    /// An upstream step of this library still has items, and enforces its own timeout.
    BusyUpstreamStep,
    /// The step is waiting for a combinator from another crate, which may be working on many items without yielding
    /// any.
    Combinator,
    /// `process` or `process_chunks` is waiting for its calls. `is_bounded` is `true` if the subscription is a bounded
    /// read.
    Batches { is_bounded: bool },
}

/// The properties of a step that determine its drain timeout.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DrainPolicy {
    /// Whether the input has a known maximum length, as after `take`. The end of such an input is not a request to
    /// stop.
    pub(crate) has_known_length: bool,
    /// The user's timeout for a single call, if any.
    pub(crate) call_timeout: Option<Duration>,
}

impl DrainPolicy {
    /// Returns how long a step whose input has ended may make no progress before it cancels its calls, or
    /// `None` if it waits indefinitely. `wait` says what the step is waiting for. A wait for another step of this
    /// library has no timeout, because that step enforces its own.
    ///
    /// `drain` is the subscription's `drain_timeout`, and `has_max_attempts` is `true` if `max_attempts` is set.
    pub(crate) fn progress_timeout(self, wait: DrainWait, drain: Duration, has_max_attempts: bool) -> Option<Duration> {
        // A call that is within the user's timeout is not hung, so wait at least that long.
        let base_timeout = drain.max(self.call_timeout.unwrap_or_default());
        match wait {
            // This job has no call timeout, so its calls may be slow. If a slow call were cancelled, every restart
            // would stop at the same call.
            DrainWait::CallsBeforeEnding { .. } | DrainWait::HandleCalls { has_more: true }
                if self.has_known_length && self.call_timeout.is_none() =>
            {
                Some(base_timeout.max(UNSETTLED_LIMIT))
            }
            // The program has requested a number of items, and must get them even after an outage. The exception is
            // calls that keep timing out, unless `max_attempts` limits their retries.
            DrainWait::CallsBeforeEnding { has_timed_out }
                if self.has_known_length && (has_max_attempts || !has_timed_out) =>
            {
                None
            }
            DrainWait::OverloadedSink if self.has_known_length => None,
            // A bounded read or an input of known length waits for its calls indefinitely.
            DrainWait::Batches { is_bounded } if is_bounded || self.has_known_length => None,
            DrainWait::CallsBeforeEnding { .. }
            | DrainWait::Batches { .. }
            | DrainWait::HandleCalls { .. }
            | DrainWait::HandleRetries
            | DrainWait::OverloadedSink
            | DrainWait::PausedShard => Some(base_timeout),
            DrainWait::FullDownstreamStep | DrainWait::BusyUpstreamStep => None,
            DrainWait::Combinator => Some(base_timeout.max(UNSETTLED_LIMIT)),
        }
    }
}

/// Measures how long a step has neither received nor finished an item.
#[derive(Debug, Default)]
pub(crate) struct NoProgressTimer {
    /// How many times upstream steps had been polled while finishing their last items, as of the last check.
    pub(super) busy_polls: usize,
    /// The time of the last check, and the time without progress accumulated by then.
    last_check: Option<(Instant, Duration)>,
}

impl NoProgressTimer {
    #[inline]
    pub(crate) fn reset(&mut self) {
        self.last_check = None;
    }

    /// Adds the time since the last check to the step's time without progress, and returns when to check again. Returns
    /// `None` once there has been no progress for `limit`, and the step then cancels its calls. Without a limit, the
    /// timer is reset and never expires.
    pub(super) fn check(&mut self, limit: Option<Duration>, now: Instant) -> Option<Instant> {
        let Some(limit) = limit else {
            self.reset();
            return Some(now + MAX_WAIT_REPORT_GAP);
        };
        // Cap the time between two checks. A longer gap means that a downstream combinator did not poll the step, so
        // its calls could not run.
        let elapsed =
            self.last_check.map_or(Duration::ZERO, |(at, elapsed)| elapsed + (now - at).min(MAX_WAIT_REPORT_GAP));
        self.last_check = Some((now, elapsed));
        (elapsed < limit).then(|| now + limit.saturating_sub(elapsed).min(MAX_WAIT_REPORT_GAP / 2))
    }
}

/// The state of the one-time warning that an ending is still running long after its input has ended.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SlowDrainWarning {
    /// No warning is pending, because the step has not seen its input end.
    Inactive,
    /// The step has been finishing its items since this time.
    PendingSince(Instant),
    Reported,
}

impl SlowDrainWarning {
    /// Cancels a pending warning, because the input is open.
    /// An input can be open again after it has ended, as when the first stream of a `chain` ends.
    #[inline]
    pub(crate) fn reset(&mut self) {
        if let Self::PendingSince(_) = self {
            *self = Self::Inactive;
        }
    }

    /// Returns `true` exactly once, when it is time to warn. The first call starts the timer, and the warning is due
    /// `drain` later.
    pub(super) fn take_if_due(&mut self, drain: Duration, now: Instant) -> bool {
        match *self {
            Self::Inactive => *self = Self::PendingSince(now),
            Self::PendingSince(since) if now - since >= drain => {
                *self = Self::Reported;
                return true;
            }
            Self::PendingSince(_) | Self::Reported => {}
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // B9
    #[test]
    fn the_limit_is_the_drain_unless_a_setting_or_another_step_explains_the_wait() {
        const CALLS: DrainWait = DrainWait::CallsBeforeEnding { has_timed_out: false };
        // Whether the input has a length; the timeout and the limit, in seconds.
        let table = [
            (CALLS, false, None, Some(20)),
            (CALLS, false, Some(5), Some(20)),
            (CALLS, false, Some(60), Some(60)),
            (CALLS, true, Some(5), None),
            (CALLS, true, None, Some(300)),
            (DrainWait::HandleCalls { has_more: true }, true, None, Some(300)),
            (DrainWait::HandleCalls { has_more: true }, true, Some(5), Some(20)),
            (DrainWait::HandleCalls { has_more: true }, false, None, Some(20)),
            (DrainWait::HandleCalls { has_more: false }, true, None, Some(20)),
            (DrainWait::HandleRetries, true, None, Some(20)),
            (DrainWait::OverloadedSink, true, Some(5), None),
            (DrainWait::OverloadedSink, false, None, Some(20)),
            (DrainWait::PausedShard, true, Some(5), Some(20)),
            (DrainWait::FullDownstreamStep, false, None, None),
            (DrainWait::BusyUpstreamStep, false, None, None),
            (DrainWait::Combinator, false, None, Some(300)),
            (DrainWait::Batches { is_bounded: false }, false, None, Some(20)),
            (DrainWait::Batches { is_bounded: false }, false, Some(60), Some(60)),
            (DrainWait::Batches { is_bounded: false }, true, None, None),
            (DrainWait::Batches { is_bounded: true }, false, None, None),
        ];
        for row @ (awaited, has_known_length, timeout, limit) in table {
            let rule = DrainPolicy { has_known_length, call_timeout: timeout.map(Duration::from_secs) };
            assert_eq!(
                rule.progress_timeout(awaited, Duration::from_secs(20), false),
                limit.map(Duration::from_secs),
                "{row:?}"
            );
        }
    }

    // B9
    #[test]
    fn retries_are_owed_after_take_unless_calls_hang_without_a_limit() {
        let table = [
            (true, false, false, true),
            (true, true, true, true),
            (true, true, false, false),
            (false, false, true, false),
        ];
        for row @ (has_known_length, has_timed_out, has_max_attempts, is_owed) in table {
            let rule = DrainPolicy { has_known_length, call_timeout: Some(Duration::from_secs(5)) };
            let limit = rule.progress_timeout(
                DrainWait::CallsBeforeEnding { has_timed_out },
                Duration::from_secs(20),
                has_max_attempts,
            );
            assert_eq!(limit.is_none(), is_owed, "{row:?}");
        }
    }

    // B9
    #[test]
    fn the_time_in_which_a_step_is_held_back_or_not_polled_does_not_count() {
        let start = Instant::now();
        let mut standstill = NoProgressTimer::default();
        // The second of the check, its limit, and whether the step goes on waiting.
        let table =
            [(0, Some(2), true), (1, None, true), (2, Some(2), true), (60, Some(2), true), (61, Some(2), false)];
        for (second, limit, waits) in table {
            let next = standstill.check(limit.map(Duration::from_secs), start + Duration::from_secs(second));
            assert_eq!(next.is_some(), waits, "at {second} s");
        }
    }
}

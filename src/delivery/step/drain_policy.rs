//! What the end or an error of its input means for a step (B9, L9): pure, with the time passed in.
//!
//! The end of the input means "finish what you have", however long that takes. Only a step that finishes nothing for
//! `drain_timeout` cancels its calls, so that a call which hangs cannot keep the program from ending. A job, whose
//! input states its length, gets more time. The archive has no such limit, and a step with slots has one only in a
//! pipeline that ends in `handle`.

use tokio::time::{Duration, Instant};

use crate::config::timing::{MAX_WAIT_REPORT_GAP, UNSETTLED_LIMIT};

/// What a step waits for, once its input or that of an earlier step has ended or failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DrainWait {
    /// A step before `handle` waits for its calls or retries. The last failure may have been a timeout.
    Calls { has_timed_out: bool },
    /// `handle` waits for its calls. Further items may wait for a call, there or in an earlier step.
    HandleCalls { has_more: bool },
    /// `handle` has parts that wait for a retry. More time would only spend their attempts in an outage.
    HandleRetries,
    /// Items that an overloaded sink has refused wait in their slots.
    OverloadedSink,
    /// The items of a step with slots wait for a shard that is paused.
    PausedShard,
    /// A later step is full.
    LaterStep,
    /// An earlier step of the library still has items, and judges its own wait.
    EarlierStep,
    /// A combinator of another crate, which may be working on many items without yielding one.
    Combinator,
    /// `process` or `process_chunks` waits for its calls. The subscription may be that of a bounded read.
    Batches { is_bounded: bool },
    /// `process` or `process_chunks` waits for its calls after an error, which may have ended the subscription.
    BatchesAfterError { can_settle: bool },
}

/// What the program has said of one step.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DrainPolicy {
    /// The input has stated its length, as after `take`. Its end is no request to stop.
    pub(crate) has_known_length: bool,
    /// How long a call may take.
    pub(crate) call_timeout: Option<Duration>,
}

impl DrainPolicy {
    /// How long the step may go without progress before it cancels its calls. None if it waits without a limit.
    pub(crate) fn progress_timeout(self, wait: DrainWait, drain: Duration, has_max_attempts: bool) -> Option<Duration> {
        // A call within its timeout does not hang: the user has said that it may take so long.
        let base_timeout = drain.max(self.call_timeout.unwrap_or_default());
        match wait {
            // Nothing says how long a call of this job takes. If a slow one were cancelled, each start would end at it.
            DrainWait::Calls { .. } | DrainWait::HandleCalls { has_more: true }
                if self.has_known_length && self.call_timeout.is_none() =>
            {
                Some(base_timeout.max(UNSETTLED_LIMIT))
            }
            // The program has asked for a number of items, and must get them also after an outage. Calls that hang are
            // the exception, unless `max_attempts` ends them.
            DrainWait::Calls { has_timed_out } if self.has_known_length && (has_max_attempts || !has_timed_out) => None,
            DrainWait::OverloadedSink if self.has_known_length => None,
            // A job waits for its calls.
            DrainWait::Batches { is_bounded } if is_bounded || self.has_known_length => None,
            DrainWait::Calls { .. }
            | DrainWait::Batches { .. }
            | DrainWait::HandleCalls { .. }
            | DrainWait::HandleRetries
            | DrainWait::OverloadedSink
            | DrainWait::PausedShard => Some(base_timeout),
            DrainWait::LaterStep | DrainWait::EarlierStep => None,
            DrainWait::Combinator => Some(base_timeout.max(UNSETTLED_LIMIT)),
            DrainWait::BatchesAfterError { can_settle: true } => Some(drain),
            DrainWait::BatchesAfterError { can_settle: false } => Some(Duration::ZERO),
        }
    }
}

/// The time for which a step has neither got nor finished an item.
#[derive(Debug, Default)]
pub(crate) struct NoProgressTimer {
    /// How often earlier steps had been polled with their last items, at the last check.
    pub(super) busy_polls: usize,
    /// The last check, and the time that had counted by then.
    last_check: Option<(Instant, Duration)>,
}

impl NoProgressTimer {
    #[inline]
    pub(crate) fn reset(&mut self) {
        self.last_check = None;
    }

    /// When to check again. None once the standstill has lasted for the `limit`.
    pub(super) fn check(&mut self, limit: Option<Duration>, now: Instant) -> Option<Instant> {
        let Some(limit) = limit else {
            self.reset();
            return Some(now + MAX_WAIT_REPORT_GAP);
        };
        // A longer gap means that a later combinator has not polled the step, whose calls could not run then.
        let elapsed =
            self.last_check.map_or(Duration::ZERO, |(at, elapsed)| elapsed + (now - at).min(MAX_WAIT_REPORT_GAP));
        self.last_check = Some((now, elapsed));
        (elapsed < limit).then(|| now + limit.saturating_sub(elapsed).min(MAX_WAIT_REPORT_GAP / 2))
    }
}

/// How long `handle` has gone on after the end of its input.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SlowDrainWarning {
    Inactive,
    PendingSince(Instant),
    Reported,
}

impl SlowDrainWarning {
    /// Notes that the input is open. It may have ended before, as the first stream of a `chain` does.
    #[inline]
    pub(crate) fn reset(&mut self) {
        if let Self::PendingSince(_) = self {
            *self = Self::Inactive;
        }
    }

    /// True once: at the first check that comes a `drain` after the first one.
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
        const CALLS: DrainWait = DrainWait::Calls { has_timed_out: false };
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
            (DrainWait::LaterStep, false, None, None),
            (DrainWait::EarlierStep, false, None, None),
            (DrainWait::Combinator, false, None, Some(300)),
            (DrainWait::Batches { is_bounded: false }, false, None, Some(20)),
            (DrainWait::Batches { is_bounded: false }, false, Some(60), Some(60)),
            (DrainWait::Batches { is_bounded: false }, true, None, None),
            (DrainWait::Batches { is_bounded: true }, false, None, None),
            (DrainWait::BatchesAfterError { can_settle: true }, true, None, Some(20)),
            (DrainWait::BatchesAfterError { can_settle: false }, false, None, Some(0)),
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
            let limit =
                rule.progress_timeout(DrainWait::Calls { has_timed_out }, Duration::from_secs(20), has_max_attempts);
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

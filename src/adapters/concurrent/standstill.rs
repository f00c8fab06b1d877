//! When a step of `handle`'s pipeline gives up its last items after the end of the input (B9): pure, with the time
//! passed in.
//!
//! The end of the input means "finish what you have", however long that takes. Only a step that finishes nothing for
//! `drain_timeout` cancels its calls, so that a call which hangs cannot keep the program from ending.

use tokio::time::{Duration, Instant};

use crate::config::timing::{LONGEST_REPORT_GAP, UNSETTLED_LIMIT};

/// What a step waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Awaited {
    /// Calls or retries of its own that may go on for ever.
    OwnCalls,
    /// Retries that the step has to see through: see [`RetryWait::is_owed`].
    OwedRetries,
    /// Another step of the library, which judges its own wait.
    OtherStep,
    /// A combinator of another crate, which may be working on many items without yielding one.
    Combinator,
}

impl Awaited {
    /// How long the step may go without progress. None if this wait does not count. `timeout` is that of its calls.
    pub(super) fn limit(self, drain: Duration, timeout: Option<Duration>) -> Option<Duration> {
        // A call within its timeout does not hang: the user has said that it may take so long.
        let own = drain.max(timeout.unwrap_or_default());
        match self {
            Self::OwnCalls => Some(own),
            Self::Combinator => Some(own.max(UNSETTLED_LIMIT)),
            Self::OwedRetries | Self::OtherStep => None,
        }
    }
}

/// What a step that retries in place adds to its wait.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RetryWait {
    /// How many items await a retry.
    pub(crate) items: usize,
    /// The input has stated its length, as after `take`.
    pub(crate) has_length: bool,
    /// The last failure was a timeout.
    pub(crate) has_timed_out: bool,
}

impl RetryWait {
    /// Whether the retries go on for as long as they take. The program has asked for a number of items, and must get
    /// them also after an outage. Calls that hang are the exception, unless `max_attempts` ends them.
    pub(super) fn is_owed(self, has_max_attempts: bool) -> bool {
        self.has_length && (has_max_attempts || !self.has_timed_out)
    }
}

/// The time for which a step has neither got nor finished an item.
#[derive(Debug, Default)]
pub(super) struct Standstill {
    /// The last check, and the time that had counted by then.
    checked: Option<(Instant, Duration)>,
}

impl Standstill {
    #[inline]
    pub(super) fn end(&mut self) {
        self.checked = None;
    }

    /// When to check again. None once the standstill has lasted for the `limit`.
    pub(super) fn check(&mut self, limit: Option<Duration>, now: Instant) -> Option<Instant> {
        let Some(limit) = limit else {
            self.end();
            return Some(now + LONGEST_REPORT_GAP);
        };
        // A longer gap means that a later combinator has not polled the step, whose calls could not run then.
        let lasted = self.checked.map_or(Duration::ZERO, |(at, lasted)| lasted + (now - at).min(LONGEST_REPORT_GAP));
        self.checked = Some((now, lasted));
        (lasted < limit).then(|| now + limit.saturating_sub(lasted).min(LONGEST_REPORT_GAP / 2))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // B9
    #[test]
    fn the_limit_is_the_drain_unless_a_setting_or_another_step_explains_the_wait() {
        // The timeout and the limit, in seconds.
        let table = [
            (Awaited::OwnCalls, None, Some(20)),
            (Awaited::OwnCalls, Some(5), Some(20)),
            (Awaited::OwnCalls, Some(60), Some(60)),
            (Awaited::OwedRetries, Some(5), None),
            (Awaited::OtherStep, None, None),
            (Awaited::Combinator, None, Some(300)),
        ];
        for (awaited, timeout, limit) in table {
            let found = awaited.limit(Duration::from_secs(20), timeout.map(Duration::from_secs));
            assert_eq!(found, limit.map(Duration::from_secs), "{awaited:?}, {timeout:?}");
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
        for row @ (has_length, has_timed_out, has_max_attempts, is_owed) in table {
            assert_eq!(RetryWait { items: 1, has_length, has_timed_out }.is_owed(has_max_attempts), is_owed, "{row:?}");
        }
    }

    // B9
    #[test]
    fn the_time_in_which_a_step_is_held_back_or_not_polled_does_not_count() {
        let start = Instant::now();
        let mut standstill = Standstill::default();
        // The second of the check, its limit, and whether the step goes on waiting.
        let table =
            [(0, Some(2), true), (1, None, true), (2, Some(2), true), (60, Some(2), true), (61, Some(2), false)];
        for (second, limit, waits) in table {
            let next = standstill.check(limit.map(Duration::from_secs), start + Duration::from_secs(second));
            assert_eq!(next.is_some(), waits, "at {second} s");
        }
    }
}

//! Rate-limits the log lines for failures that can affect many shards at the same time.
//!
//! During an outage, every shard fails once a second, and a line for each failure would flood the log. So only the
//! first failure with a given cause is logged at WARN, or at ERROR if it needs an operator. Repeats are logged at
//! DEBUG, and a summary line reports their number every 30 s.

use std::{
    collections::HashMap,
    mem::{self, Discriminant},
    sync::Mutex,
};

use tokio::time::{Duration, Instant};

use crate::{
    error::{
        KinesisError,
        service::{FailureKind, StoreError},
        work::Recovery,
    },
    util::mutex::lock,
};

/// How long repeats of a warning are counted before their number is logged.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(30);

/// The maximum number of distinct reasons that are logged in full for one log message while they keep recurring.
/// Without a limit, a reason that names its record would count as new every time.
const MAX_REASONS_PER_LINE: usize = 16;
/// The maximum number of variants of one reason that are logged in full. Variants differ only in words that contain
/// digits, such as sequence numbers.
const MAX_VARIANTS_PER_REASON: usize = 3;

/// The cause of a warning. Warnings with the same cause are treated as repeats of each other.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WarningCause<'a> {
    key: WarningKey,
    recovery: Recovery,
    reason: Option<&'a str>,
}

/// Identifies a kind of log line, regardless of the reason text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct WarningKey {
    /// The fixed text at the start of the log line.
    message: &'static str,
    /// The text that follows `message` in the log line. May be empty.
    action: &'static str,
    error: Option<Discriminant<KinesisError>>,
    kind: Option<FailureKind>,
}

impl<'a> WarningCause<'a> {
    /// Creates a `WarningCause`, by which repeats of a warning are recognized and rate-limited. The cause is identified
    /// by `message` alone, without an error variant or a failure kind. Its first occurrence is logged at WARN.
    pub(crate) fn for_message(message: &'static str) -> Self {
        Self {
            key: WarningKey { message, action: "", error: None, kind: None },
            recovery: Recovery::Uncertain,
            reason: None,
        }
    }

    /// Creates the cause for a failed lease store call. The log line consists of `message` followed by `action`.
    pub(crate) fn for_store_error(message: &'static str, action: &'static str, error: &StoreError) -> Self {
        Self { key: WarningKey { action, ..Self::for_message(message).key }, recovery: error.recovery(), reason: None }
    }

    /// Creates the cause for a Kinesis call that failed with `kind`.
    pub(crate) fn for_failure_kind(message: &'static str, kind: FailureKind) -> Self {
        let key = WarningKey { kind: Some(kind), ..Self::for_message(message).key };
        Self { key, recovery: kind.recovery(), reason: None }
    }

    /// Creates the `WarningCause` by which repeated log lines for a subscription error are rate-limited. Each variant
    /// of [`KinesisError`] is a separate cause, and `Read` and `List` errors are further distinguished by their
    /// [`FailureKind`].
    pub(crate) fn for_error(message: &'static str, error: &KinesisError) -> Self {
        let kind = match error {
            KinesisError::Read { source, .. } | KinesisError::List { source, .. } => Some(source.kind()),
            _ => None,
        };
        let recovery = error.interrupted_work().map_or(Recovery::Automatic, |(_, recovery)| recovery);
        Self {
            key: WarningKey { message, action: "", error: Some(mem::discriminant(error)), kind },
            recovery,
            reason: None,
        }
    }

    /// Adds the failure's reason text, so that a warning with a new reason is logged in full instead of counted as a
    /// repeat.
    pub(crate) fn with_reason(self, reason: &'a str) -> Self {
        Self { reason: Some(reason), ..self }
    }
}

/// The number of times that a cause has repeated since `since`, which is the time of its first warning or its last
/// summary.
#[derive(Clone, Debug, PartialEq, Eq)]
struct RepeatCount {
    since: Instant,
    count: u64,
    /// The words in the reason that contain no digit. Reasons with the same words share this count.
    reason_words: Vec<String>,
    /// The variants of the reason that were logged in full.
    logged_reasons: Vec<String>,
    /// The reason of the most recent repeat, for the summary line.
    last_reason: Option<String>,
}

/// Returns the words in `reason` that contain no digit, so that reasons that differ only in ids or numbers compare
/// equal.
fn words_without_digits(reason: &str) -> impl Iterator<Item = &str> {
    reason.split_whitespace().filter(|word| !word.contains(|ch: char| ch.is_ascii_digit()))
}

/// The repeat counts for one subscription's warnings. The logic is pure: callers pass the time in.
#[derive(Debug, Default)]
struct WarningCounts(HashMap<WarningKey, Vec<RepeatCount>>);

impl WarningCounts {
    /// Records an occurrence of `cause`. Returns `true` if it should be logged in full, or `false` if it was counted as
    /// a repeat.
    ///
    /// A new reason is logged in full, as are its variants with different numbers, up to `MAX_VARIANTS_PER_REASON` in
    /// total. Once a log line has `MAX_REASONS_PER_LINE` reasons, further new reasons count as repeats of the last
    /// entry.
    fn should_log(&mut self, cause: WarningCause<'_>, now: Instant) -> bool {
        let (repeat_counts, reason) = (self.0.entry(cause.key).or_default(), cause.reason.unwrap_or_default());
        let known = repeat_counts.iter().position(|known| words_without_digits(reason).eq(&known.reason_words));
        let Some(index) = known.or((repeat_counts.len() == MAX_REASONS_PER_LINE).then_some(MAX_REASONS_PER_LINE - 1))
        else {
            let reason_words = words_without_digits(reason).map(String::from).collect();
            repeat_counts.push(RepeatCount {
                since: now,
                count: 0,
                reason_words,
                logged_reasons: vec![reason.to_owned()],
                last_reason: None,
            });
            return true;
        };
        let repeats = &mut repeat_counts[index];
        if known.is_some()
            && repeats.logged_reasons.len() < MAX_VARIANTS_PER_REASON
            && !repeats.logged_reasons.iter().any(|old| old == reason)
        {
            repeats.logged_reasons.push(reason.to_owned());
            return true;
        }
        (repeats.count, repeats.last_reason) = (repeats.count + 1, cause.reason.map(String::from));
        false
    }

    /// Returns the warning causes that repeated during a `SUMMARY_INTERVAL` that has elapsed, so that the caller logs a
    /// summary line for each, and restarts their counts. Removes the causes that did not repeat, so that their next
    /// occurrence is logged in full again.
    fn take_due(&mut self, now: Instant) -> Vec<(WarningKey, RepeatCount)> {
        let mut due = Vec::new();
        self.0.retain(|key, causes| {
            causes.retain(|repeats| now - repeats.since < SUMMARY_INTERVAL || repeats.count > 0);
            for repeats in causes.iter_mut().filter(|repeats| now - repeats.since >= SUMMARY_INTERVAL) {
                due.push((*key, repeats.clone()));
                (repeats.since, repeats.count) = (now, 0);
            }
            !causes.is_empty()
        });
        due
    }
}

/// Rate-limits warnings: the first occurrence of a cause is logged in full, and repeats are counted for a periodic
/// summary.
#[derive(Debug, Default)]
pub(crate) struct WarningLimiter(Mutex<WarningCounts>);

impl WarningLimiter {
    /// Records an occurrence of `cause`, and returns the severity at which to log it: DEBUG for a repeat of a logged
    /// failure, and otherwise ERROR if the failure needs an operator, or WARN if it may clear without one.
    pub(crate) fn severity(&self, cause: WarningCause<'_>) -> Severity {
        match cause.recovery {
            _ if !lock(&self.0).should_log(cause, Instant::now()) => Severity::Repeated,
            Recovery::NeedsOperator => Severity::Lasting,
            Recovery::Automatic | Recovery::Uncertain => Severity::Transient,
        }
    }

    /// Resets the repeat counts of the messages that start with `prefix`. Call this when the problem is over, because a
    /// later summary would wrongly suggest that it continues.
    pub(crate) fn reset_repeats(&self, prefix: &str) {
        for (_, causes) in lock(&self.0).0.iter_mut().filter(|(key, _)| key.message.starts_with(prefix)) {
            for repeats in causes {
                repeats.count = 0;
            }
        }
    }

    /// Logs a summary line with the repeat count for each warning cause whose summary is due. The repeats themselves
    /// were logged only at DEBUG. No timer drives the summaries, so the limiter's owner calls this regularly.
    pub(crate) fn log_repeats(&self, stream: Option<&str>) {
        let stream = stream.map(tracing::field::display);
        let now = Instant::now();
        let due = lock(&self.0).take_due(now);
        for (WarningKey { message, action, kind, .. }, RepeatCount { since, count, last_reason, .. }) in due {
            let (line, within) = ([message, action].join(" "), now - since);
            let kind = kind.map(tracing::field::debug);
            tracing::warn!(stream, kind, count, ?within, last = last_reason, "{} ({count} more)", line.trim_end());
        }
    }
}

/// The level at which a failure is logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Severity {
    /// Logged at ERROR: the failure needs an operator.
    Lasting,
    /// Logged at WARN: the failure may clear without intervention.
    Transient,
    /// Logged at DEBUG: a failure with the same cause has already been logged.
    Repeated,
}

/// Logs a failure at the level of its [`Severity`].
macro_rules! log_failure {
    ($severity:expr, $($fields:tt)*) => {
        match $severity {
            $crate::monitoring::status::warnings::Severity::Lasting => tracing::error!($($fields)*),
            $crate::monitoring::status::warnings::Severity::Transient => tracing::warn!($($fields)*),
            $crate::monitoring::status::warnings::Severity::Repeated => tracing::debug!($($fields)*),
        }
    };
}
pub(crate) use log_failure;

#[cfg(test)]
mod runbook;

#[cfg(test)]
mod tests {
    use super::*;

    // L8
    #[test]
    fn a_failure_that_waiting_does_not_end_is_an_error() {
        let warnings = WarningLimiter::default();
        let severity = |kind: FailureKind| warnings.severity(WarningCause::for_failure_kind("a read failed", kind));
        assert_eq!(severity(FailureKind::Denied), Severity::Lasting);
        assert_eq!(severity(FailureKind::Denied), Severity::Repeated);
        assert_eq!(severity(FailureKind::Unreachable), Severity::Transient);
        assert_eq!(severity(FailureKind::Credentials), Severity::Transient);
    }

    fn due(counted: &mut WarningCounts, now: Instant) -> Vec<(WarningKey, u64, Duration)> {
        counted.take_due(now).into_iter().map(|(line, repeats)| (line, repeats.count, now - repeats.since)).collect()
    }

    // L8
    #[test]
    fn a_new_reason_is_logged_in_full_but_reasons_that_name_their_record_are_no_flood() {
        let (mut counted, now) = (WarningCounts::default(), Instant::now());
        let mut is_first =
            |reason: &str| counted.should_log(WarningCause::for_message("it failed").with_reason(reason), now);
        assert_eq!(
            ["refused", "timed out", "refused", "HTTP 500", "HTTP 503"].map(&mut is_first),
            [true, true, false, true, true]
        );
        assert_eq!((0..1_000).filter(|row| is_first(&format!("row {row} is wrong"))).count(), MAX_VARIANTS_PER_REASON);
        assert!(is_first("the disk is full"));
        assert!((1..1_000).filter(|letters| is_first(&"x".repeat(*letters))).count() < MAX_REASONS_PER_LINE);
    }

    // L8
    #[test]
    fn the_first_warning_of_a_cause_is_logged_and_the_others_are_counted() {
        let (mut counted, start) = (WarningCounts::default(), Instant::now());
        let at = |second| start + Duration::from_secs(second);
        let denied = WarningCause::for_failure_kind("a read failed", FailureKind::Denied);
        let read = WarningCause::for_failure_kind("a read failed", FailureKind::Other);
        assert!(counted.should_log(read, at(0)));
        assert!(counted.should_log(denied, at(1)));
        for second in 0..29 {
            assert!(!counted.should_log(read, at(second)));
        }
        assert_eq!(due(&mut counted, at(29)), []);
        assert_eq!(due(&mut counted, at(30)), [(read.key, 29, SUMMARY_INTERVAL)]);
        assert!(!counted.should_log(read, at(31)));
        assert_eq!(due(&mut counted, at(60)), [(read.key, 1, SUMMARY_INTERVAL)]);
        assert_eq!(due(&mut counted, at(90)), []);
        assert!(counted.should_log(read, at(91)) && counted.should_log(denied, at(91)));
    }
}

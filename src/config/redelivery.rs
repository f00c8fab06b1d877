//! The settings for redelivery and dead letters, and the reason for a nack. `state/failures/nack.rs` applies them.

use std::{
    fmt::{self, Write},
    sync::Arc,
    time::Duration,
};

use crate::{
    config::{dead_letter_function::DeadLetterFunction, sink_check::SinkCheck},
    error::KinesisError,
    util::{backoff::exponential_backoff, redacted::redact_values},
};

/// The maximum length of a nack reason, in bytes. The reason is sent in a dead-letter header, whose size is limited.
const MAX_REASON_BYTES: usize = 1 << 10;

/// The number of records that must be given up before they count as a run of rejections (A13).
pub(crate) const MIN_REJECTION_RUN: u32 = 20;

/// The maximum redelivery delay that a user may request, including through `retry_backoff`. It equals the minimum
/// retention period of a Kinesis stream.
pub(crate) const MAX_REDELIVERY_DELAY: Duration = Duration::from_hours(24);

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct RetrySettings {
    pub(crate) initial_backoff: Duration,
    pub(crate) max_backoff: Duration,
    pub(crate) max_attempts: Option<u32>,
    pub(crate) sink_check: Option<SinkCheck>,
    /// The length of a run of rejections that ends the subscription.
    pub(crate) stop_after_rejections: Option<u32>,
    pub(crate) dead_letter: Option<Arc<str>>,
    /// The shard count with which to create the dead-letter stream if it is missing, or `None` if it must exist.
    pub(crate) create_dead_letter: Option<u32>,
    pub(crate) format: DeadLetterFormat,
    /// The function that receives the dead letters instead of a stream.
    pub(crate) dead_letter_with: Option<DeadLetterFunction>,
}

/// The format in which the library writes a record to the [`dead_letter`](crate::KinesisStream::dead_letter) stream.
///
/// [`DeadLetter`](crate::DeadLetter) reads both formats. `docs/failures.md` in the repository describes them for other
/// programs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum DeadLetterFormat {
    /// A single-line JSON object, which any tool can read.
    ///
    /// A payload or a header value is stored as text if it is UTF-8, and as Base64 otherwise; the field name shows the
    /// encoding. A record whose JSON would exceed 10 MiB, or the limit of the dead-letter stream, is written as
    /// [`Envelope`](Self::Envelope).
    #[default]
    Json,
    /// The original record with extra headers before its own, in the envelope that
    /// [`Outgoing::header`](crate::Outgoing::header) creates.
    ///
    /// The payload is unchanged, so the dead letter is a few hundred bytes larger than the original. Consumers that use
    /// this library read it like the original.
    Envelope,
}

impl RetrySettings {
    pub(crate) fn has_dead_letters(&self) -> bool {
        self.dead_letter.is_some() || self.dead_letter_with.is_some()
    }

    /// Returns the regular redelivery backoff after `attempts` failed attempts.
    pub(crate) fn backoff(&self, attempts: u32) -> Duration {
        exponential_backoff(self.initial_backoff, self.max_backoff, attempts)
    }

    /// Returns the delay after `attempts` failed attempts for a step that retries in place.
    ///
    /// The delay starts at 20 ms and grows fivefold up to the regular backoff, so a single failure barely delays the
    /// shard. The delay before the last attempt makes up the difference, so the attempts span the regular time.
    pub(crate) fn step_backoff(&self, attempts: u32) -> Duration {
        let quick = |attempts: u32| Duration::from_millis(20).saturating_mul(5_u32.saturating_pow(attempts.max(1) - 1));
        if self.max_attempts.is_none_or(|limit| limit - 1 != attempts) {
            return quick(attempts).min(self.backoff(attempts));
        }
        let shortened = (1..attempts).take_while(|earlier| quick(*earlier) < self.max_backoff);
        let saved: Duration = shortened.map(|earlier| self.backoff(earlier).saturating_sub(quick(earlier))).sum();
        self.backoff(attempts) + saved
    }

    /// Returns whether a record can exhaust its attempts. `max_attempts(u32::MAX)` is the way to lift the limit.
    pub(crate) fn has_attempt_limit(&self) -> bool {
        self.max_attempts.is_some_and(|limit| limit < u32::MAX)
    }

    /// Returns whether an outage would make dead letters of good records, because nothing can tell it from bad ones.
    #[inline]
    pub(crate) fn lacks_sink_check(&self) -> bool {
        self.sink_check.is_none() && self.has_attempt_limit() && self.has_dead_letters()
    }
}

/// Returns the error for a program that [lacks a check](RetrySettings::lacks_sink_check). `cause` says what needs it.
pub(crate) fn missing_sink_check(cause: impl fmt::Display) -> KinesisError {
    let problem = format!(
        "{cause}, so an outage would make dead letters of good records. Add `sink_check`, which says whether what you \
         call is working, or set `max_attempts(u32::MAX)` to set aside only the records that you reject"
    );
    KinesisError::invalid("sink_check", problem)
}

impl Default for RetrySettings {
    fn default() -> Self {
        Self {
            initial_backoff: Duration::from_secs(1),
            max_backoff: Duration::from_mins(1),
            max_attempts: None,
            sink_check: None,
            stop_after_rejections: None,
            dead_letter: None,
            create_dead_letter: None,
            format: DeadLetterFormat::default(),
            dead_letter_with: None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NackReason {
    /// A nack without a reason.
    Nacked,
    Dropped,
    /// The delivery was dropped by a panicking thread.
    Panicked,
    /// A nack or a reject with a reason that the user provided.
    Because(Arc<str>),
}

impl NackReason {
    /// Creates a reason from `message`, truncated to [`MAX_REASON_BYTES`].
    ///
    /// This uses the alternate format (`{:#}`), in which `anyhow` and `eyre` also print an error's causes.
    pub(crate) fn from_message(message: impl fmt::Display) -> Self {
        let mut truncated = TruncatingWriter(String::new());
        // The writer returns an error at the limit to stop the formatting, so an error is expected.
        let _ = write!(truncated, "{message:#}");
        // Drop the `DETAIL` part of a PostgreSQL error, because it quotes the row (X3). Its line feed is escaped if one
        // of this library's errors wraps the message.
        let end = ["\nDETAIL: ", r"\nDETAIL: "].into_iter().filter_map(|start| truncated.0.find(start)).min();
        Self::Because(truncated.0[..end.unwrap_or(truncated.0.len())].into())
    }

    /// Returns the text for a log or a status page, without the payload values that serde and PostgreSQL quote (X3).
    pub(crate) fn redacted(&self) -> String {
        redact_values(&self.to_string())
    }
}

impl fmt::Display for NackReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Nacked => "given back",
            Self::Dropped => "dropped",
            Self::Panicked => "dropped by a panic",
            Self::Because(message) => message,
        })
    }
}

/// A writer that keeps up to [`MAX_REASON_BYTES`] of text, and returns an error for any more.
struct TruncatingWriter(String);

impl Write for TruncatingWriter {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let fits = text.floor_char_boundary(MAX_REASON_BYTES - self.0.len());
        self.0.push_str(&text[..fits]);
        if fits == text.len() { Ok(()) } else { Err(fmt::Error) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    // A7
    #[test]
    fn the_pause_doubles_from_one_second_to_a_minute() {
        let pause = |attempts| RetrySettings::default().backoff(attempts).as_secs();
        assert_eq!([1, 2, 3, 6, 7, 8, 40, u32::MAX].map(pause), [1, 2, 4, 32, 60, 60, 60, 60]);
    }

    // A14
    #[test]
    fn the_pause_in_a_step_grows_fivefold_from_20_ms_and_the_last_makes_up_the_difference() {
        let pauses = |max_attempts| {
            let retries = RetrySettings { max_attempts, ..RetrySettings::default() };
            [1, 2, 3, 4, u32::MAX].map(|attempts| retries.step_backoff(attempts).as_millis())
        };
        assert_eq!(pauses(Some(9)), [20, 100, 500, 2_500, 60_000]);
        assert_eq!(pauses(None), pauses(Some(9)));
        assert_eq!(pauses(Some(5))[..4], [20, 100, 500, 14_380]);
        assert_eq!(pauses(Some(2))[0], 1_000);
    }

    // A7
    #[test]
    fn a_long_reason_is_cut_between_two_characters() {
        let reason = |words: &str| NackReason::from_message(words).to_string();
        assert_eq!(reason("no such customer"), "no such customer");
        assert_eq!(reason(&"x".repeat(1_024)).len(), 1_024);
        assert_eq!(reason(&"x".repeat(1_025)), "x".repeat(1_024));
        assert_eq!(reason(&"ß🦀".repeat(1_000)), "ß🦀".repeat(170) + "ß");
        assert_eq!(
            NackReason::from_message(format_args!("{}{}", "x".repeat(2_000), "y")).to_string(),
            "x".repeat(1_024)
        );
    }

    // X3
    #[test]
    fn a_reason_has_the_causes_of_its_error_and_its_log_no_value_of_a_payload() {
        let cause = "ERROR: null value in column \"name\"\nDETAIL: Failing row contains (secret).";
        let error = anyhow::anyhow!(cause).context("db error");
        assert_eq!(NackReason::from_message(error).to_string(), "db error: ERROR: null value in column \"name\"");
        for (words, logged) in [
            (r#"invalid type: string "a, expected b", expected i64"#, "invalid type: string .., expected i64"),
            ("invalid value: integer `-7`, expected u8", "invalid value: integer .., expected u8"),
            ("invalid type: null, expected `a`", "invalid type: null, expected `a`"),
            ("unknown variant `secret`, expected `a` or `b`", "unknown variant .., expected `a` or `b`"),
            (
                r#"invalid input syntax for type date: "x" (SQLSTATE 22007)"#,
                "invalid input syntax for type date: .. (SQLSTATE 22007)",
            ),
            (r#"invalid type: string "cut off"#, "invalid type: string .."),
            (r#"value "4111" is out of range for type integer"#, "value .. is out of range for type integer"),
            (r#"malformed array literal: "x" (SQLSTATE 22P02)"#, "malformed array literal: .. (SQLSTATE 22P02)"),
            (r#"null value in column "id" (SQLSTATE 23502)"#, r#"null value in column "id" (SQLSTATE 23502)"#),
            (r#"no operand in tsquery: "a &" (SQLSTATE 42601)"#, "no operand in tsquery: .. (SQLSTATE 42601)"),
            ("missing field `id`", "missing field `id`"),
            (r"duplicate key\nDETAIL: Key (id)=(7) already exists.", "duplicate key"),
        ] {
            assert_eq!(NackReason::from_message(words).redacted(), logged);
        }
    }

    proptest! {
        // A7
        #[test]
        fn any_pause_lies_within_its_limits_and_never_shrinks(first in 1_u64..100_000, more in 0_u64..100_000_000, nth: u32) {
            let (first, longest) = (Duration::from_millis(first), Duration::from_millis(first + more));
            let pause = |nth| exponential_backoff(first, longest, nth);
            prop_assert_eq!(pause(1), first);
            prop_assert!(first <= pause(nth) && pause(nth) <= pause(nth.saturating_add(1)) && pause(nth) <= longest);
            prop_assert_eq!(pause(nth.max(2)), longest.min(pause(nth.max(2) - 1) * 2));
        }
    }
}

//! The settings of redelivery and dead letters, and the reason of a nack. `state/failures/nack.rs` decides with them.

use std::{
    fmt::{self, Write},
    sync::Arc,
    time::Duration,
};

use crate::{
    config::dead_letter_function::DeadLetterFunction,
    util::{backoff::exponential_backoff, redacted::redact_values},
};

/// The most bytes of a reason that are kept: it travels in a header of the dead letter, whose size has a limit.
const MAX_REASON_BYTES: usize = 1 << 10;

/// How many records are given up before that counts as a run (A13).
pub(crate) const MIN_REJECTION_RUN: u32 = 20;

/// The longest pause that a user may ask for, also by `retry_backoff`: the shortest time that Kinesis keeps a record.
pub(crate) const MAX_REDELIVERY_DELAY: Duration = Duration::from_hours(24);

/// The pause of a step that retries in place after this many attempts, unless the usual pause is shorter. It grows
/// fivefold, so that a shard hardly waits for a single failure, and five attempts still span three seconds.
pub(crate) fn step_retry_delay(attempts: u32) -> Duration {
    Duration::from_millis(20).saturating_mul(5_u32.saturating_pow(attempts.saturating_sub(1)))
}

/// How a record is redelivered, and what happens once its attempts are spent.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct RetrySettings {
    pub(crate) initial_backoff: Duration,
    pub(crate) max_backoff: Duration,
    pub(crate) max_attempts: Option<u32>,
    /// The length of a run of rejections that ends the subscription.
    pub(crate) stop_after_rejections: Option<u32>,
    /// The stream that receives records whose attempts are spent.
    pub(crate) dead_letter: Option<Arc<str>>,
    /// How many shards that stream gets if it does not exist. None if it must exist.
    pub(crate) create_dead_letter: Option<u32>,
    pub(crate) format: DeadLetterFormat,
    /// What receives these records instead of a stream.
    pub(crate) dead_letter_with: Option<DeadLetterFunction>,
}

/// How the library writes a record to the [`dead_letter`](crate::KinesisStream::dead_letter) stream. The page
/// `docs/failures.md` of the repository describes both formats for other programs.
/// [`DeadLetter`](crate::DeadLetter) reads both.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum DeadLetterFormat {
    /// One JSON object in one line. A payload or a header value is text if it is UTF-8, otherwise Base64, in a field
    /// whose name says so. Every tool reads it. A record whose JSON would exceed 10 MiB, or the limit of the
    /// dead-letter stream, is written as [`Envelope`](Self::Envelope).
    #[default]
    Json,
    /// The original record with headers in front of its own, in the envelope that
    /// [`Outgoing::header`](crate::Outgoing::header) makes. Its payload follows unchanged, so it takes a few hundred
    /// bytes more than the original. Consumers that use this library read it like the original.
    Envelope,
}

impl RetrySettings {
    /// Whether dead letters have a destination: a stream or a function.
    pub(crate) fn has_dead_letters(&self) -> bool {
        self.dead_letter.is_some() || self.dead_letter_with.is_some()
    }

    /// The usual pause after this many attempts.
    pub(crate) fn backoff(&self, attempts: u32) -> Duration {
        exponential_backoff(self.initial_backoff, self.max_backoff, attempts)
    }
}

impl Default for RetrySettings {
    fn default() -> Self {
        Self {
            initial_backoff: Duration::from_secs(1),
            max_backoff: Duration::from_mins(1),
            max_attempts: None,
            stop_after_rejections: None,
            dead_letter: None,
            create_dead_letter: None,
            format: DeadLetterFormat::default(),
            dead_letter_with: None,
        }
    }
}

/// Why a record was nacked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NackReason {
    /// By a nack without a reason.
    Nacked,
    /// Its delivery was dropped.
    Dropped,
    /// Its delivery was dropped by a thread that was panicking.
    Panicked,
    /// By a nack or a reject with a reason, in the user's words.
    Because(Arc<str>),
}

impl NackReason {
    /// A reason in these words, cut to [`MAX_REASON_BYTES`]. The alternate format makes `anyhow` and `eyre` print the
    /// causes of an error.
    pub(crate) fn from_message(message: impl fmt::Display) -> Self {
        let mut truncated = TruncatingWriter(String::new());
        // Text beyond the limit ends the formatting with an error, as intended.
        let _ = write!(truncated, "{message:#}");
        // The detail of an error of PostgreSQL quotes the row (X3).
        Self::Because(truncated.0.split("\nDETAIL: ").next().unwrap_or_default().into())
    }

    /// The text for a log or a status page, without the values that serde and PostgreSQL quote from a payload (X3).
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

/// Keeps text up to [`MAX_REASON_BYTES`].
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
    fn the_pause_in_a_step_grows_fivefold_from_20_ms() {
        assert_eq!([1, 2, 3, 4].map(|attempts| step_retry_delay(attempts).as_millis()), [20, 100, 500, 2_500]);
        assert!(step_retry_delay(u32::MAX) > MAX_REDELIVERY_DELAY);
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

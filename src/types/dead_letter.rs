//! The dead letter type: a record that was set aside, with the reason.

use std::sync::Arc;

use crate::types::record::Record;

/// A record that was set aside, with its origin and the reason.
///
/// The library writes dead letters to a [`dead_letter`](crate::KinesisStream::dead_letter) stream, or passes them to
/// the [`dead_letter_with`](crate::KinesisStream::dead_letter_with) function.
///
/// Use `DeadLetter::try_from` to convert a delivery or a record from the dead-letter stream, or [`parse`](Self::parse)
/// for bytes that another program has read. Every [format](crate::DeadLetterFormat) is recognized.
/// [`original`](Self::original) returns the record to publish again:
///
/// ```
/// use kinesis_stream::{DeadLetter, prelude::*};
///
/// /// Republishes the records that timed out to their original streams.
/// async fn redrive(mut letters: Subscription, publisher: Publisher) -> Result<(), KinesisError> {
///     while let Some(delivery) = letters.try_next().await? {
///         match DeadLetter::try_from(&delivery) {
///             Ok(letter) if letter.reason().contains("timed out") => {
///                 publisher.publish(letter.record().stream(), letter.original()).await?;
///             }
///             Ok(_) => {}
///             Err(other) => eprintln!("another record: {other}"),
///         }
///         delivery.ack();
///     }
///     Ok(())
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetter {
    pub(crate) record: Record,
    pub(crate) consumer: Arc<str>,
    pub(crate) attempts: u32,
    pub(crate) rejected: bool,
    pub(crate) reason: Arc<str>,
    pub(crate) has_payload: bool,
}

impl DeadLetter {
    /// Returns the original record: its payload, headers, partition key and position. The payload and headers are empty
    /// unless the dead letter [includes them](Self::has_payload).
    #[must_use]
    pub fn record(&self) -> &Record {
        &self.record
    }

    /// Returns whether the dead letter includes the record's payload and headers.
    ///
    /// A dead letter that would be too large for the dead-letter stream only identifies the record, which you can read
    /// from its original stream until it expires there. A [`dead_letter_with`](crate::KinesisStream::dead_letter_with)
    /// function always receives the whole record.
    ///
    /// ```
    /// use kinesis_stream::{DeadLetter, KinesisPosition};
    ///
    /// /// Returns the position from which to read the record, if the dead letter omits its payload.
    /// fn to_fetch(letter: &DeadLetter) -> Option<KinesisPosition> {
    ///     (!letter.has_payload()).then(|| letter.record().position())
    /// }
    /// ```
    #[must_use]
    pub fn has_payload(&self) -> bool {
        self.has_payload
    }

    /// Returns the name of the consumer that set the record aside.
    #[must_use]
    pub fn consumer(&self) -> &str {
        &self.consumer
    }

    /// Returns how many times the record was delivered by the instance that set it aside. This is 0 if the record was
    /// already [too old](crate::KinesisStream::max_age) before its first delivery.
    #[must_use]
    pub fn attempts(&self) -> u32 {
        self.attempts
    }

    /// Returns whether the record was [rejected](crate::Delivery::reject). Returns `false` if it exhausted its
    /// attempts, or was [too old](crate::KinesisStream::max_age).
    #[must_use]
    pub fn is_rejected(&self) -> bool {
        self.rejected
    }

    /// Returns the reason for the record's last nack.
    ///
    /// This is the text passed to [`nack_because`](crate::Delivery::nack_because) or
    /// [`reject`](crate::Delivery::reject), or one of `given back`, `dropped`, `dropped by a panic`, and `panicked: `
    /// followed by the panic message. It can also be the error that your function returned, or a message from the
    /// library, for example for a call that timed out or a record that was too old.
    #[must_use]
    pub fn reason(&self) -> &str {
        &self.reason
    }
}

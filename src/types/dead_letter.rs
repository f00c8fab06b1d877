//! A dead letter: a record that was given up, and why.

use std::sync::Arc;

use crate::types::record::Record;

/// A record that was given up, where it came from, and why: what the library writes to a
/// [`dead_letter`](crate::KinesisStream::dead_letter) stream, or passes to the function of
/// [`dead_letter_with`](crate::KinesisStream::dead_letter_with).
///
/// Make one from a delivery or a record of that stream with `DeadLetter::try_from`, or from the bytes that another
/// program read with [`parse`](Self::parse). Each [format](crate::DeadLetterFormat) is recognized.
/// [`original`](Self::original) is the record to publish again:
///
/// ```
/// use kinesis_stream::{DeadLetter, prelude::*};
///
/// /// Publishes the records of one reason again, to the streams from which they came.
/// async fn redrive(letters: Subscription, publisher: Publisher) -> Result<(), KinesisError> {
///     let mut letters = letters.tolerant();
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
    /// The original record: its payload, headers and partition key, and where it stood. Payload and headers are empty
    /// unless the letter [has them](Self::has_payload).
    #[must_use]
    pub fn record(&self) -> &Record {
        &self.record
    }

    /// Whether the letter holds the payload and the headers of its record. A letter that would be too large for the
    /// dead-letter stream only names the record, which you can read from its stream until it expires there. A function
    /// of [`dead_letter_with`](crate::KinesisStream::dead_letter_with) always gets the whole record.
    ///
    /// ```
    /// use kinesis_stream::{DeadLetter, KinesisPosition};
    ///
    /// /// Where to read the record of a letter that lacks it.
    /// fn to_fetch(letter: &DeadLetter) -> Option<KinesisPosition> {
    ///     (!letter.has_payload()).then(|| letter.record().position())
    /// }
    /// ```
    #[must_use]
    pub fn has_payload(&self) -> bool {
        self.has_payload
    }

    /// The consumer that gave the record up.
    #[must_use]
    pub fn consumer(&self) -> &str {
        &self.consumer
    }

    /// How often the instance that gave the record up had delivered it. 0 if it was [too
    /// old](crate::KinesisStream::max_age) from the beginning.
    #[must_use]
    pub fn attempts(&self) -> u32 {
        self.attempts
    }

    /// Whether the record was [rejected](crate::Delivery::reject). False if it used up its attempts, or was [too
    /// old](crate::KinesisStream::max_age).
    #[must_use]
    pub fn is_rejected(&self) -> bool {
        self.rejected
    }

    /// Why the record was nacked the last time: the text of [`nack_because`](crate::Delivery::nack_because) or
    /// [`reject`](crate::Delivery::reject), or `given back`, `dropped`, `dropped by a panic`, or `panicked: ` and
    /// the message of the panic.
    #[must_use]
    pub fn reason(&self) -> &str {
        &self.reason
    }
}

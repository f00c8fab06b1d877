//! The error for a record that was not published.

use std::{error::Error, fmt};

use crate::{
    error::{KinesisError, chain::ErrorChain},
    publishing::record::Outgoing,
};

/// The error for a record that was not published. It contains the record, so you can store it or publish it again. The
/// alternate format `{:#}` also prints the causes.
///
/// Use the [`cause`](Self::cause) to decide what to do:
///
/// | cause | meaning |
/// |---|---|
/// | [`Invalid`](KinesisError::Invalid) | The record, the stream name or a setting is outside its limits. Nothing was sent. |
/// | [`Refused`](KinesisError::Refused) | The service refuses this record, for example because it is too large for the stream. |
/// | [`Stream`](KinesisError::Stream), [`Denied`](KinesisError::Denied) | The stream was not found for five seconds, or the credentials lack permission to put records. This affects every record until it is fixed. |
/// | [`GaveUp`](KinesisError::GaveUp) | Any other failure was retried until the time or the attempts ran out. The record may be in the stream. |
/// | [`NotConnected`](KinesisError::NotConnected) | The broker is not connected yet, or was shut down. Nothing was sent. |
/// | [`Interrupted`](KinesisError::Interrupted) | The runtime shut down before the record had a result. The record may be in the stream. |
#[derive(Clone, Debug)]
pub struct PublishError(Box<PublishFailure>);

#[derive(Clone, Debug)]
struct PublishFailure {
    record: Outgoing,
    attempts: u32,
    cause: KinesisError,
    /// Whether the record's source delivery was nacked, so that the failure loses nothing.
    is_given_back: bool,
}

impl PublishError {
    pub(crate) fn new(record: Outgoing, attempts: u32, cause: KinesisError) -> Self {
        Self(Box::new(PublishFailure { record, attempts, cause, is_given_back: false }))
    }

    pub(super) fn given_back(mut self) -> Self {
        self.0.is_given_back = true;
        self
    }

    pub(super) fn is_given_back(&self) -> bool {
        self.0.is_given_back
    }

    /// Returns whether the record itself caused the failure, so that no retry can succeed.
    pub(super) fn is_poison(&self) -> bool {
        matches!(self.0.cause, KinesisError::Invalid { .. } | KinesisError::Refused { .. })
    }

    /// Returns the record as it was submitted.
    pub fn record(&self) -> &Outgoing {
        &self.0.record
    }

    /// Returns the reason why the record was not published.
    #[must_use]
    pub fn cause(&self) -> &KinesisError {
        &self.0.cause
    }

    /// Returns how many times the record was sent.
    #[must_use]
    pub fn attempts(&self) -> u32 {
        self.0.attempts
    }

    /// Returns the record, which you can publish again or store elsewhere, and the reason why it was not published.
    pub fn into_parts(self) -> (Outgoing, KinesisError) {
        (self.0.record, self.0.cause)
    }
}

impl fmt::Display for PublishError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a record of {} bytes was not published", self.0.record.payload.len())?;
        if f.alternate() { write!(f, ": {}", ErrorChain(&self.0.cause)) } else { Ok(()) }
    }
}

impl Error for PublishError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&self.0.cause)
    }
}

impl From<PublishError> for KinesisError {
    fn from(error: PublishError) -> Self {
        error.0.cause
    }
}

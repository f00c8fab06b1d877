//! The error type shared by all decoders.

use std::fmt;

use crate::util::{escape::escape, truncate::truncate};

/// The reason why a payload cannot be decoded.
///
/// Retrying does not help, so reject the record. The message includes the cause.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PayloadError {
    /// The payload does not have the expected format.
    #[error("cannot decode the payload as {format}: {cause}")]
    #[non_exhaustive]
    Malformed {
        /// The expected format, such as `JSON Lines`.
        format: &'static str,
        /// A description of the problem and its location.
        cause: String,
    },
    /// The payload exceeds the decompression limit.
    #[error("the payload decompresses to more than {limit} bytes; raise the limit with `payload::decompress_at_most`")]
    #[non_exhaustive]
    TooLarge {
        /// The limit, in bytes.
        limit: usize,
    },
}

impl PayloadError {
    /// The cause is truncated and escaped, because it may quote the payload.
    pub(super) fn malformed(format: &'static str, cause: impl fmt::Display) -> Self {
        Self::Malformed { format, cause: escape(&truncate(&cause.to_string())) }
    }
}

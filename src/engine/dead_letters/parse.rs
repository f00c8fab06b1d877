//! Parses a dead letter: detects the format, and delegates to that format's parser.

use bytes::Bytes;

use crate::{
    client::wire::envelope,
    engine::dead_letters::{dead_letter::DeadLetter, header_format, json_format},
    error::KinesisError,
    types::record::{Headers, Record},
};

impl DeadLetter {
    /// Parses a dead letter from the data of a record in a dead-letter stream, for programs that read the stream
    /// without this library.
    ///
    /// `data` is the record's data as the service returns it, decoded from Base64. `partition_key` is the dead letter's
    /// partition key, which is also the key of the original record.
    ///
    /// # Errors
    ///
    /// Returns [`KinesisError::Invalid`] if the data is not a dead letter.
    ///
    /// ```
    /// use kinesis_stream::DeadLetter;
    ///
    /// let data = r#"{
    ///     "format": "kinesis-dead-letter/1", "stream": "quakes", "shard": "shardId-000000000000",
    ///     "sequence_number": "49590338271490256608559692538361571095921575989136588898", "partition_key": "ak",
    ///     "consumer": "billing", "attempts": 5, "rejected": false, "reason": "no such customer",
    ///     "headers": [], "payload": "{\"mag\":2.1}"
    /// }"#;
    /// let letter = DeadLetter::parse("ak", data)?;
    /// assert_eq!((letter.record().stream(), letter.reason()), ("quakes", "no such customer"));
    /// assert_eq!(letter.original().payload(), r#"{"mag":2.1}"#);
    /// # Ok::<(), kinesis_stream::KinesisError>(())
    /// ```
    pub fn parse(partition_key: &str, data: impl Into<Bytes>) -> Result<Self, KinesisError> {
        let (headers, payload) = envelope::decode(data.into());
        parse_any_format(&headers, &payload, Some(partition_key))
    }
}

impl TryFrom<&Record> for DeadLetter {
    type Error = KinesisError;

    /// Parses the dead letter in a record from a dead-letter stream.
    ///
    /// # Errors
    ///
    /// Returns [`KinesisError::Invalid`] if the record is not a dead letter.
    fn try_from(record: &Record) -> Result<Self, KinesisError> {
        parse_any_format(record.headers(), record.payload(), record.partition_key())
    }
}

/// Parses a dead letter in the header format if it starts with the metadata headers, and as JSON otherwise. If that
/// fails, tries the header order of release 0.1.0, and returns the first error if that fails too.
fn parse_any_format(headers: &Headers, payload: &Bytes, key: Option<&str>) -> Result<DeadLetter, KinesisError> {
    let current = if header_format::is_dead_letter(headers) {
        header_format::parse(headers, payload.clone(), key)
    } else {
        json_format::parse(payload)
    };
    current.or_else(|error| header_format::parse_legacy_order(headers, payload.clone(), key).ok_or(error))
}

//! Encodes and parses the envelope format for dead letters: the original record, with metadata headers before its own
//! headers. This module does no I/O.
//!
//! **Headers are only added, never replaced or removed.** The metadata headers come first, so a lookup by name finds
//! them even if the producer used the same names. A record that becomes a dead letter twice has both sets, the newest
//! first. `reason` is the last metadata header, so all headers after it belong to the original record.
//!
//! **Release 0.1.0 put the metadata headers last.** The format has no version field, so the parser tries that order as
//! a fallback.

use std::{iter::Peekable, str};

use bytes::Bytes;

use crate::{
    client::wire::envelope,
    config::limits::check_partition_key,
    engine::dead_letters::dead_letter::{DeadLetter, invalid_dead_letter},
    error::KinesisError,
    types::record::{AggregateInfo, Headers, Record},
};

/// The name prefix of the metadata headers.
const HEADER_PREFIX: &str = "kinesis-dead-letter-";

/// Encodes a dead letter as an envelope with the metadata headers, the original headers and the payload.
pub(super) fn encode(letter: &DeadLetter) -> Result<Bytes, KinesisError> {
    let original = letter.record.headers.iter().map(|(name, value)| (name.to_owned(), value.clone()));
    let headers: Vec<(String, Bytes)> = metadata_headers(letter).chain(original).collect();
    envelope::encode(&headers, letter.record.payload.clone())
}

/// Returns the partition key for a record's dead letter, which is the record's own key.
///
/// A record without a key uses its sequence number instead. So does a user record with a key that Kinesis would refuse,
/// which is possible because Kinesis does not check the keys inside an aggregated record. Sequence numbers spread
/// evenly over the shards, and a repeated write goes to the same shard.
pub(super) fn partition_key(record: &Record) -> &str {
    let valid_key = record.partition_key().filter(|key| check_partition_key(key).is_ok());
    valid_key.unwrap_or(record.sequence_number.as_str())
}

/// Returns the headers that describe the dead letter's origin and failure, in the order that `parse` expects.
fn metadata_headers(letter: &DeadLetter) -> impl Iterator<Item = (String, Bytes)> {
    let record = &letter.record;
    let headers = [
        ("stream", Some(record.stream.to_string())),
        ("shard", Some(record.shard.to_string())),
        ("sequence-number", Some(record.sequence_number.to_string())),
        ("sub-sequence-number", record.sub_sequence_number().map(|number| number.to_string())),
        ("explicit-hash-key", record.explicit_hash_key().map(ToOwned::to_owned)),
        ("arrived-at", record.arrived_at.map(|millis| millis.to_string())),
        ("consumer", Some(letter.consumer.to_string())),
        ("attempts", Some(letter.attempts.to_string())),
        ("rejected", letter.rejected.then(|| "true".to_owned())),
        ("reason", Some(letter.reason.to_string())),
    ];
    headers.into_iter().filter_map(|(name, value)| Some((format!("{HEADER_PREFIX}{name}"), Bytes::from(value?))))
}

/// Returns whether the headers start with the first metadata header, which identifies a dead letter in this format.
pub(super) fn is_dead_letter(headers: &Headers) -> bool {
    headers.iter().next().and_then(|(name, _)| name.strip_prefix(HEADER_PREFIX)) == Some("stream")
}

/// Parses a dead letter from a record's headers, payload and partition key. A key that equals the original sequence
/// number means that the original record had no key.
pub(super) fn parse(headers: &Headers, payload: Bytes, key: Option<&str>) -> Result<DeadLetter, KinesisError> {
    let mut metadata = MetadataHeaderReader(headers.iter().peekable());
    let mut record = Record {
        stream: metadata.required_text("stream")?.into(),
        shard: metadata.required_text("shard")?.into(),
        sequence_number: metadata.required_text("sequence-number")?.into(),
        aggregated: metadata.aggregated()?,
        arrived_at: metadata.optional_text("arrived-at")?.map(|text| parse_number("arrived-at", text)).transpose()?,
        payload,
        headers: Headers::default(),
        partition_key: None,
    };
    let consumer = metadata.required_text("consumer")?.into();
    let attempts = parse_number("attempts", metadata.required_text("attempts")?)?;
    let rejected = metadata.optional_text("rejected")?.is_some();
    let reason = metadata.required_text("reason")?.into();
    record.headers = Headers::new(metadata.0.map(|(name, value)| (name.to_owned(), value.clone())).collect());
    record.partition_key = key.filter(|key| *key != record.sequence_number.as_str()).map(Into::into);
    Ok(DeadLetter { record, consumer, attempts, rejected, reason, has_payload: true })
}

/// Parses a dead letter in the header order of release 0.1.0, in which the metadata headers follow the original
/// headers. Returns `None` if the headers do not end with valid metadata headers.
pub(super) fn parse_legacy_order(headers: &Headers, payload: Bytes, key: Option<&str>) -> Option<DeadLetter> {
    let mut original: Vec<_> = headers.clone().into_iter().collect();
    let start = original.iter().rposition(|(name, _)| name.strip_prefix(HEADER_PREFIX) == Some("stream"))?;
    let metadata = Headers::new(original.split_off(start));
    let mut letter = parse(&metadata, payload, key).ok().filter(|letter| letter.record.headers.is_empty())?;
    letter.record.headers = Headers::new(original);
    Some(letter)
}

fn parse_number<T: str::FromStr>(name: &str, text: &str) -> Result<T, KinesisError> {
    text.parse().map_err(|_| invalid_dead_letter(format!("its header {HEADER_PREFIX}{name} is no number")))
}

/// Reads the metadata headers in order. The iterator holds the headers that have not been read yet.
struct MetadataHeaderReader<I: Iterator>(Peekable<I>);

impl<'a, I: Iterator<Item = (&'a str, &'a Bytes)>> MetadataHeaderReader<I> {
    /// Consumes the next header and returns its text if it is the metadata header `name`. Otherwise returns `None` and
    /// consumes nothing. Fails if the value is not UTF-8.
    fn optional_text(&mut self, name: &str) -> Result<Option<&'a str>, KinesisError> {
        let found = self.0.next_if(|(header, _)| header.strip_prefix(HEADER_PREFIX) == Some(name));
        let text = found.map(|(_, value)| str::from_utf8(value)).transpose();
        text.map_err(|_| invalid_dead_letter(format!("its header {HEADER_PREFIX}{name} is no text")))
    }

    /// Reads the sub-sequence number and the explicit hash key of a record that was part of an aggregated record.
    /// Returns `None` for any other record.
    fn aggregated(&mut self) -> Result<Option<Box<AggregateInfo>>, KinesisError> {
        let Some(sub_sequence_number) = self.optional_text("sub-sequence-number")? else { return Ok(None) };
        let sub_sequence_number = parse_number("sub-sequence-number", sub_sequence_number)?;
        let explicit_hash_key = self.optional_text("explicit-hash-key")?.map(Into::into);
        Ok(Some(Box::new(AggregateInfo { sub_sequence_number, explicit_hash_key })))
    }

    fn required_text(&mut self, name: &str) -> Result<&'a str, KinesisError> {
        self.optional_text(name)?
            .ok_or_else(|| invalid_dead_letter(format!("its header {HEADER_PREFIX}{name} is missing")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::dead_letters::tests::{letter, with};

    fn parsed(letter: &DeadLetter) -> DeadLetter {
        let (headers, payload) = envelope::decode(encode(letter).unwrap());
        parse(&headers, payload, Some(partition_key(&letter.record))).unwrap()
    }

    // A7, S5
    #[test]
    fn the_added_headers_come_before_those_of_the_record() {
        let letter = with(&[("kinesis-dead-letter-reason", b"an older one"), ("trace", b"\xff")], b"payload");
        let (headers, payload) = envelope::decode(encode(&letter).unwrap());
        let texts: Vec<_> = headers.iter().map(|(name, value)| (name, String::from_utf8_lossy(value))).collect();
        assert_eq!(
            texts,
            [
                ("kinesis-dead-letter-stream", "quakes".into()),
                ("kinesis-dead-letter-shard", "shardId-000000000000".into()),
                ("kinesis-dead-letter-sequence-number", "4959".into()),
                ("kinesis-dead-letter-arrived-at", "1796109083045".into()),
                ("kinesis-dead-letter-consumer", "billing".into()),
                ("kinesis-dead-letter-attempts", "5".into()),
                ("kinesis-dead-letter-rejected", "true".into()),
                ("kinesis-dead-letter-reason", "no \"customer\"".into()),
                ("kinesis-dead-letter-reason", "an older one".into()),
                ("trace", "\u{fffd}".into()),
            ]
        );
        assert_eq!((payload.as_ref(), parsed(&letter)), (&b"payload"[..], letter));
    }

    // A7
    #[test]
    fn added_headers_at_the_end_are_read_whatever_the_record_calls_its_own() {
        let read = |headers: &[_]| DeadLetter::parse("ak", envelope::encode(headers, "payload".into()).unwrap());
        for name in ["trace", "kinesis-dead-letter-stream", "kinesis-dead-letter-reason"] {
            let letter = with(&[(name, b"own")], b"payload");
            let mut headers: Vec<_> =
                letter.record.headers.clone().into_iter().chain(metadata_headers(&letter)).collect();
            assert_eq!(read(&headers).unwrap(), letter);
            assert!(read(&headers[..headers.len() - 1]).is_err(), "the reason is missing");
            headers.push(("later".to_owned(), Bytes::new()));
            assert!(read(&headers).is_err(), "they are in the middle");
        }
    }

    // A7
    #[test]
    fn what_is_not_known_is_left_out_and_a_record_without_a_key_comes_back_without_one() {
        let mut unknown = letter();
        (unknown.record.partition_key, unknown.record.arrived_at, unknown.rejected) = (None, None, false);
        assert_eq!(partition_key(&unknown.record), "4959");
        assert_eq!(parsed(&unknown), unknown);
    }

    // A7
    #[test]
    fn a_key_that_kinesis_would_refuse_is_replaced_with_the_sequence_number() {
        let longest = "é".repeat(256);
        for (key, expected) in [("", "4959"), (&"k".repeat(257), "4959"), (&longest, &longest)] {
            let mut record = letter().record;
            record.partition_key = Some(key.into());
            assert_eq!(partition_key(&record), expected);
        }
    }

    // A7
    #[test]
    fn a_header_that_is_missing_or_no_text_or_number_is_named() {
        let refusal = |index: usize, value: Option<&'static [u8]>| {
            let mut headers: Vec<_> = metadata_headers(&letter()).collect();
            match value {
                Some(value) => headers[index].1 = Bytes::from_static(value),
                None => drop(headers.remove(index)),
            }
            parse(&Headers::new(headers), Bytes::new(), None).unwrap_err().to_string()
        };
        let prefix = "invalid dead letter: its header kinesis-dead-letter-";
        assert_eq!(refusal(1, None), format!("{prefix}shard is missing"));
        assert_eq!(refusal(7, None), format!("{prefix}reason is missing"));
        assert_eq!(refusal(4, Some(b"\xff")), format!("{prefix}consumer is no text"));
        assert_eq!(refusal(5, Some(b"many")), format!("{prefix}attempts is no number"));
        assert_eq!(refusal(3, Some(b"today")), format!("{prefix}arrived-at is no number"));
    }
}

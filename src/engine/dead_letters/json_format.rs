//! Encodes and parses a dead letter as one JSON object. This module does no I/O.
//!
//! **Any bytes survive a round trip exactly.** A payload or a header value is written as text if it is valid UTF-8.
//! Otherwise it is written as Base64, in a field whose name ends with `_base64`. Headers are an array, because their
//! order matters and names may repeat.
//!
//! The fields are written in a fixed order, because people read them. `serde_json` escapes the strings.

use std::{
    io::{self, Write},
    str,
};

use aws_sdk_kinesis::primitives::{DateTime, DateTimeFormat};
use aws_smithy_types::base64;
use bytes::Bytes;
use serde_json::{Map, Value};

use crate::{
    engine::dead_letters::dead_letter::{DeadLetter, invalid_dead_letter},
    error::KinesisError,
    types::record::{AggregateInfo, Headers, Record},
};

/// The format's name and version. Adding a field does not change the version.
const FORMAT: &str = "kinesis-dead-letter/1";

/// The format name of a dead letter without payload and headers. A reader that supports only [`FORMAT`] refuses such a
/// letter.
const REFERENCE_FORMAT: &str = "kinesis-dead-letter-reference/1";

/// Encodes a dead letter as JSON with a trailing line feed. Returns `None` if the result would exceed `max_bytes`.
pub(super) fn encode(letter: &DeadLetter, max_bytes: usize) -> Option<Bytes> {
    let mut json = SizeLimitedWriter { buffer: Vec::new(), max_bytes };
    write_letter(&mut json, letter).ok()?;
    Some(json.buffer.into())
}

/// Writes a dead letter as one line of JSON, with its fields in a fixed order. A letter without payload gets the
/// reference format, which omits the headers and the payload. Fails if the writer's size limit is exceeded.
fn write_letter(json: &mut SizeLimitedWriter, letter: &DeadLetter) -> io::Result<()> {
    let record = &letter.record;
    json.write_all(b"{\"format\":")?;
    write_text(json, if letter.has_payload { FORMAT } else { REFERENCE_FORMAT })?;
    write_field(json, "stream", &record.stream)?;
    write_field(json, "shard", record.shard.as_str())?;
    write_field(json, "sequence_number", record.sequence_number.as_str())?;
    if let Some(number) = record.sub_sequence_number() {
        write!(json, ",\"sub_sequence_number\":{number}")?;
    }
    if let Some(key) = record.partition_key() {
        write_field(json, "partition_key", key)?;
    }
    if let Some(key) = record.explicit_hash_key() {
        write_field(json, "explicit_hash_key", key)?;
    }
    // Omit a time after the year 9999, which cannot be formatted.
    let arrived_at =
        record.arrived_at.and_then(|millis| DateTime::from_millis(millis).fmt(DateTimeFormat::DateTime).ok());
    if let Some(arrived_at) = arrived_at {
        write_field(json, "arrived_at", &arrived_at)?;
    }
    write_field(json, "consumer", &letter.consumer)?;
    write!(json, ",\"attempts\":{},\"rejected\":{}", letter.attempts, letter.rejected)?;
    write_field(json, "reason", &letter.reason)?;
    if !letter.has_payload {
        return json.write_all(b"}\n");
    }
    json.write_all(b",\"headers\":[")?;
    for (index, (name, value)) in record.headers.iter().enumerate() {
        json.write_all(if index == 0 { b"{\"name\":" } else { b",{\"name\":" })?;
        write_text(json, name)?;
        write_bytes(json, "value", value)?;
        json.write_all(b"}")?;
    }
    json.write_all(b"]")?;
    write_bytes(json, "payload", &record.payload)?;
    json.write_all(b"}\n")
}

/// Writes `bytes` as the string field `name` if they are valid UTF-8, and otherwise as Base64 in the field
/// `{name}_base64`.
fn write_bytes(json: &mut SizeLimitedWriter, name: &str, bytes: &[u8]) -> io::Result<()> {
    if let Ok(text) = str::from_utf8(bytes) {
        return write_field(json, name, text);
    }
    if base64::encoded_length(bytes.len()) > json.max_bytes {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    write_field(json, &format!("{name}_base64"), &base64::encode(bytes))
}

/// Writes a string field with a leading comma, so it cannot be the first field of an object.
fn write_field(json: &mut SizeLimitedWriter, name: &str, text: &str) -> io::Result<()> {
    write!(json, ",\"{name}\":")?;
    write_text(json, text)
}

fn write_text(json: &mut SizeLimitedWriter, text: &str) -> io::Result<()> {
    Ok(serde_json::to_writer(json, text)?)
}

/// A buffer that fails a write once it would exceed `max_bytes`. Control characters take six bytes each when escaped,
/// so the JSON could otherwise grow far beyond the record's size.
struct SizeLimitedWriter {
    buffer: Vec<u8>,
    max_bytes: usize,
}

impl Write for SizeLimitedWriter {
    /// Appends `data`, or fails without appending anything if the dead letter's JSON would exceed `max_bytes`.
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if self.buffer.len() + data.len() > self.max_bytes {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.buffer.extend_from_slice(data);
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Parses a dead letter from JSON.
pub(super) fn parse(json: &[u8]) -> Result<DeadLetter, KinesisError> {
    let Ok(Value::Object(object)) = serde_json::from_slice(json) else {
        return Err(invalid_dead_letter("neither a JSON object nor a record with the headers of a dead letter"));
    };
    let mut fields = JsonFieldReader(object);
    let has_payload = match fields.optional_text("format")?.as_deref() {
        Some(FORMAT) => true,
        Some(REFERENCE_FORMAT) => false,
        Some(other) => return Err(invalid_dead_letter(format!("its format is not {FORMAT}; given: {other}"))),
        None => return Err(invalid_dead_letter(format!("a JSON object without the format {FORMAT}"))),
    };
    let record = Record {
        stream: fields.required_text("stream")?.into(),
        shard: fields.required_text("shard")?.into(),
        sequence_number: fields.required_text("sequence_number")?.into(),
        aggregated: fields.aggregated()?,
        partition_key: fields.optional_text("partition_key")?.map(Into::into),
        arrived_at: fields.optional_text("arrived_at")?.map(|text| parse_rfc3339_millis(&text)).transpose()?,
        headers: if has_payload { fields.headers()? } else { Headers::default() },
        payload: if has_payload { fields.bytes("payload")? } else { Bytes::new() },
    };
    Ok(DeadLetter {
        record,
        consumer: fields.required_text("consumer")?.into(),
        attempts: fields.attempts()?,
        rejected: fields.rejected()?,
        reason: fields.required_text("reason")?.into(),
        has_payload,
    })
}

/// Parses the RFC 3339 time in `arrived_at` into Unix milliseconds.
fn parse_rfc3339_millis(text: &str) -> Result<i64, KinesisError> {
    let time = DateTime::from_str(text, DateTimeFormat::DateTimeWithOffset).ok();
    time.and_then(|time| time.to_millis().ok()).ok_or_else(|| invalid_dead_letter("arrived_at is no time by RFC 3339"))
}

/// Takes typed fields out of a JSON object. The map holds the fields that have not been read yet.
struct JsonFieldReader(Map<String, Value>);

impl JsonFieldReader {
    /// Takes the string field `name` out of a dead letter's JSON. Returns `None` if the field is missing or null, and
    /// fails if it has another type.
    fn optional_text(&mut self, name: &str) -> Result<Option<String>, KinesisError> {
        match self.0.remove(name) {
            None | Some(Value::Null) => Ok(None),
            Some(Value::String(text)) => Ok(Some(text)),
            Some(_) => Err(invalid_dead_letter(format!("its field {name} is no text"))),
        }
    }

    fn required_text(&mut self, name: &str) -> Result<String, KinesisError> {
        self.optional_text(name)?.ok_or_else(|| invalid_dead_letter(format!("its field {name} is missing")))
    }

    /// Reads bytes from either the text field `name` or the Base64 field `{name}_base64`. Exactly one of the two must
    /// be present.
    fn bytes(&mut self, name: &str) -> Result<Bytes, KinesisError> {
        let encoded_name = format!("{name}_base64");
        match (self.optional_text(name)?, self.optional_text(&encoded_name)?) {
            (Some(text), None) => Ok(text.into()),
            (None, Some(encoded)) => match base64::decode(encoded) {
                Ok(bytes) => Ok(bytes.into()),
                Err(_) => Err(invalid_dead_letter(format!("its field {encoded_name} is no Base64"))),
            },
            _ => Err(invalid_dead_letter(format!("it has not exactly one of the fields {name} and {encoded_name}"))),
        }
    }

    /// Takes the original record's headers out of a dead letter's JSON. A missing or null `headers` field means no
    /// headers.
    fn headers(&mut self) -> Result<Headers, KinesisError> {
        let list = match self.0.remove("headers") {
            None | Some(Value::Null) => Vec::new(),
            Some(Value::Array(list)) => list,
            Some(_) => return Err(invalid_dead_letter("its field headers is no array")),
        };
        let header = |header| match header {
            Value::Object(object) => {
                let mut fields = Self(object);
                Ok((fields.required_text("name")?, fields.bytes("value")?))
            }
            _ => Err(invalid_dead_letter("one of its headers is no object")),
        };
        list.into_iter().map(header).collect::<Result<_, _>>().map(Headers::new)
    }

    /// Reads the sub-sequence number and the explicit hash key of a record that was part of an aggregated record.
    /// Returns `None` for any other record.
    fn aggregated(&mut self) -> Result<Option<Box<AggregateInfo>>, KinesisError> {
        let explicit_hash_key = self.optional_text("explicit_hash_key")?.map(Into::into);
        let sub_sequence_number = match self.0.remove("sub_sequence_number") {
            None | Some(Value::Null) => return Ok(None),
            Some(number) => {
                number.as_u64().ok_or_else(|| invalid_dead_letter("its field sub_sequence_number is no number"))?
            }
        };
        Ok(Some(Box::new(AggregateInfo { sub_sequence_number, explicit_hash_key })))
    }

    /// Takes the required `attempts` field out of a dead letter's JSON: how many times the record was delivered.
    fn attempts(&mut self) -> Result<u32, KinesisError> {
        let attempts = self.0.remove("attempts").as_ref().and_then(Value::as_u64);
        let attempts = attempts.and_then(|attempts| u32::try_from(attempts).ok());
        attempts.ok_or_else(|| invalid_dead_letter("its field attempts is missing or no number"))
    }

    fn rejected(&mut self) -> Result<bool, KinesisError> {
        let rejected = self.0.remove("rejected").as_ref().and_then(Value::as_bool);
        rejected.ok_or_else(|| invalid_dead_letter("its field rejected is missing or neither true nor false"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::dead_letters::tests::{letter, with};

    const MOST: usize = 1 << 20;

    fn json(letter: &DeadLetter) -> String {
        String::from_utf8(encode(letter, MOST).unwrap().to_vec()).unwrap()
    }

    // A7
    #[test]
    fn a_dead_letter_is_one_line_of_json_in_a_fixed_order() {
        let text = with(&[("trace", b"t1")], b"{\"mag\": 2}");
        assert_eq!(
            json(&text),
            concat!(
                r#"{"format":"kinesis-dead-letter/1","stream":"quakes","shard":"shardId-000000000000","#,
                r#""sequence_number":"4959","partition_key":"ak","arrived_at":"2026-12-01T07:11:23.045Z","#,
                r#""consumer":"billing","attempts":5,"rejected":true,"reason":"no \"customer\"","#,
                r#""headers":[{"name":"trace","value":"t1"}],"payload":"{\"mag\": 2}"}"#,
                "\n"
            )
        );
    }

    // A7
    #[test]
    fn bytes_that_are_no_text_are_base64_in_a_field_that_says_so() {
        let json = json(&with(&[("a", b"\0\xff"), ("a", b"")], b"\xfe"));
        let tail = r#""headers":[{"name":"a","value_base64":"AP8="},{"name":"a","value":""}],"payload_base64":"/g=="}"#;
        assert!(json.ends_with(&format!("{tail}\n")), "{json}");
    }

    // A7
    #[test]
    fn what_is_not_known_is_left_out() {
        let mut unknown = letter();
        (unknown.record.partition_key, unknown.record.arrived_at) = (None, None);
        let json = json(&unknown);
        assert!(!json.contains("partition_key") && !json.contains("arrived_at"), "{json}");
        assert_eq!(parse(json.as_bytes()).unwrap(), unknown);
        unknown.record.arrived_at = Some(i64::MAX);
        assert_eq!(parse(&encode(&unknown, MOST).unwrap()).unwrap().record.arrived_at, None);
    }

    // A7
    #[test]
    fn a_dead_letter_over_the_limit_is_refused_before_it_takes_more_memory() {
        for payload in [b"text".repeat(100), b"\xff".repeat(300), b"\x01".repeat(70)] {
            let letter = with(&[], &payload);
            let size = encode(&letter, MOST).unwrap().len();
            assert_eq!(encode(&letter, size).map(|json| json.len()), Some(size));
            assert_eq!(encode(&letter, size - 1), None);
            assert_eq!(encode(&letter, 10), None);
        }
    }

    // A7
    #[test]
    fn fields_may_be_reordered_spaced_and_added() {
        let spaced = r#"
            { "payload": "p", "reason": "r", "rejected": false, "attempts": 1, "consumer": "c", "added": [1],
              "arrived_at": "2026-12-01T08:11:23.045+01:00", "sequence_number": "1", "shard": "a", "stream": "s",
              "partition_key": null, "format": "kinesis-dead-letter/1" }"#;
        let letter = parse(spaced.as_bytes()).unwrap();
        assert_eq!((letter.record.payload.as_ref(), letter.record.headers.len()), (&b"p"[..], 0));
        assert_eq!((letter.record.partition_key, letter.record.arrived_at), (None, Some(1_796_109_083_045)));
    }

    // A7
    #[test]
    fn anything_else_is_refused_with_the_field_that_is_wrong() {
        let whole = json(&with(&[("a", b"b")], b"p"));
        let table = [
            ("plain".to_owned(), "neither a JSON object nor a record with the headers of a dead letter"),
            ("[1]".to_owned(), "neither a JSON object"),
            (r#"{"a":1}"#.to_owned(), "a JSON object without the format kinesis-dead-letter/1"),
            (whole.replace("letter/1", "letter/2"), "given: kinesis-dead-letter/2"),
            (whole.replace("\"shard\"", "\"shart\""), "its field shard is missing"),
            (whole.replace("\"4959\"", "4959"), "its field sequence_number is no text"),
            (whole.replace("07:11", "07-11"), "arrived_at is no time by RFC 3339"),
            (whole.replace("\"attempts\":5", "\"attempts\":-5"), "its field attempts is missing or no number"),
            (whole.replace("\"rejected\":true", "\"rejected\":1"), "its field rejected is missing or neither"),
            (whole.replace("\"payload\":", "\"payload_base64\":"), "its field payload_base64 is no Base64"),
            (whole.replace("\"payload\":", "\"body\":"), "exactly one of the fields payload and payload_base64"),
            (whole.replace("\"name\":", "\"key\":"), "its field name is missing"),
            (whole.replace("\"headers\":[", "\"headers\":[1,"), "one of its headers is no object"),
            (whole.replace("\"headers\":[", "\"headers\":{},\"x\":["), "its field headers is no array"),
        ];
        for (json, problem) in table {
            let refusal = parse(json.as_bytes()).unwrap_err().to_string();
            assert!(refusal.starts_with("invalid dead letter: ") && refusal.contains(problem), "{json}: {refusal}");
        }
    }
}

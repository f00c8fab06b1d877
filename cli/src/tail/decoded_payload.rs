//! Detects and decodes compressed, CloudWatch Logs and Glue Schema Registry payloads. Does no I/O.

use kinesis_stream::{
    Bytes,
    payload::{self, GlueRecord, LogEvent},
};
use serde_json::Value;

use crate::hints;

#[derive(Debug)]
pub(super) enum DecodedPayload {
    /// The payload is shown as stored.
    Stored,
    Decompressed(Bytes),
    /// CloudWatch Logs events. The list is empty for a control message.
    Events(Vec<LogEvent>),
    /// The payload starts like compressed data, but decompression failed with this error.
    Malformed(String),
    Glue(GlueRecord),
    /// The payload has a Glue Schema Registry header, but decompressing its body failed with this error.
    MalformedGlue(String),
}

impl DecodedPayload {
    pub(super) fn decode(stored: &Bytes) -> Self {
        // A lot of binary data starts with the bytes 3 and 0 like a Glue header, so also require the UUID variant bits
        // in the schema version id.
        if matches!(stored.first_chunk::<18>(), Some(header @ [3, 0 | 5, ..]) if header[10] >> 6 == 0b10) {
            return match payload::glue(stored) {
                Ok(record) => Self::Glue(record),
                Err(error) => Self::MalformedGlue(hints::rewrite_for_cli(&error.to_string())),
            };
        }
        match payload::decompress(stored) {
            Err(error) => Self::Malformed(hints::rewrite_for_cli(&error.to_string())),
            // CloudWatch Logs always compresses its data, so an uncompressed payload cannot contain log events.
            Ok(plain) if plain == stored => Self::Stored,
            Ok(plain) => payload::cloudwatch_logs(&plain).map_or(Self::Decompressed(plain), Self::Events),
        }
    }

    /// Returns the texts to print: the decoded payload, the message of each log event, or `stored` if nothing was
    /// decoded.
    pub(super) fn texts<'a>(&'a self, stored: &'a [u8]) -> Vec<&'a [u8]> {
        match self {
            Self::Stored | Self::Malformed(_) | Self::MalformedGlue(_) => vec![stored],
            Self::Glue(record) => vec![&record.body],
            Self::Decompressed(plain) => vec![plain],
            Self::Events(events) => {
                events.iter().map(|event| event.message.trim_end_matches('\n').as_bytes()).collect()
            }
        }
    }

    /// Returns `self` if the payload contains `text`, and `None` otherwise. For CloudWatch Logs, keeps only the events
    /// that contain `text`.
    pub(super) fn filter_by_text(mut self, stored: &[u8], text: &str) -> Option<Self> {
        let is_found = if let Self::Events(events) = &mut self {
            events.retain(|event| event_contains(event, text));
            !events.is_empty()
        } else {
            let contains = |bytes: &[u8]| bytes.windows(text.len()).any(|part| part == text.as_bytes());
            let mut texts = self.texts(stored);
            // Search the stored bytes too, because the apparent Glue header may be data in another format.
            if matches!(self, Self::Glue(_)) {
                texts.push(stored);
            }
            text.is_empty() || texts.into_iter().any(contains)
        };
        is_found.then_some(self)
    }
}

/// Searches all texts of an event except its id, whose 56 digits would match most short numbers.
fn event_contains(event: &LogEvent, text: &str) -> bool {
    let field_contains = |value: &Value| match value {
        Value::String(value) => value.contains(text),
        other => other.to_string().contains(text),
    };
    [&*event.message, &event.owner, &event.log_group, &event.log_stream].iter().any(|part| part.contains(text))
        || event.extracted_fields.iter().any(|(_, value)| field_contains(value))
}

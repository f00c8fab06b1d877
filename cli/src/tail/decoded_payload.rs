//! What a payload decodes to. Pure.

use kinesis_stream::{
    Bytes,
    payload::{self, GlueRecord, LogEvent},
};

use crate::hints;

#[derive(Debug)]
pub(super) enum DecodedPayload {
    /// The payload itself.
    Stored,
    Decompressed(Bytes),
    /// Of CloudWatch Logs. A control message has none.
    Events(Vec<LogEvent>),
    /// It begins like compressed data, but does not decompress.
    Malformed(String),
    /// A record of the Glue Schema Registry.
    Glue(GlueRecord),
    /// The payload has the header of that registry, but its body does not decompress.
    MalformedGlue(String),
}

impl DecodedPayload {
    pub(super) fn decode(stored: &Bytes) -> Self {
        // Much binary data begins with 3 and 0, so the id must also have the variant bits of a UUID.
        if matches!(stored.first_chunk::<18>(), Some(header @ [3, 0 | 5, ..]) if header[10] >> 6 == 0b10) {
            return match payload::glue(stored) {
                Ok(record) => Self::Glue(record),
                Err(error) => Self::MalformedGlue(hints::rewrite_for_cli(&error.to_string())),
            };
        }
        match payload::decompress(stored) {
            Err(error) => Self::Malformed(hints::rewrite_for_cli(&error.to_string())),
            // CloudWatch Logs always compresses.
            Ok(plain) if plain == stored => Self::Stored,
            Ok(plain) => payload::cloudwatch_logs(&plain).map_or(Self::Decompressed(plain), Self::Events),
        }
    }

    /// The decoded payload, or the message of each event.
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

    /// Itself if it contains the text. Of events, those remain that have it in their message, group or stream.
    pub(super) fn filter_by_text(mut self, stored: &[u8], text: &str) -> Option<Self> {
        let is_found = if let Self::Events(events) = &mut self {
            events.retain(|it| [&*it.message, &it.log_group, &it.log_stream].iter().any(|part| part.contains(text)));
            !events.is_empty()
        } else {
            let contains = |bytes: &[u8]| bytes.windows(text.len()).any(|part| part == text.as_bytes());
            let mut texts = self.texts(stored);
            // What was taken for a header may be data of another format.
            if matches!(self, Self::Glue(_)) {
                texts.push(stored);
            }
            text.is_empty() || texts.into_iter().any(contains)
        };
        is_found.then_some(self)
    }
}

//! What a payload decodes to. Pure.

use kinesis_stream::{
    Bytes,
    payload::{self, LogEvent},
};

use crate::hints;

#[derive(Debug)]
pub(super) enum Content {
    /// The payload itself.
    Stored,
    Decompressed(Bytes),
    /// Of CloudWatch Logs. A control message has none.
    Events(Vec<LogEvent>),
    /// It begins like compressed data, but does not decompress.
    Malformed(String),
}

impl Content {
    pub(super) fn of(stored: &[u8]) -> Self {
        match payload::decompress(stored) {
            Err(error) => Self::Malformed(hints::for_operator(&error.to_string())),
            // CloudWatch Logs always compresses.
            Ok(plain) if plain == stored => Self::Stored,
            Ok(plain) => payload::cloudwatch_logs(&plain).map_or(Self::Decompressed(plain), Self::Events),
        }
    }

    /// The decoded payload, or the message of each event.
    pub(super) fn texts<'a>(&'a self, stored: &'a [u8]) -> Vec<&'a [u8]> {
        match self {
            Self::Stored | Self::Malformed(_) => vec![stored],
            Self::Decompressed(plain) => vec![plain],
            Self::Events(events) => {
                events.iter().map(|event| event.message.trim_end_matches('\n').as_bytes()).collect()
            }
        }
    }

    /// Itself if it contains the text. Of events, those remain that have it in their message, group or stream.
    pub(super) fn containing(mut self, stored: &[u8], text: &str) -> Option<Self> {
        let is_found = if let Self::Events(events) = &mut self {
            events.retain(|it| [&*it.message, &it.log_group, &it.log_stream].iter().any(|part| part.contains(text)));
            !events.is_empty()
        } else {
            let contains = |bytes: &[u8]| bytes.windows(text.len()).any(|part| part == text.as_bytes());
            text.is_empty() || self.texts(stored).into_iter().any(contains)
        };
        is_found.then_some(self)
    }
}

//! Reads the frames of an event stream on demand. The SDK's frame decoder validates them.

use std::mem;

use aws_sdk_kinesis::error::BoxError;
use aws_smithy_eventstream::frame::read_message_from;
use aws_smithy_types::{body::SdkBody, event_stream::Message};
use bytes::Bytes;
use http_body_util::BodyExt;

/// The maximum memory preallocated for a frame's declared length.
const MAX_PREALLOCATED_BYTES: usize = 32 << 20;

/// Splits a response body into event stream frames.
pub(super) struct FrameReader {
    body: SdkBody,
    /// The bytes of the next frame received so far. Each body chunk is copied here and dropped, so that the HTTP client
    /// can reuse its memory.
    frame: Vec<u8>,
    /// The unconsumed remainder of the last body chunk.
    rest: Bytes,
}

impl FrameReader {
    pub(super) fn new(body: SdkBody) -> Self {
        Self { body, frame: Vec::new(), rest: Bytes::new() }
    }

    /// Returns the next frame's total length in bytes, read from its prefix, without consuming the frame. Returns
    /// `None` at the end of the stream. This lets the reader reserve memory before it receives a large event.
    pub(super) async fn peek_length(&mut self) -> Result<Option<usize>, BoxError> {
        self.fill_to(size_of::<u32>()).await?;
        Ok(self.frame.first_chunk().map(|length| u32::from_be_bytes(*length) as usize))
    }

    /// Receives and decodes the next frame. Returns `None` at the end of the stream.
    pub(super) async fn next(&mut self) -> Result<Option<Message>, BoxError> {
        let Some(length) = self.peek_length().await? else { return Ok(None) };
        self.frame.reserve_exact(length.min(MAX_PREALLOCATED_BYTES));
        self.fill_to(length).await?;
        Ok(Some(read_message_from(&mem::take(&mut self.frame)[..])?))
    }

    /// Reads from the body until `self.frame` holds `bytes` bytes. Also succeeds if the stream ends between frames, but
    /// fails if it ends within a frame.
    async fn fill_to(&mut self, bytes: usize) -> Result<(), BoxError> {
        while self.frame.len() < bytes {
            if self.rest.is_empty() {
                match self.body.frame().await.transpose()? {
                    Some(part) => self.rest = part.into_data().unwrap_or_default(),
                    None if self.frame.is_empty() => break,
                    None => return Err("the stream ends within a frame".into()),
                }
            }
            self.frame.extend_from_slice(&self.rest.split_to(self.rest.len().min(bytes - self.frame.len())));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use aws_smithy_eventstream::frame::write_message_to;
    use futures::stream;
    use http_body::Frame;
    use http_body_util::StreamBody;

    use super::*;

    // R11
    #[tokio::test]
    async fn frames_and_their_lengths_are_the_same_in_parts_of_any_size() {
        let (payloads, mut sent) = (["", "one", "and another"], Vec::new());
        for payload in payloads {
            write_message_to(&Message::new(payload), &mut sent).unwrap();
        }
        for size in 1..=sent.len() {
            let parts = sent.chunks(size).map(|part| Ok::<_, Infallible>(Frame::data(Bytes::copy_from_slice(part))));
            let mut frames =
                FrameReader::new(SdkBody::from_body_1_x(StreamBody::new(stream::iter(parts.collect::<Vec<_>>()))));
            for payload in payloads {
                assert_eq!(frames.peek_length().await.unwrap(), Some(16 + payload.len()));
                assert_eq!(frames.next().await.unwrap().unwrap().payload(), payload);
            }
            assert!(frames.next().await.unwrap().is_none());
        }
    }
}

//! The frames of an event stream, received only when they are asked for. The SDK's decoder cuts and checks them.

use aws_sdk_kinesis::error::BoxError;
use aws_smithy_eventstream::frame::{DecodedFrame, MessageFrameDecoder};
use aws_smithy_types::{body::SdkBody, event_stream::Message};
use bytes::{Buf, Bytes};
use bytes_utils::SegmentedBuf;
use http_body_util::BodyExt;

/// The body of a response, frame by frame.
pub(super) struct Frames {
    body: SdkBody,
    received: SegmentedBuf<Bytes>,
    /// The length of the next frame, once its first bytes are taken from `received`.
    length: Option<u32>,
}

impl Frames {
    pub(super) fn new(body: SdkBody) -> Self {
        Self { body, received: SegmentedBuf::new(), length: None }
    }

    /// The bytes of the next frame, with which a frame begins. None at the end of the stream.
    pub(super) async fn length(&mut self) -> Result<Option<usize>, BoxError> {
        while self.length.is_none() {
            if let Ok(length) = self.received.try_get_u32() {
                self.length = Some(length);
            } else if !self.receive().await? {
                return if self.received.has_remaining() { Err(CUT.into()) } else { Ok(None) };
            }
        }
        Ok(self.length.map(|length| length as usize))
    }

    /// The next frame. None at the end of the stream.
    pub(super) async fn next(&mut self) -> Result<Option<Message>, BoxError> {
        self.length().await?;
        let Some(length) = self.length.take().map(u32::to_be_bytes) else { return Ok(None) };
        let (mut decoder, mut length) = (MessageFrameDecoder::new(), &length[..]);
        loop {
            if let DecodedFrame::Complete(message) = decoder.decode_frame((&mut length).chain(&mut self.received))? {
                return Ok(Some(message));
            }
            if !self.receive().await? {
                return Err(CUT.into());
            }
        }
    }

    /// Waits for more bytes. False at the end of the stream.
    async fn receive(&mut self) -> Result<bool, BoxError> {
        let Some(part) = self.body.frame().await.transpose()? else { return Ok(false) };
        self.received.push(part.into_data().unwrap_or_default());
        Ok(true)
    }
}

const CUT: &str = "the stream ends within a frame";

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
                Frames::new(SdkBody::from_body_1_x(StreamBody::new(stream::iter(parts.collect::<Vec<_>>()))));
            for payload in payloads {
                assert_eq!(frames.length().await.unwrap(), Some(16 + payload.len()));
                assert_eq!(frames.next().await.unwrap().unwrap().payload(), payload);
            }
            assert!(frames.next().await.unwrap().is_none());
        }
    }
}

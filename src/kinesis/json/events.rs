//! The interceptor that reads the ordinary events of a subscription. The SDK's decoder cuts and checks the frames.

use std::{
    collections::VecDeque,
    mem,
    sync::{Arc, Mutex},
};

use aws_sdk_kinesis::{
    config::{ConfigBag, Intercept, RuntimeComponents, interceptors::BeforeDeserializationInterceptorContextMut},
    error::BoxError,
};
use aws_smithy_eventstream::{
    frame::{DecodedFrame, MessageFrameDecoder, write_message_to},
    smithy::parse_response_headers,
};
use aws_smithy_types::{body::SdkBody, event_stream::Message};
use bytes::{Buf, Bytes};
use bytes_utils::SegmentedBuf;
use futures::stream;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};

use super::{EMPTY_PAGE, page};
use crate::{kinesis::Pushed, util::mutex::lock};

/// One subscription. Clones share the events: one entry for each `SubscribeToShardEvent` that the SDK gets.
#[derive(Clone, Debug, Default)]
pub(in crate::kinesis) struct EventReader(Arc<Mutex<VecDeque<Option<Pushed>>>>);

impl EventReader {
    /// The event for which the SDK has just returned a `SubscribeToShardEvent`. None if the SDK got it as it came.
    pub(in crate::kinesis) fn event(&self) -> Option<Pushed> {
        lock(&self.0).pop_front().flatten()
    }

    /// Returns what the SDK is to read.
    fn read(&self, message: Message) -> Message {
        let is_page = parse_response_headers(&message).is_ok_and(|headers| {
            (headers.message_type.as_str(), headers.smithy_type.as_str()) == ("event", "SubscribeToShardEvent")
        });
        if !is_page {
            return message;
        }
        let event = page::pushed(message.payload());
        let left =
            if event.is_some() { Message::new_from_parts(message.headers().to_vec(), EMPTY_PAGE) } else { message };
        lock(&self.0).push_back(event);
        left
    }

    /// The body that the SDK is to read.
    fn body(self, body: SdkBody) -> SdkBody {
        let next = async |(reader, mut messages): (Self, Messages)| {
            let Some(message) = messages.next().await? else { return Ok::<_, BoxError>(None) };
            let mut frame = Vec::new();
            write_message_to(&reader.read(message), &mut frame)?;
            Ok(Some((Frame::data(Bytes::from(frame)), (reader, messages))))
        };
        let messages = Messages { body, received: SegmentedBuf::new(), decoder: MessageFrameDecoder::new() };
        SdkBody::from_body_1_x(StreamBody::new(stream::try_unfold((self, messages), next)))
    }
}

impl Intercept for EventReader {
    fn name(&self) -> &'static str {
        "EventReader"
    }

    fn modify_before_deserialization(
        &self,
        context: &mut BeforeDeserializationInterceptorContextMut<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        let response = context.response_mut();
        if response.status().is_success() {
            let sent = mem::replace(response.body_mut(), SdkBody::taken());
            *response.body_mut() = self.clone().body(sent);
        }
        Ok(())
    }
}

/// The messages of an event stream.
struct Messages {
    body: SdkBody,
    received: SegmentedBuf<Bytes>,
    decoder: MessageFrameDecoder,
}

impl Messages {
    /// None at the end of the stream.
    async fn next(&mut self) -> Result<Option<Message>, BoxError> {
        loop {
            if let DecodedFrame::Complete(message) = self.decoder.decode_frame(&mut self.received)? {
                return Ok(Some(message));
            }
            match self.body.frame().await.transpose()? {
                Some(part) => self.received.push(part.into_data().unwrap_or_default()),
                None if self.received.has_remaining() => return Err("the stream ends within a frame".into()),
                None => return Ok(None),
            }
        }
    }
}

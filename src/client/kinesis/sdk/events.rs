//! Reads the event stream of one shard subscription.
//!
//! **The library receives the frames, and the SDK decodes only some of them.** A frame starts with its length, so a
//! large event can be announced before it is received, which lets the reader wait for capacity first. Ordinary events
//! are parsed by [`json`]. Error frames and events that `json` rejects are forwarded to the SDK, through a substitute
//! response body.

use std::{
    convert::Infallible,
    fmt, io, mem,
    sync::{Arc, Mutex},
};

use aws_sdk_kinesis::{
    config::{ConfigBag, Intercept, RuntimeComponents, interceptors::BeforeDeserializationInterceptorContextMut},
    error::{BoxError, ProvideErrorMetadata, SdkError},
    operation::subscribe_to_shard::SubscribeToShardOutput,
    types::{SubscribeToShardEvent, SubscribeToShardEventStream, error::SubscribeToShardEventStreamError},
};
use aws_smithy_eventstream::{frame::write_message_to, smithy::parse_response_headers};
use aws_smithy_types::{
    body::SdkBody,
    event_stream::{Header, HeaderValue, Message},
};
use bytes::Bytes;
use futures::{StreamExt, channel::mpsc, stream};
use http_body::Frame;
use http_body_util::StreamBody;

use super::{convert_child_shard, records::convert_records};
use crate::{
    client::{
        aws::classify::embedded_failure,
        kinesis::{
            fan_out::{FanOutEvent, FanOutItem, FanOutStream, MAX_UNANNOUNCED_BYTES},
            frames::FrameReader,
            json,
            malformed::{self, MalformedLog},
        },
    },
    error::service::{Action, FailureKind, ServiceFailure},
    util::mutex::lock,
};

/// Sends frames into the substitute response body that the SDK reads.
type SdkFrameSender = mpsc::UnboundedSender<Bytes>;

/// An interceptor that takes the response body away from the SDK, and gives the SDK a substitute. Clones share the
/// taken body.
#[derive(Clone, Default)]
pub(super) struct BodyTaker(Arc<Mutex<Option<(FrameReader, SdkFrameSender)>>>);

impl BodyTaker {
    /// Waits for the service to start sending, and returns the subscription's event stream. `output` is the SDK's
    /// output for the intercepted call, which decodes the frames that are forwarded to the SDK.
    pub(super) async fn events(
        self,
        output: SubscribeToShardOutput,
        log: MalformedLog,
    ) -> Result<FanOutStream, ServiceFailure> {
        let taken = lock(&self.0).take();
        let (mut frames, to_sdk) = taken.ok_or_else(|| connection_failure("the response has no body".into()))?;
        frames.peek_length().await.map_err(connection_failure)?;
        let next = async |mut events: EventReader| {
            let item = events.next().await?;
            Ok::<_, ServiceFailure>(item.map(|item| (item, events)))
        };
        let events = EventReader { frames, to_sdk, output, log, state: EventReaderState::Unannounced };
        Ok(stream::try_unfold(events, next).boxed())
    }
}

impl Intercept for BodyTaker {
    fn name(&self) -> &'static str {
        "BodyTaker"
    }

    /// Takes the event stream of a successful SubscribeToShard response, so that the library reads its frames itself.
    /// The SDK gets a channel as its body, and decodes only the frames that the library forwards.
    fn modify_before_deserialization(
        &self,
        context: &mut BeforeDeserializationInterceptorContextMut<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        let response = context.response_mut();
        if response.status().is_success() {
            let (to_sdk, frames) = mpsc::unbounded();
            // The SDK's call does not return until it has read a first frame, so send it a synthetic initial response.
            to_sdk.unbounded_send(encode_frame(&event_message(INITIAL_RESPONSE, Bytes::new()))?)?;
            let frames = StreamBody::new(frames.map(|frame| Ok::<_, Infallible>(Frame::data(frame))));
            let sent = mem::replace(response.body_mut(), SdkBody::from_body_1_x(frames));
            *lock(&self.0) = Some((FrameReader::new(sent), to_sdk));
        }
        Ok(())
    }
}

impl fmt::Debug for BodyTaker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BodyTaker").finish_non_exhaustive()
    }
}

const INITIAL_RESPONSE: &str = "initial-response";
pub(super) const RECORDS_EVENT_TYPE: &str = "SubscribeToShardEvent";

struct EventReader {
    frames: FrameReader,
    to_sdk: SdkFrameSender,
    output: SubscribeToShardOutput,
    log: MalformedLog,
    state: EventReaderState,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum EventReaderState {
    /// The next frame's size has not been announced.
    Unannounced,
    /// The next frame's size has been announced, so the next poll receives the frame.
    Announced,
    /// The SDK returned an error for a frame, and decodes no further frames.
    SdkFailed,
}

impl EventReader {
    /// Returns the next event, preceded by an announcement of its size if it is large. Returns `None` at the end of the
    /// stream. Unknown event types are skipped. The announcement lets the reader wait for capacity before the event is
    /// received.
    async fn next(&mut self) -> Result<Option<FanOutItem>, ServiceFailure> {
        while self.state != EventReaderState::SdkFailed {
            let length = self.frames.peek_length().await.map_err(connection_failure)?;
            if let Some(bytes) =
                length.filter(|bytes| *bytes > MAX_UNANNOUNCED_BYTES && self.state == EventReaderState::Unannounced)
            {
                self.state = EventReaderState::Announced;
                return Ok(Some(FanOutItem::Announced(bytes)));
            }
            self.state = EventReaderState::Unannounced;
            let Some(message) = self.frames.next().await.map_err(connection_failure)? else { break };
            if let Some(event) = self.decode_message(&message).await? {
                return Ok(Some(FanOutItem::Event(event)));
            }
        }
        Ok(None)
    }

    /// Decodes one frame into an event, or returns `None` for an event type that carries no records.
    ///
    /// Tries the library's JSON parser first, and then the SDK's parser. If the SDK returns an error, the stream ends
    /// after this frame. The frame's event is still returned if only its record fields are malformed (R1).
    async fn decode_message(&mut self, message: &Message) -> Result<Option<FanOutEvent>, ServiceFailure> {
        if let Ok(headers) = parse_response_headers(message)
            && headers.message_type.as_str() == "event"
        {
            if headers.smithy_type.as_str() != RECORDS_EVENT_TYPE {
                return Ok(None);
            }
            if let Some(event) = json::parse_event(message.payload()) {
                return Ok(Some(event));
            }
        }
        self.to_sdk
            .unbounded_send(encode_frame(message).map_err(connection_failure)?)
            .map_err(|error| connection_failure(error.into()))?;
        match self.output.event_stream.recv().await {
            Ok(Some(SubscribeToShardEventStream::SubscribeToShardEvent(event))) => convert_event(event).map(Some),
            Ok(_) => Ok(None),
            Err(error) => {
                self.state = EventReaderState::SdkFailed;
                let recovered =
                    malformed::recover_event(message.payload()).ok_or_else(|| classify_stream_error(error))?;
                self.log.warn(&recovered.records);
                Ok(Some(recovered))
            }
        }
    }
}

pub(super) fn event_message(name: &'static str, payload: Bytes) -> Message {
    let header = |(name, value): (&'static str, &'static str)| Header::new(name, HeaderValue::String(value.into()));
    Message::new_from_parts([(":message-type", "event"), (":event-type", name)].map(header).into(), payload)
}

pub(super) fn encode_frame(message: &Message) -> Result<Bytes, BoxError> {
    let mut frame = Vec::new();
    write_message_to(message, &mut frame)?;
    Ok(frame.into())
}

/// Converts a subscription event that the SDK parsed. Its `continuation` is `None` at the end of the shard.
pub(super) fn convert_event(event: SubscribeToShardEvent) -> Result<FanOutEvent, ServiceFailure> {
    // The SDK reports a missing sequence number as an empty string.
    let continuation = Some(event.continuation_sequence_number).filter(|number| !number.is_empty());
    Ok(FanOutEvent {
        records: convert_records(Action::SubscribeToShard, event.records)?,
        continuation: continuation.map(Into::into),
        millis_behind: event.millis_behind_latest.max(0),
        children: event.child_shards.unwrap_or_default().into_iter().map(convert_child_shard).collect(),
    })
}

fn connection_failure(cause: BoxError) -> ServiceFailure {
    let failure = ServiceFailure::new(Action::SubscribeToShard, FailureKind::Unreachable, "the connection broke");
    failure.caused_by(io::Error::other(cause)).with_lost_connection()
}

/// Returns the failure for a frame that carries a service error or that the SDK cannot decode.
fn classify_stream_error<R>(error: SdkError<SubscribeToShardEventStreamError, R>) -> ServiceFailure
where
    R: fmt::Debug + Send + Sync + 'static,
{
    let Some(service_error) = error.as_service_error() else { return connection_failure(error.into()) };
    let failure = embedded_failure(Action::SubscribeToShard, error_code(service_error), service_error.message());
    let failure = failure.with_included_source(error);
    // The service routinely ends healthy subscriptions with an internal failure, so treat that as a lost connection.
    if failure.kind() == FailureKind::Unavailable { failure.with_lost_connection() } else { failure }
}

/// Returns the error code of an event stream error. The code arrives in a frame header, which the SDK uses only to
/// select the enum variant, so it is reconstructed from the variant.
fn error_code(error: &SubscribeToShardEventStreamError) -> &str {
    use SubscribeToShardEventStreamError as Sent;
    match error {
        Sent::ResourceNotFoundException(_) => "ResourceNotFoundException",
        Sent::ResourceInUseException(_) => "ResourceInUseException",
        Sent::KmsDisabledException(_) => "KMSDisabledException",
        Sent::KmsInvalidStateException(_) => "KMSInvalidStateException",
        Sent::KmsAccessDeniedException(_) => "KMSAccessDeniedException",
        Sent::KmsNotFoundException(_) => "KMSNotFoundException",
        Sent::KmsOptInRequired(_) => "KMSOptInRequired",
        Sent::KmsThrottlingException(_) => "KMSThrottlingException",
        Sent::InternalFailureException(_) => "InternalFailureException",
        other => other.code().unwrap_or("an error without a code"),
    }
}

#[cfg(test)]
mod tests {
    use aws_sdk_kinesis::types::error as sent;

    use super::*;

    // R11
    #[test]
    fn an_error_in_the_event_stream_has_the_kind_of_its_type() {
        use SubscribeToShardEventStreamError as Sent;
        let table = [
            (
                Sent::ResourceNotFoundException(sent::ResourceNotFoundException::builder().build()),
                FailureKind::NotFound,
            ),
            (Sent::ResourceInUseException(sent::ResourceInUseException::builder().build()), FailureKind::NotReady),
            (Sent::KmsDisabledException(sent::KmsDisabledException::builder().build()), FailureKind::KeyUnusable),
            (
                Sent::KmsInvalidStateException(sent::KmsInvalidStateException::builder().build()),
                FailureKind::KeyUnusable,
            ),
            (Sent::KmsAccessDeniedException(sent::KmsAccessDeniedException::builder().build()), FailureKind::Denied),
            (Sent::KmsNotFoundException(sent::KmsNotFoundException::builder().build()), FailureKind::KeyUnusable),
            (Sent::KmsOptInRequired(sent::KmsOptInRequired::builder().build()), FailureKind::Denied),
            (Sent::KmsThrottlingException(sent::KmsThrottlingException::builder().build()), FailureKind::Throttled),
            (
                Sent::InternalFailureException(sent::InternalFailureException::builder().build()),
                FailureKind::Unavailable,
            ),
        ];
        for (error, kind) in table {
            assert_eq!(classify_stream_error(SdkError::service_error(error, ())).kind(), kind);
        }
    }
}

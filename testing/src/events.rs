//! The frames of `SubscribeToShard`, in the format of the request.

use aws_smithy_eventstream::frame::write_message_to;
use aws_smithy_types::event_stream::{Header, HeaderValue, Message};
use axum::{body::Bytes, http::request::Parts};
use serde_json::{Value, json};

use crate::cbor::{self, Translated};

/// The format of the payloads of one subscription.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Frames {
    Json,
    Cbor,
}

impl Frames {
    pub(crate) fn answering(request: &Parts) -> Self {
        if request.extensions.get::<Translated>().is_some() { Self::Cbor } else { Self::Json }
    }

    pub(crate) fn event(self, name: &'static str, payload: &Value) -> Bytes {
        self.frame("event", name, payload)
    }

    pub(crate) fn exception(self, name: &'static str, message: &str) -> Bytes {
        self.frame("exception", name, &json!({ "message": message }))
    }

    fn frame(self, kind: &'static str, name: &'static str, payload: &Value) -> Bytes {
        let (content_type, payload) = match self {
            Self::Json => ("application/x-amz-json-1.1", payload.to_string().into_bytes()),
            Self::Cbor => (cbor::CONTENT_TYPE, cbor::from_json(payload)),
        };
        let headers =
            [(format!(":{kind}-type"), name), (":content-type".into(), content_type), (":message-type".into(), kind)];
        let headers = headers.map(|(name, value)| Header::new(name, HeaderValue::String(value.into())));
        let mut frame = Vec::new();
        write_message_to(&Message::new_from_parts(headers.into(), payload), &mut frame).expect("a page is below 4 GiB");
        frame.into()
    }
}

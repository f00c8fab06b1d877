//! An interceptor that encodes the request and decodes the response of one call in CBOR.
//!
//! The interceptor hooks into the SDK at two points. Before the request is signed, it replaces the body with CBOR. When
//! the response head arrives, it installs a CBOR deserializer for a successful response, or converts an error body to
//! JSON so that the SDK can build its typed error.

use std::{
    fmt,
    sync::{Arc, Mutex},
};

use aws_sdk_kinesis::{
    config::{
        ConfigBag, Intercept, RuntimeComponents,
        http::HttpResponse,
        interceptors::{BeforeDeserializationInterceptorContextMut, BeforeTransmitInterceptorContextMut},
    },
    error::BoxError,
};
use aws_smithy_runtime_api::client::{
    interceptors::context::{Error as OperationError, Output, OutputOrError},
    orchestrator::OrchestratorError,
    ser_de::{DeserializeResponse, SharedResponseDeserializer},
};
use aws_smithy_types::{body::SdkBody, error::ErrorMetadata};
use bytes::Bytes;
use futures::FutureExt;
use http_body_util::BodyExt;
use minicbor::{Encoder, decode};

use super::{CONTENT_TYPE, format::is_cbor, items};
use crate::{
    client::kinesis::{body, spare_buffers::SpareBuffers},
    util::mutex::lock,
};

/// A Kinesis operation whose requests and responses this library encodes and decodes itself, in CBOR.
pub(in crate::client::kinesis) trait CborOperation: Send + Sync + 'static {
    /// The decoded response.
    type Response: Send + 'static;

    /// Encodes the request body in CBOR. `json` is the body that the SDK serialized, which the default implementation
    /// transcodes.
    fn encode_request(&self, json: &[u8]) -> Result<Bytes, BoxError> {
        let request = serde_json::from_slice(json)?;
        let mut e = Encoder::new(Vec::with_capacity(json.len()));
        items::write_json(&mut e, &request)?;
        Ok(e.into_writer().into())
    }

    /// Decodes the body of a successful response.
    fn decode_response(body: &Bytes) -> Result<Self::Response, decode::Error>;

    /// Returns an empty placeholder output for this operation, because the SDK requires a deserializer to return an
    /// output.
    fn empty_output() -> Output;

    /// Builds this operation's SDK error type from `meta`.
    fn error(meta: ErrorMetadata) -> OperationError;
}

/// The interceptor and response deserializer for one CBOR call. Clones share the decoded response.
pub(in crate::client::kinesis) struct Exchange<O: CborOperation> {
    operation: Arc<O>,
    response: Arc<Mutex<Option<O::Response>>>,
    buffers: SpareBuffers,
}

impl<O: CborOperation> Clone for Exchange<O> {
    fn clone(&self) -> Self {
        Self {
            operation: Arc::clone(&self.operation),
            response: Arc::clone(&self.response),
            buffers: self.buffers.clone(),
        }
    }
}

/// Omits the payload.
impl<O: CborOperation> fmt::Debug for Exchange<O> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Exchange").finish_non_exhaustive()
    }
}

impl<O: CborOperation> Exchange<O> {
    pub(in crate::client::kinesis) fn new(operation: O) -> Self {
        Self { operation: Arc::new(operation), response: Arc::default(), buffers: SpareBuffers::default() }
    }

    /// Makes the exchange collect the response body in a buffer from `buffers`.
    pub(in crate::client::kinesis) fn with_buffers(self, buffers: &SpareBuffers) -> Self {
        Self { buffers: buffers.clone(), ..self }
    }

    /// Takes the decoded response. Returns `None` if the call failed or the server responded in JSON.
    pub(in crate::client::kinesis) fn take_response(&self) -> Option<O::Response> {
        lock(&self.response).take()
    }
}

impl<O: CborOperation> Intercept for Exchange<O> {
    fn name(&self) -> &'static str {
        "Cbor"
    }

    /// Replaces the JSON request body that the SDK serialized with its CBOR form, before the request is signed.
    fn modify_before_retry_loop(
        &self,
        context: &mut BeforeTransmitInterceptorContextMut<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        let request = context.request_mut();
        let body = self.operation.encode_request(request.body().bytes().unwrap_or_default())?;
        request.headers_mut().insert("content-type", CONTENT_TYPE);
        request.headers_mut().insert("content-length", body.len().to_string());
        *request.body_mut() = SdkBody::from(body);
        Ok(())
    }

    /// Prepares a CBOR response for the SDK, which reads only JSON. A success gets this exchange as its deserializer,
    /// and an error body is converted to JSON so that the SDK can build its typed error. Other responses are unchanged.
    fn modify_before_deserialization(
        &self,
        context: &mut BeforeDeserializationInterceptorContextMut<'_>,
        _: &RuntimeComponents,
        config: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        let response = context.response_mut();
        if !is_cbor(response) {
            return Ok(());
        }
        if response.status().is_success() {
            config.interceptor_state().store_put(SharedResponseDeserializer::new(self.clone()));
            body::replace(response, self.buffers.clone(), |body| body);
        } else {
            body::replace(response, self.buffers.clone(), |body| items::texts_as_json(&body).to_string().into());
        }
        Ok(())
    }
}

impl<O: CborOperation> DeserializeResponse for Exchange<O> {
    /// Decodes a successful CBOR response, and keeps it for `take_response`. The SDK gets only an empty placeholder
    /// output.
    fn deserialize_nonstreaming_with_config(&self, response: &HttpResponse, _: &ConfigBag) -> OutputOrError {
        let body = response.body().try_clone().and_then(|body| body.collect().now_or_never()?.ok());
        match O::decode_response(&body.unwrap_or_default().to_bytes()) {
            Ok(decoded) => {
                *lock(&self.response) = Some(decoded);
                Ok(O::empty_output())
            }
            // An error without a code is classified as a successful response that cannot be parsed.
            Err(error) => {
                let meta = ErrorMetadata::builder().message(error.to_string()).build();
                Err(OrchestratorError::operation(O::error(meta)))
            }
        }
    }
}

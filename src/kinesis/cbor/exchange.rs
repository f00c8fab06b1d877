//! One call in CBOR: an interceptor that writes the request and reads the response.
//!
//! The SDK asks it at two moments. Before it signs a request, the body becomes CBOR. When the head of a response is
//! there, a success gets a deserializer that reads the records, and the body of an error becomes JSON, so that the SDK
//! makes its typed error of it.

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
    kinesis::{body, spare_buffers::SpareBuffers},
    util::mutex::lock,
};

/// An operation whose requests and responses this library writes and reads itself.
pub(in crate::kinesis) trait CborOperation: Send + Sync + 'static {
    /// What a response holds.
    type Response: Send + 'static;

    /// Writes the request, whose JSON form the SDK has written.
    fn encode_request(&self, json: &[u8]) -> Result<Bytes, BoxError> {
        let request = serde_json::from_slice(json)?;
        let mut e = Encoder::new(Vec::with_capacity(json.len()));
        items::write_json(&mut e, &request)?;
        Ok(e.into_writer().into())
    }

    /// Reads the response to a successful call.
    fn decode_response(body: &Bytes) -> Result<Self::Response, decode::Error>;

    /// An empty output of this operation: the SDK wants one.
    fn empty_output() -> Output;

    /// An error of this operation.
    fn error(meta: ErrorMetadata) -> OperationError;
}

/// One call. Clones share the answer.
pub(in crate::kinesis) struct Exchange<O: CborOperation> {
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

/// Shows no payload.
impl<O: CborOperation> fmt::Debug for Exchange<O> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Exchange").finish_non_exhaustive()
    }
}

impl<O: CborOperation> Exchange<O> {
    pub(in crate::kinesis) fn new(operation: O) -> Self {
        Self { operation: Arc::new(operation), response: Arc::default(), buffers: SpareBuffers::default() }
    }

    /// Collects the response in one of these buffers.
    pub(in crate::kinesis) fn with_buffers(self, buffers: &SpareBuffers) -> Self {
        Self { buffers: buffers.clone(), ..self }
    }

    /// The answer. None if the call failed, or was answered in JSON.
    pub(in crate::kinesis) fn take_response(&self) -> Option<O::Response> {
        lock(&self.response).take()
    }
}

impl<O: CborOperation> Intercept for Exchange<O> {
    fn name(&self) -> &'static str {
        "Cbor"
    }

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
    fn deserialize_nonstreaming_with_config(&self, response: &HttpResponse, _: &ConfigBag) -> OutputOrError {
        let body = response.body().try_clone().and_then(|body| body.collect().now_or_never()?.ok());
        match O::decode_response(&body.unwrap_or_default().to_bytes()) {
            Ok(decoded) => {
                *lock(&self.response) = Some(decoded);
                Ok(O::empty_output())
            }
            // Without a code, this is a success that cannot be read.
            Err(error) => {
                let meta = ErrorMetadata::builder().message(error.to_string()).build();
                Err(OrchestratorError::operation(O::error(meta)))
            }
        }
    }
}

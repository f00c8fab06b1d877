//! The interceptor that reads an ordinary response of GetRecords.

use std::sync::{Arc, Mutex};

use aws_sdk_kinesis::{
    config::{ConfigBag, Intercept, RuntimeComponents, interceptors::BeforeDeserializationInterceptorContextMut},
    error::BoxError,
};
use bytes::Bytes;

use super::{EMPTY_PAGE, page};
use crate::{
    kinesis::{Fetched, body},
    util::mutex::lock,
};

/// One call. Clones share the page.
#[derive(Clone, Debug, Default)]
pub(in crate::kinesis) struct ResponseReader(Arc<Mutex<Option<Fetched>>>);

impl ResponseReader {
    /// The page. None if the call failed, or if the SDK got the response as it came.
    pub(in crate::kinesis) fn page(&self) -> Option<Fetched> {
        lock(&self.0).take()
    }

    /// Returns what the SDK is to read.
    fn read(&self, body: Bytes) -> Bytes {
        let Some(page) = page::fetched(&body) else { return body };
        *lock(&self.0) = Some(page);
        EMPTY_PAGE.into()
    }
}

impl Intercept for ResponseReader {
    fn name(&self) -> &'static str {
        "ResponseReader"
    }

    fn modify_before_deserialization(
        &self,
        context: &mut BeforeDeserializationInterceptorContextMut<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        let response = context.response_mut();
        if response.status().is_success() {
            let reader = self.clone();
            body::replace(response, move |body| reader.read(body));
        }
        Ok(())
    }
}

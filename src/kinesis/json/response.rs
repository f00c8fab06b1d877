//! The interceptor that reads an ordinary response of GetRecords.

use std::sync::{Arc, Mutex};

use aws_sdk_kinesis::{
    config::{ConfigBag, Intercept, RuntimeComponents, interceptors::BeforeDeserializationInterceptorContextMut},
    error::BoxError,
};
use bytes::Bytes;

use super::page;
use crate::{
    kinesis::{FetchedPage, body, spare_buffers::SpareBuffers},
    util::mutex::lock,
};

/// What the SDK gets in place of a page that was read.
const EMPTY_PAGE: &[u8] = br#"{"Records":[]}"#;

/// One call. Clones share the page.
#[derive(Clone, Debug)]
pub(in crate::kinesis) struct ResponseReader {
    page: Arc<Mutex<Option<FetchedPage>>>,
    buffers: SpareBuffers,
}

impl ResponseReader {
    pub(in crate::kinesis) fn new(buffers: &SpareBuffers) -> Self {
        Self { page: Arc::default(), buffers: buffers.clone() }
    }

    /// The page. None if the call failed, or if the SDK got the response as it came.
    pub(in crate::kinesis) fn take_page(&self) -> Option<FetchedPage> {
        lock(&self.page).take()
    }

    /// Returns what the SDK is to read.
    fn read(&self, body: Bytes) -> Bytes {
        let Some(page) = page::parse_page(&body) else { return body };
        *lock(&self.page) = Some(page);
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
            body::replace(response, self.buffers.clone(), move |body| reader.read(body));
        }
        Ok(())
    }
}

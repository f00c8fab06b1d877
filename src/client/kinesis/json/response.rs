//! The interceptor that parses ordinary JSON responses to GetRecords.

use std::sync::{Arc, Mutex};

use aws_sdk_kinesis::{
    config::{ConfigBag, Intercept, RuntimeComponents, interceptors::BeforeDeserializationInterceptorContextMut},
    error::BoxError,
};
use bytes::Bytes;

use super::page;
use crate::{
    client::kinesis::{FetchedPage, body, spare_buffers::SpareBuffers},
    util::mutex::lock,
};

/// The placeholder body that the SDK receives when the interceptor has already parsed the page.
const EMPTY_PAGE: &[u8] = br#"{"Records":[]}"#;

/// An interceptor that parses the JSON response of one GetRecords call. Clones share the parsed page.
#[derive(Clone, Debug)]
pub(in crate::client::kinesis) struct ResponseReader {
    page: Arc<Mutex<Option<FetchedPage>>>,
    buffers: SpareBuffers,
}

impl ResponseReader {
    pub(in crate::client::kinesis) fn new(buffers: &SpareBuffers) -> Self {
        Self { page: Arc::default(), buffers: buffers.clone() }
    }

    /// Takes the parsed page. Returns `None` if the call failed, or if the response was left to the SDK's parser.
    pub(in crate::client::kinesis) fn take_page(&self) -> Option<FetchedPage> {
        lock(&self.page).take()
    }

    /// Parses the JSON `body` of a GetRecords response with the library's faster parser, and stores the page for
    /// `take_page`. Returns the body for the SDK to deserialize: [`EMPTY_PAGE`] on success, and the unchanged `body`
    /// otherwise.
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

    /// Routes the body of a successful GetRecords response through the library's faster JSON parser before the SDK sees
    /// it.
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

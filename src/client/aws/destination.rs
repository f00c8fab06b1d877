//! Reports the endpoint to which a request is actually sent. The SDK resolves the host from the region, the account and
//! the environment, and a client's configuration does not expose the result.

use std::sync::{Arc, OnceLock};

use aws_smithy_runtime_api::{
    box_error::BoxError,
    client::{
        interceptors::{Intercept, context::BeforeTransmitInterceptorContextRef},
        runtime_components::RuntimeComponents,
    },
};
use aws_smithy_types::config_bag::ConfigBag;

use crate::client::aws::config::redact_endpoint;

/// An interceptor that records the endpoint of one call's first attempt. Clones share the recorded endpoint.
#[derive(Clone, Debug, Default)]
pub(crate) struct Destination(Arc<OnceLock<String>>);

impl Destination {
    /// Returns the endpoint, redacted for logging, or `None` if no attempt has been sent.
    pub(crate) fn get(&self) -> Option<&str> {
        self.0.get().map(String::as_str)
    }
}

impl Intercept for Destination {
    fn name(&self) -> &'static str {
        "Destination"
    }

    fn read_before_transmit(
        &self,
        context: &BeforeTransmitInterceptorContextRef<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        self.0.get_or_init(|| destination(context));
        Ok(())
    }
}

/// Returns the URL that the SDK has resolved for an attempt, in a form that may be logged.
pub(crate) fn destination(context: &BeforeTransmitInterceptorContextRef<'_>) -> String {
    redact_endpoint(context.request().uri().trim_end_matches('/'))
}

//! Reports the endpoint to which a request is actually sent. The SDK resolves the host from the region, the account and
//! the environment, and a client's configuration does not expose the result.

use std::fmt;

use aws_smithy_runtime_api::{
    box_error::BoxError,
    client::{
        interceptors::{Intercept, context::BeforeTransmitInterceptorContextRef},
        runtime_components::RuntimeComponents,
    },
};
use aws_smithy_types::config_bag::ConfigBag;

use crate::client::aws::config::redact_endpoint;

/// An interceptor that calls a function before each attempt, with the endpoint redacted for logging.
pub(crate) struct OnDestination<F>(pub(crate) F);

impl<F: Fn(String) + Send + Sync> Intercept for OnDestination<F> {
    fn name(&self) -> &'static str {
        "OnDestination"
    }

    fn read_before_transmit(
        &self,
        context: &BeforeTransmitInterceptorContextRef<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        self.0(destination(context));
        Ok(())
    }
}

/// Returns the URL that the SDK has resolved for an attempt, in a form that may be logged.
pub(crate) fn destination(context: &BeforeTransmitInterceptorContextRef<'_>) -> String {
    redact_endpoint(context.request().uri().trim_end_matches('/'))
}

impl<F> fmt::Debug for OnDestination<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OnDestination").finish_non_exhaustive()
    }
}

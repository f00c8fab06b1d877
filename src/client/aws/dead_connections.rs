//! Prevents the reuse of a connection on which a call has timed out.
//!
//! **Why the SDK is not enough.** The SDK drops a connection after an error response, but a timeout has no response.
//! All calls to one host share an HTTP/2 connection, so if the network path fails silently, every call times out until
//! the operating system closes the connection, after about 15 minutes.
//!
//! The [pool](super::http_clients) detects most dead connections earlier. This interceptor also covers a user-supplied
//! HTTP client.

use aws_smithy_runtime_api::{
    box_error::BoxError,
    client::{
        connection::CaptureSmithyConnection,
        interceptors::{Intercept, context::FinalizerInterceptorContextRef},
        runtime_components::RuntimeComponents,
    },
};
use aws_smithy_types::config_bag::ConfigBag;

/// An interceptor that poisons the connection of an attempt that timed out, so that it is not reused. Other calls in
/// flight on the connection may still finish.
#[derive(Debug)]
pub(crate) struct DeadConnections;

impl Intercept for DeadConnections {
    fn name(&self) -> &'static str {
        "DeadConnections"
    }

    /// Poisons the connection of an attempt that timed out, so that later calls do not reuse a connection that may be
    /// dead.
    fn read_after_attempt(
        &self,
        context: &FinalizerInterceptorContextRef<'_>,
        _: &RuntimeComponents,
        config: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        if let Some(Err(error)) = context.output_or_error()
            && error.is_timeout_error()
            && let Some(connection) = config.load::<CaptureSmithyConnection>().and_then(CaptureSmithyConnection::get)
        {
            connection.poison();
        }
        Ok(())
    }
}

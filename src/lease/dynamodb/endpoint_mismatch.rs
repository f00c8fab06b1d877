//! Refuses a local run on the lease table of a deployed consumer (L3).
//!
//! The broker's `endpoint` does not apply to the store, so a run against a Kinesis emulator can end up using a table on
//! AWS. It would write rows that the deployed consumer cannot use, and discard the checkpoints of rows that name no
//! origin.

use std::sync::{Arc, OnceLock};

use aws_smithy_runtime_api::{
    box_error::BoxError,
    client::{
        interceptors::{Intercept, context::BeforeTransmitInterceptorContextRef},
        runtime_components::RuntimeComponents,
    },
};
use aws_smithy_types::config_bag::ConfigBag;
use http::Uri;

use crate::{
    client::aws::destination::destination,
    error::service::{StoreError, StoreErrorKind},
    lease::Endpoints,
};

/// Records the endpoint that a scan is sent to, and stops the scan if the table is on AWS but Kinesis is not.
#[derive(Clone, Debug)]
pub(super) struct EndpointCheck {
    /// Whether the user has set the store's endpoint, and so has chosen that table deliberately.
    is_explicit: bool,
    refusal: Arc<OnceLock<StoreError>>,
}

impl EndpointCheck {
    pub(super) fn new(is_explicit: bool) -> Self {
        Self { is_explicit, refusal: Arc::default() }
    }

    pub(super) fn explain(&self, error: StoreError) -> StoreError {
        self.refusal.get().cloned().unwrap_or(error)
    }
}

impl Intercept for EndpointCheck {
    fn name(&self) -> &'static str {
        "EndpointCheck"
    }

    fn read_before_transmit(
        &self,
        context: &BeforeTransmitInterceptorContextRef<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        let Some(endpoints) = Endpoints::current() else { return Ok(()) };
        let table = endpoints.store.get_or_init(|| destination(context));
        let Some(kinesis) = endpoints.kinesis.get() else { return Ok(()) };
        if self.is_explicit || !is_on_aws(table) || is_on_aws(kinesis) {
            return Ok(());
        }
        let refusal = StoreError::new(format!(
            "the lease table is on AWS, but the stream is not: a run against {kinesis} could erase the checkpoints of \
             a deployed consumer. Set `endpoint` and `test_credentials` on the lease store too. If you mean the table \
             on AWS, set the store's `endpoint` to {table}"
        ));
        Err(self.refusal.get_or_init(|| refusal.with_kind(StoreErrorKind::Unusable)).clone().into())
    }
}

fn is_on_aws(endpoint: &str) -> bool {
    let uri = endpoint.parse::<Uri>().unwrap_or_default();
    let host = uri.host().unwrap_or_default().to_ascii_lowercase();
    let domains = [".amazonaws.com", ".amazonaws.com.cn", ".amazonaws.eu", ".api.aws", ".amazonwebservices.com.cn"];
    domains.iter().any(|domain| host.ends_with(domain))
}

#[cfg(test)]
mod tests {
    use super::*;

    // L3
    #[test]
    fn an_endpoint_is_on_aws_by_its_domain() {
        let table = [
            ("https://123456789012.ddb.eu-west-1.amazonaws.com", true),
            ("https://kinesis-fips.us-east-1.AmazonAWS.com:443/", true),
            ("https://kinesis.cn-north-1.amazonaws.com.cn", true),
            ("https://dynamodb.us-east-1.api.aws", true),
            ("http://localstack:4566", false),
            ("https://[::1]/kinesis.us-east-1.amazonaws.com", false),
            ("", false),
        ];
        for (endpoint, expected) in table {
            assert_eq!(is_on_aws(endpoint), expected, "{endpoint}");
        }
    }
}

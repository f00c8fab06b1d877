//! Warns if a local run is about to write to the lease table of a deployed consumer (L3).
//!
//! The broker's `endpoint` does not apply to the store, so a run against a Kinesis emulator can end up using a table on
//! AWS. The emulator's stream has a different creation time than the real stream, so it counts as recreated, and taking
//! its leases discards their checkpoints.

use http::Uri;

use crate::lease::Endpoints;

/// Records the endpoint that a scan is sent to. On the first scan, warns if the table is on AWS but Kinesis is not.
/// Such a run against an emulator could erase the checkpoints of a deployed consumer.
///
/// `is_explicit` means that the user has set the store's endpoint and so chose that table deliberately, which
/// suppresses the warning.
pub(super) fn record_table_endpoint(table: &str, table_endpoint: &str, is_explicit: bool) {
    let Some(endpoints) = Endpoints::current() else { return };
    let is_first = endpoints.store.set(table_endpoint.to_owned()).is_ok();
    let Some(kinesis_endpoint) = endpoints.kinesis.get() else { return };
    if is_first && !is_explicit && is_on_aws(table_endpoint) && !is_on_aws(kinesis_endpoint) {
        tracing::warn!(
            table,
            table_endpoint,
            kinesis_endpoint,
            "the lease table is on AWS, but the stream is not: this run can erase the checkpoints of a deployed \
             consumer. Set `endpoint` and `test_credentials` on the lease store too. If you mean the table on AWS, set \
             the store's `endpoint` to its URL"
        );
    }
}

/// Returns whether the URL `endpoint` has a host in an AWS domain, as opposed to an emulator or another server.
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

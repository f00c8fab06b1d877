//! Builds an Amazon S3 client from a broker's AWS configuration. The default configuration of `object_store` supports
//! neither profiles nor SSO.

use std::{io, sync::Arc};

use aws_credential_types::provider::ProvideCredentials;
use aws_types::SdkConfig;
use object_store::{
    ClientOptions, CredentialProvider,
    aws::{AmazonS3, AmazonS3Builder, AwsCredential, Checksum},
    client::{HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService, ReqwestConnector},
};

use super::error::CREDENTIALS_STORE_NAME;
use crate::{
    client::aws::{
        config::{self, AwsOverrides},
        credentials::{self, BackgroundCredentials},
    },
    error::{KinesisError, chain::ErrorChain},
};

/// Returns the broker's SDK configuration without its endpoint override, which is meant only for Kinesis (a VPC
/// endpoint, for example).
///
/// With test credentials the endpoint is kept, because a local server may provide both Kinesis and S3.
pub(crate) fn config_for_s3(kinesis_config: &SdkConfig, overrides: &AwsOverrides) -> SdkConfig {
    let mut config = kinesis_config.to_builder();
    if overrides.endpoint.is_some() && !overrides.test_credentials {
        config.set_endpoint_url(None);
    }
    config.build()
}

/// Builds an S3 store for `bucket` with the region, credentials and endpoint of `sdk`. Implements
/// [`ConnectedKinesisBroker::s3_store`](crate::ConnectedKinesisBroker::s3_store).
pub(crate) fn build_store(
    sdk: &SdkConfig,
    bucket: &str,
    adjust: impl FnOnce(AmazonS3Builder) -> AmazonS3Builder,
) -> Result<AmazonS3, KinesisError> {
    let is_allowed = |ch: char| ch.is_ascii_alphanumeric() || "-._".contains(ch);
    if !(3..=255).contains(&bucket.len()) || !bucket.chars().all(is_allowed) {
        let problem = "expected the name of a bucket, without `s3://`; the prefix goes to `Archive::new`";
        return Err(KinesisError::invalid("bucket", problem));
    }
    let region = sdk.region().map(ToString::to_string).unwrap_or_default();
    let provider = credentials::with_background_loading(sdk).1.ok_or(KinesisError::NotConnected)?;
    let mut builder = AmazonS3Builder::new()
        .with_bucket_name(bucket)
        .with_credentials(Arc::new(SdkCredentials(provider.clone())))
        .with_http_connector(SdkCredentials(provider));
    if let Some(endpoint) = config::service_endpoint(sdk, "S3").or_else(|| sdk.endpoint_url().map(String::from)) {
        config::check_endpoint(&endpoint)?;
        builder = builder.with_allow_http(endpoint.starts_with("http:")).with_endpoint(endpoint);
    } else if let Some(host) =
        non_default_host(&region, sdk.use_fips() == Some(true), sdk.use_dual_stack() == Some(true))
    {
        builder = builder.with_virtual_hosted_style_request(true).with_endpoint(format!("https://{bucket}.{host}"));
    }
    // A bucket with a default Object Lock retention period refuses puts without a checksum.
    let builder = builder.with_region(region).with_checksum_algorithm(Checksum::SHA256);
    adjust(builder).build().map_err(|error| KinesisError::invalid("bucket", error.to_string()))
}

/// Returns the S3 host name for a FIPS or dual-stack endpoint, or for a region outside `amazonaws.com`. Returns `None`
/// if the default host of `object_store` is correct.
fn non_default_host(region: &str, is_fips: bool, is_dual_stack: bool) -> Option<String> {
    let mut words = region.split('-');
    let domain = match (words.next(), words.next()) {
        (Some("cn"), _) => "amazonaws.com.cn",
        (Some("eusc"), _) => "amazonaws.eu",
        (_, Some("iso")) => "c2s.ic.gov",
        (_, Some("isob")) => "sc2s.sgov.gov",
        (_, Some("isoe")) => "cloud.adc-e.uk",
        (_, Some("isof")) => "csp.hci.ic.gov",
        _ => "amazonaws.com",
    };
    let (fips, dual_stack) = (if is_fips { "-fips" } else { "" }, if is_dual_stack { ".dualstack" } else { "" });
    (is_fips || is_dual_stack || domain != "amazonaws.com").then(|| format!("s3{fips}{dual_stack}.{region}.{domain}"))
}

#[derive(Debug)]
struct SdkCredentials(BackgroundCredentials);

#[async_trait::async_trait]
impl CredentialProvider for SdkCredentials {
    type Credential = AwsCredential;

    /// Loads the broker's AWS credentials for an S3 request. A failure carries `CREDENTIALS_STORE_NAME`, so that the
    /// archive reports it as a credentials problem.
    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let keys = self.0.provide_credentials().await.map_err(|error| object_store::Error::Generic {
            store: CREDENTIALS_STORE_NAME,
            source: io::Error::other(ErrorChain(&error).to_string()).into(),
        })?;
        Ok(Arc::new(AwsCredential {
            key_id: keys.access_key_id().into(),
            secret_key: keys.secret_access_key().into(),
            token: keys.session_token().map(String::from),
        }))
    }
}

impl HttpConnector for SdkCredentials {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = ReqwestConnector::default().connect(options)?;
        Ok(HttpClient::new(AuthFailureDetector { client, credentials: self.0.clone() }))
    }
}

/// An HTTP client wrapper that triggers a credentials reload when S3 may have refused the credentials. `object_store`
/// does not report such responses to its credential provider.
#[derive(Debug)]
struct AuthFailureDetector {
    client: HttpClient,
    credentials: BackgroundCredentials,
}

#[async_trait::async_trait]
impl HttpService for AuthFailureDetector {
    /// Sends an S3 request and returns the response unchanged. If the status suggests that S3 refused the credentials,
    /// also triggers a reload of the credentials.
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let response = self.client.execute(request).await?;
        // An expired token gives status 400. Only the status is checked, because a response to HEAD has no body with an
        // error code.
        if matches!(response.status().as_u16(), 400 | 401 | 403) {
            self.credentials.on_auth_failure();
        }
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_region_outside_of_amazonaws_com_has_its_own_host() {
        let table = [
            ("eu-west-1", false, None),
            ("us-east-1", true, Some("s3-fips.us-east-1.amazonaws.com")),
            ("cn-north-1", false, Some("s3.cn-north-1.amazonaws.com.cn")),
            ("eusc-de-east-1", false, Some("s3.eusc-de-east-1.amazonaws.eu")),
            ("us-gov-west-1", false, None),
            ("us-isob-east-1", false, Some("s3.us-isob-east-1.sc2s.sgov.gov")),
            ("eu-isoe-west-1", false, Some("s3.eu-isoe-west-1.cloud.adc-e.uk")),
        ];
        for (region, is_fips, host) in table {
            assert_eq!(non_default_host(region, is_fips, false).as_deref(), host);
        }
    }
}

//! Loads AWS credentials.
//!
//! An SDK provider reads the profile files only once, but another program may replace the keys in them. So each load
//! creates a new provider. The library and the SDK's clients cache the loaded credentials.

use aws_config::{
    BehaviorVersion, Region, meta::credentials::CredentialsProviderChain, profile::ProfileFileCredentialsProvider,
    provider_config::ProviderConfig,
};
use aws_credential_types::{
    Credentials,
    provider::{self, ProvideCredentials, error::CredentialsError, future},
};

/// A credentials provider that rereads the profile files on every load.
#[derive(Debug)]
pub(crate) struct CredentialSource {
    pub(crate) profile: Option<String>,
    /// The region for the AWS calls that some credential providers make.
    pub(crate) region: Option<Region>,
    /// Whether the endpoint is plain HTTP. Such an endpoint gets test credentials, unless `profile` provides
    /// credentials.
    pub(crate) is_local: bool,
}

impl CredentialSource {
    /// Loads the credentials of `profile` if it is set, and otherwise uses the default provider chain. A local endpoint
    /// gets test credentials instead of the default chain, or if the profile has no credentials.
    async fn load(&self) -> provider::Result {
        if let Some(profile) = &self.profile {
            // The default chain would prefer the keys in the environment, which may belong to another account.
            let context = ProviderConfig::without_region().with_region(self.region.clone());
            let keys = ProfileFileCredentialsProvider::builder().configure(&context).profile_name(profile).build();
            let keys = CredentialsProviderChain::first_try("profile", keys);
            let keys = if self.is_local { keys.or_else("test", test_keys()) } else { keys };
            return keys.provide_credentials().await;
        }
        if self.is_local {
            return Ok(test_keys());
        }
        let config = aws_config::defaults(BehaviorVersion::latest()).region(self.region.clone()).load().await;
        config.credentials_provider().ok_or_else(CredentialsError::not_loaded_no_source)?.provide_credentials().await
    }
}

impl ProvideCredentials for CredentialSource {
    fn provide_credentials<'a>(&'a self) -> future::ProvideCredentials<'a>
    where
        Self: 'a,
    {
        future::ProvideCredentials::new(self.load())
    }
}

/// Returns dummy credentials, which emulators accept.
pub(crate) fn test_keys() -> Credentials {
    Credentials::builder().access_key_id("test").secret_access_key("test").provider_name("test").build()
}

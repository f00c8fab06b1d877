//! Where the credentials come from.
//!
//! A provider of the SDK reads the profile files once, and another program may replace the keys in them. So each load
//! has a new provider. The library and the SDK's clients cache what they have loaded.

use aws_config::{
    BehaviorVersion, Region, meta::credentials::CredentialsProviderChain, profile::ProfileFileCredentialsProvider,
    provider_config::ProviderConfig,
};
use aws_credential_types::{
    Credentials,
    provider::{self, ProvideCredentials, error::CredentialsError, future},
};

#[derive(Debug)]
pub(crate) struct CredentialSource {
    pub(crate) profile: Option<String>,
    /// The region of the services that some providers call.
    pub(crate) region: Option<Region>,
    /// The endpoint is plain HTTP, and so gets test credentials unless the profile has any.
    pub(crate) is_local: bool,
}

impl CredentialSource {
    async fn load(&self) -> provider::Result {
        if let Some(profile) = &self.profile {
            // The standard chain would prefer the keys of the environment, which may be of another account.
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

pub(crate) fn test_keys() -> Credentials {
    Credentials::builder().access_key_id("test").secret_access_key("test").provider_name("test").build()
}

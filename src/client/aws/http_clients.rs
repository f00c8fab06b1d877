//! Creates and pools the SDK's default HTTP clients. A user-supplied HTTP client is not pooled.

use std::time::Duration;

use aws_config::{BehaviorVersion, SdkConfig};
use aws_smithy_runtime::client::defaults::default_http_client_plugin_v2;
use aws_smithy_runtime_api::client::{
    http::SharedHttpClient, runtime_components::RuntimeComponentsBuilder, runtime_plugin::RuntimePlugin,
};

use self::pool::ClientPool;

mod call;
mod latency;
pub(crate) mod pool;
mod pooled_client;

/// How long calls may wait without a response before their connection gets a liveness check.
pub(crate) const CALL_SILENCE_THRESHOLD: Duration = Duration::from_secs(3);

/// How long a shard subscription may be silent before its connection gets a liveness check. Kinesis sends an event
/// every five seconds.
pub(crate) const EVENT_SILENCE_THRESHOLD: Duration = Duration::from_secs(6);

/// Creates instances of the SDK's default HTTP client. Holds `None`, and creates no clients, if the configuration
/// already has an HTTP client.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DefaultClientFactory(Option<BehaviorVersion>);

impl DefaultClientFactory {
    pub(crate) fn new(config: &SdkConfig) -> Self {
        let version = || config.behavior_version().unwrap_or_else(BehaviorVersion::latest);
        Self(config.http_client().is_none().then(version))
    }

    /// Creates a client that shares no connections with other clients. Returns `None` if the user supplied a client or
    /// the SDK has no default client.
    fn new_client(self) -> Option<SharedHttpClient> {
        let plugin = default_http_client_plugin_v2(self.0?)?;
        plugin.runtime_components(&RuntimeComponentsBuilder::new("own client")).http_client()
    }

    /// Creates a `ClientPool` that spreads calls over as many clients as needed, and checks a client's connection after
    /// `silence_threshold` without a response. Returns `None` if the user supplied a client or the SDK has no default
    /// client.
    pub(crate) fn new_pool(self, silence_threshold: Duration) -> Option<SharedHttpClient> {
        let first = self.new_client()?;
        Some(SharedHttpClient::new(ClientPool::new(
            move || self.new_client().unwrap_or_else(|| first.clone()),
            silence_threshold,
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::aws::canned::Canned;

    // R11
    #[test]
    fn clients_are_made_unless_the_user_brought_one() {
        assert!(
            DefaultClientFactory::new(&Canned::new([]).config().build()).new_pool(CALL_SILENCE_THRESHOLD).is_none()
        );
        let ours = DefaultClientFactory::new(&SdkConfig::builder().build());
        assert_eq!(ours.new_pool(CALL_SILENCE_THRESHOLD).is_some(), cfg!(feature = "default-https-client"));
    }
}

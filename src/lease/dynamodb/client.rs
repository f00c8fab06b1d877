//! Provides the DynamoDB client, which is supplied by the user, built from the user's configuration, or loaded from the
//! SDK's standard provider chain at the first call.

use std::{
    env, fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

use aws_config::{Region, SdkConfig, retry::RetryConfig};
use aws_credential_types::provider::SharedCredentialsProvider;
use aws_sdk_dynamodb::{Client, config::Builder};
use aws_smithy_runtime::client::retries::RetryPartition;
use aws_smithy_types::retry::RetryMode;
use futures::{
    FutureExt,
    future::{BoxFuture, Shared},
};

use crate::{
    client::aws::{
        config::{self, AwsOverrides},
        credentials::{self, BackgroundCredentials, LoadError},
        dead_connections::DeadConnections,
        http_clients::{CALL_SILENCE_THRESHOLD, DefaultClientFactory},
        proxy,
    },
    error::{
        KinesisError,
        service::{StoreError, StoreErrorKind},
    },
    util::mutex::lock,
};

/// The timeout for one attempt of a call. The library abandons a call after one renewal interval (3 s by default), and
/// a second attempt within that time is more useful than a long first attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a call waits for credentials to load. The library abandons a call after one renewal interval (3 s by
/// default). This timeout is shorter, so that the call fails with an error that says that there are no credentials.
const CREDENTIALS_TIMEOUT: Duration = Duration::from_secs(2);

/// The upper bound of the SDK's first, jittered backoff between attempts. It is short because DynamoDB recovers faster
/// than most services.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);

#[derive(Clone)]
pub(super) enum ClientSource {
    /// A client that the user supplied. `client` is a copy of `given` with `overrides` applied.
    Given {
        given: Client,
        overrides: AwsOverrides,
        client: Result<Client, StoreError>,
    },
    Configured {
        config: Box<SdkConfig>,
        overrides: AwsOverrides,
        connected: Result<ConfiguredClient, StoreError>,
    },
    StandardChain(StandardChain),
}

/// A client that this module built, with the background loader for its credentials, if it has such a loader.
#[derive(Clone)]
pub(super) struct ConfiguredClient {
    client: Client,
    credentials: Option<BackgroundCredentials>,
    /// The custom endpoint, or `None` for the region's default endpoint.
    endpoint: Option<String>,
}

/// Lazily loads a client from the SDK's standard provider chain, with the user's overrides applied.
#[derive(Clone, Default)]
pub(super) struct StandardChain {
    overrides: AwsOverrides,
    /// The shared future that loads the client. It outlives an abandoned call, so the next call continues the load.
    loading: Arc<Mutex<Option<LoadClientFuture>>>,
}

type LoadClientFuture = Shared<BoxFuture<'static, Result<ConfiguredClient, StoreError>>>;

impl ClientSource {
    /// Builds a client from `config`, which the caller must have validated.
    pub(super) fn from_config(config: SdkConfig) -> Self {
        let connected = Ok(ConfiguredClient::new(config.clone()));
        Self::Configured { config: Box::new(config), overrides: AwsOverrides::default(), connected }
    }

    pub(super) fn from_client(client: Client) -> Self {
        Self::Given { given: client.clone(), overrides: AwsOverrides::default(), client: Ok(client) }
    }

    /// Applies `update` to the endpoint, region and credential overrides, and rebuilds the client. If the overrides are
    /// invalid, the error is stored, and every later call returns it.
    pub(super) fn update_overrides(self, update: impl FnOnce(&mut AwsOverrides)) -> Self {
        match self {
            Self::StandardChain(mut chain) => {
                update(&mut chain.overrides);
                Self::StandardChain(StandardChain { overrides: chain.overrides, loading: Arc::default() })
            }
            Self::Configured { config, mut overrides, .. } => {
                update(&mut overrides);
                let changed = config::with_overrides((*config).clone(), &overrides);
                let connected = changed.map(ConfiguredClient::new).map_err(unusable_config_error);
                Self::Configured { config, overrides, connected }
            }
            Self::Given { given, mut overrides, .. } => {
                update(&mut overrides);
                let client = client_with_overrides(&given, &overrides).map_err(unusable_config_error);
                Self::Given { given, overrides, client }
            }
        }
    }

    /// Returns the custom endpoint, redacted for error messages. Returns `None` for the region's default endpoint, or
    /// if the endpoint is configured only inside a user-supplied client.
    pub(super) fn endpoint(&self) -> Option<String> {
        let endpoint_override = |overrides: &AwsOverrides| overrides.endpoint.clone();
        let endpoint = match self {
            Self::Given { overrides, .. } => endpoint_override(overrides),
            Self::Configured { config, overrides, .. } => {
                endpoint_override(overrides).or_else(|| config::endpoint(config, config::DYNAMODB))
            }
            Self::StandardChain(chain) => endpoint_override(&chain.overrides).or_else(|| chain.loaded()?.endpoint),
        };
        endpoint.as_deref().map(config::redact_endpoint)
    }

    /// Describes the proxy that calls to the table go through. Returns `None` if there is no proxy, or if the user
    /// supplied the HTTP client.
    pub(super) fn proxy(&self) -> Option<String> {
        let is_built_in_client = match self {
            Self::Given { .. } => false,
            Self::Configured { config, .. } => config.http_client().is_none(),
            Self::StandardChain(_) => true,
        };
        let proxy_from_env = || proxy::describe_proxy(self.endpoint().as_deref(), |name| env::var(name).ok());
        is_built_in_client.then(proxy_from_env).flatten()
    }

    /// Reports to the background credentials loader, if there is any, that DynamoDB refused the credentials, so that
    /// they are reloaded.
    pub(super) fn on_credentials_refused(&self) {
        let connected = match self {
            Self::Given { .. } => None,
            Self::Configured { connected, .. } => connected.as_ref().ok().cloned(),
            Self::StandardChain(chain) => chain.loaded(),
        };
        connected.and_then(|connected| connected.credentials).iter().for_each(BackgroundCredentials::on_auth_failure);
    }

    /// Returns the DynamoDB client, after waiting for its configuration and credentials to load if necessary.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe: the next call continues loading the provider chain.
    pub(super) async fn client(&self) -> Result<Client, StoreError> {
        match self {
            Self::Given { client, .. } => client.clone(),
            Self::Configured { connected, .. } => connected.clone()?.ready().await,
            Self::StandardChain(chain) => chain.get_or_load().await?.ready().await,
        }
    }
}

impl ConfiguredClient {
    fn new(config: SdkConfig) -> Self {
        let endpoint = config::endpoint(&config, config::DYNAMODB);
        let config = proxy::bypass_for_loopback(config, endpoint.as_deref());
        let (config, credentials) = credentials::with_background_loading(&config);
        let pool = DefaultClientFactory::new(&config).new_pool(CALL_SILENCE_THRESHOLD);
        let mut config =
            Builder::from(&config::with_call_timeout(config, ATTEMPT_TIMEOUT)).interceptor(DeadConnections);
        if let Some(pool) = pool {
            config = config.http_client(pool);
        }
        Self { client: with_own_rate_limiter(Client::from_conf(config.build())), credentials, endpoint }
    }

    async fn ready(&self) -> Result<Client, StoreError> {
        if let Some(credentials) = &self.credentials {
            let credentials_error = |error: LoadError| {
                let failed = StoreError::new("no credentials for DynamoDB").with_kind(StoreErrorKind::Credentials);
                failed.caused_by(error.into_cause())
            };
            credentials.ready(CREDENTIALS_TIMEOUT).await.map_err(credentials_error)?;
        }
        Ok(self.client.clone())
    }
}

impl StandardChain {
    fn loaded(&self) -> Option<ConfiguredClient> {
        lock(&self.loading).as_ref()?.peek()?.as_ref().ok().cloned()
    }

    /// Returns the DynamoDB client, loading it from the SDK's standard provider chain on first use. Concurrent callers
    /// share one load, and a failure is not cached.
    async fn get_or_load(&self) -> Result<ConfiguredClient, StoreError> {
        let loading =
            lock(&self.loading).get_or_insert_with(|| load_client(self.overrides.clone()).boxed().shared()).clone();
        let loaded = loading.clone().await;
        if loaded.is_err() {
            // Clear the failed load so that the next call retries, unless another call has already replaced it.
            lock(&self.loading).take_if(|current| current.ptr_eq(&loading));
        }
        loaded
    }
}

/// Gives `client` a separate retry partition, and thus a separate rate limiter, if it uses adaptive retries and has no
/// partition configured.
///
/// By default, all adaptive clients in a region share one rate limiter, so throttling on any other table would delay
/// lease renewals.
pub(super) fn with_own_rate_limiter(client: Client) -> Client {
    let config = client.config();
    let is_adaptive = config.retry_config().map(RetryConfig::mode) == Some(RetryMode::Adaptive);
    let own = config.to_builder().retry_partition(RetryPartition::custom("kinesis-stream-leases").build());
    if is_adaptive && config.retry_partition().is_none() { Client::from_conf(own.build()) } else { client }
}

fn client_with_overrides(client: &Client, overrides: &AwsOverrides) -> Result<Client, KinesisError> {
    let mut config = client.config().to_builder();
    if let Some(endpoint) = &overrides.endpoint {
        config::check_endpoint(endpoint)?;
        config.set_endpoint_url(Some(endpoint.clone()));
    }
    if let Some(region) = &overrides.region {
        config.set_region(Some(Region::new(region.clone())));
    } else if overrides.test_credentials && client.config().region().is_none() {
        config.set_region(Some(Region::from_static(config::TEST_REGION)));
    }
    if overrides.test_credentials {
        config.set_credentials_provider(Some(SharedCredentialsProvider::new(config::test_keys())));
    }
    Ok(Client::from_conf(config.build()))
}

fn unusable_config_error(error: KinesisError) -> StoreError {
    let failed = StoreError::new("the configuration for DynamoDB cannot be used").with_kind(StoreErrorKind::Unusable);
    failed.caused_by(error)
}

async fn load_client(overrides: AwsOverrides) -> Result<ConfiguredClient, StoreError> {
    let loaded = config::load(&overrides, config::DYNAMODB).await.map_err(unusable_config_error)?;
    let retries = loaded.retry_config().cloned().unwrap_or_else(RetryConfig::standard);
    let retries = retries.with_initial_backoff(INITIAL_BACKOFF);
    let config = loaded.into_builder().retry_config(retries).build();
    Ok(ConfiguredClient::new(config))
}

impl fmt::Debug for ClientSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Given { overrides, .. } => f.debug_tuple("Given").field(overrides).finish(),
            Self::Configured { overrides, .. } => f.debug_tuple("Configured").field(overrides).finish(),
            Self::StandardChain(chain) => f.debug_tuple("StandardChain").field(&chain.overrides).finish(),
        }
    }
}

#[cfg(test)]
mod tests {
    use kinesis_stream_testing::ScriptedCredentials;
    use tokio::time::Instant;

    use super::*;
    use crate::{
        client::aws::canned::Canned,
        error::chain::ErrorChain,
        lease::{DynamoDbLeaseStore, LeaseStore},
    };

    /// Serves one scan of an empty table.
    fn slow_config(takes: Duration) -> SdkConfig {
        let canned = Canned::new([(200, r#"{"Items":[],"Count":0,"ScannedCount":0}"#)]);
        let slow = ScriptedCredentials::new().delay(takes);
        canned.config().credentials_provider(SharedCredentialsProvider::new(slow)).build()
    }

    fn store(takes: Duration) -> DynamoDbLeaseStore {
        DynamoDbLeaseStore::from_config("leases", slow_config(takes)).unwrap()
    }

    // E3
    #[tokio::test(start_paused = true)]
    async fn a_throttled_table_of_the_handler_does_not_delay_the_leases() {
        // The SDK has one rate limiter for each region in a process, and no other test uses this one.
        let adaptive = |canned: Canned| {
            let retries = RetryConfig::adaptive().with_max_attempts(1);
            canned.config().region(Region::from_static("ap-south-2")).retry_config(retries).build()
        };
        let throttle = (400, r#"{"__type":"ProvisionedThroughputExceededException"}"#);
        Client::new(&adaptive(Canned::new([throttle]))).scan().table_name("orders").send().await.unwrap_err();

        let config = adaptive(Canned::new([(200, r#"{"Items":[],"Count":0,"ScannedCount":0}"#); 10]));
        let given = DynamoDbLeaseStore::from_client("leases", Client::new(&config));
        for store in [DynamoDbLeaseStore::from_config("leases", config), given].map(Result::unwrap) {
            let start = Instant::now();
            for _ in 0..5 {
                store.leases("default", "orders").await.unwrap();
                assert_eq!(start.elapsed(), Duration::ZERO);
            }
        }
    }

    // X2
    #[tokio::test(start_paused = true)]
    async fn each_answer_has_the_kind_by_which_the_library_reacts() {
        let table = [
            ("AccessDeniedException", StoreErrorKind::Unusable),
            ("ResourceNotFoundException", StoreErrorKind::Unusable),
            ("UnrecognizedClientException", StoreErrorKind::Credentials),
            ("InvalidSignatureException", StoreErrorKind::Credentials),
            ("MissingAuthenticationTokenException", StoreErrorKind::Credentials),
            ("ExpiredTokenException", StoreErrorKind::Credentials),
            ("ItemCollectionSizeLimitExceededException", StoreErrorKind::Temporary),
        ];
        for (code, kind) in table {
            let answer = format!(r#"{{"__type":"{code}","message":"no"}}"#);
            let canned = Canned::new([(400, answer.as_str()); 9]);
            let store = DynamoDbLeaseStore::from_config("leases", canned.config().build()).unwrap();
            assert_eq!(store.leases("default", "orders").await.unwrap_err().kind(), kind, "{code}");
        }
    }

    // L3
    #[tokio::test(start_paused = true)]
    async fn credentials_that_load_slowly_delay_a_call_and_a_failure_names_them() {
        let (quick, start) = (store(Duration::from_millis(1_100)), Instant::now());
        assert!(quick.leases("default", "orders").await.unwrap().is_empty());
        assert_eq!(start.elapsed().as_millis(), 1_100);

        let (slow, start) = (store(Duration::from_millis(3_500)), Instant::now());
        let late = slow.leases("default", "orders").await.unwrap_err();
        assert_eq!(late.kind(), StoreErrorKind::Credentials);
        assert_eq!(
            ErrorChain(&late).to_string(),
            "no credentials for DynamoDB: the credentials are still being loaded after 2s"
        );
        assert!(slow.leases("default", "orders").await.unwrap().is_empty());
        assert_eq!(start.elapsed().as_millis(), 3_500);
    }

    // L3
    #[tokio::test(start_paused = true)]
    async fn only_test_credentials_replace_those_of_a_given_client() {
        let given = || {
            let client = Client::new(&slow_config(Duration::from_millis(1_100)));
            DynamoDbLeaseStore::from_client("leases", client).unwrap()
        };
        // Only the client's own credentials take time to load.
        for (store, millis) in [(given().test_credentials(), 0), (given().region("eu-west-1"), 1_100)] {
            let start = Instant::now();
            assert!(store.leases("default", "orders").await.unwrap().is_empty());
            assert_eq!(start.elapsed().as_millis(), millis);
        }
    }
}

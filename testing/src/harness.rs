//! A Kinesis to test against, wherever it runs, and the helpers that tests need.
//!
//! A helper that fails panics and names the call, so a failing harness fails the test. The helpers use HTTP with time
//! limits: call them in a runtime whose clock is not paused.

use std::{
    env,
    hash::{BuildHasher, RandomState},
    sync::Arc,
};

use aws_sdk_kinesis::{
    Client,
    config::{BehaviorVersion, Builder, Config, Credentials, Region, retry::RetryConfig},
};

use crate::server::Server;

mod records;
mod streams;

pub use self::records::Stored;

/// The environment variable that names a server for [`Harness::from_env`] to use instead of an emulator.
pub const ENDPOINT_VARIABLE: &str = "KINESIS_STREAM_ENDPOINT";

/// The environment variable with which the names that [`unique`] makes begin.
///
/// Use it on a server where a policy allows only names with a certain prefix.
pub const PREFIX_VARIABLE: &str = "KINESIS_STREAM_PREFIX";

/// A Kinesis to test against. Clones share one server.
#[derive(Clone, Debug)]
pub struct Harness {
    endpoint: String,
    client: Client,
    /// Runs as long as any clone. `None` if the server is external.
    _server: Option<Arc<Server>>,
}

impl Harness {
    /// A server that runs elsewhere. It may throttle and fail now and then, so the client retries as the SDK does by
    /// default.
    #[must_use]
    pub fn at(endpoint: impl Into<String>) -> Self {
        let endpoint = endpoint.into();
        let config = config(&endpoint, "test").retry_config(RetryConfig::standard()).build();
        Self { client: Client::from_conf(config), endpoint, _server: None }
    }

    /// A server that runs as long as this harness or any clone of it.
    pub(crate) fn on(server: Server) -> Self {
        let endpoint = server.endpoint();
        Self { client: client(&endpoint, "test"), endpoint, _server: Some(Arc::new(server)) }
    }

    /// The address of the server, as a URL.
    #[must_use]
    pub fn endpoint(&self) -> String {
        self.endpoint.clone()
    }

    /// A harness on this server for callers of another account, given by its twelve digits. This harness belongs to the
    /// account 000000000000. Each account has streams of its own; those of the others are reached by their ARNs.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() {
    /// let ours = kinesis_stream_testing::Emulator::start();
    /// let theirs = ours.account("210987654321");
    /// theirs.create_stream("orders", 1).await;
    ///
    /// let arn = "arn:aws:kinesis:us-east-1:210987654321:stream/orders";
    /// assert!(ours.client().describe_stream_summary().stream_arn(arn).send().await.is_ok());
    /// assert!(ours.client().describe_stream_summary().stream_name("orders").send().await.is_err());
    /// # }
    /// ```
    ///
    /// The account is the access key of the client, as in other emulators.
    #[must_use]
    pub fn account(&self, account: &str) -> Self {
        Self { client: client(&self.endpoint, account), ..self.clone() }
    }

    /// A client of the server: test credentials, us-east-1, and no retries if the server is an emulator in this
    /// process.
    #[must_use]
    pub fn client(&self) -> Client {
        self.client.clone()
    }
}

/// A name that begins with `name` and is unique among the tests on a shared server. If the environment sets
/// `KINESIS_STREAM_PREFIX`, that comes first.
#[must_use]
pub fn unique(name: &str) -> String {
    let prefix = env::var(PREFIX_VARIABLE).unwrap_or_default();
    // Each `RandomState` has different keys, and the first keys of the process are random.
    format!("{prefix}{name}-{:016x}", RandomState::new().hash_one(name))
}

fn client(endpoint: &str, access_key: &str) -> Client {
    Client::from_conf(config(endpoint, access_key).retry_config(RetryConfig::disabled()).build())
}

fn config(endpoint: &str, access_key: &str) -> Builder {
    let credentials = Credentials::builder()
        .access_key_id(access_key)
        .secret_access_key("test")
        .provider_name("kinesis-stream-testing")
        .build();
    Config::builder()
        .behavior_version(BehaviorVersion::latest())
        .region(Region::from_static("us-east-1"))
        .credentials_provider(credentials)
        .endpoint_url(endpoint)
}

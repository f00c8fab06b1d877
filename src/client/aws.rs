//! AWS SDK code shared by the Kinesis and DynamoDB clients: configuration, credentials and error classification.
//!
//! - `config`: loads the SDK configuration, or validates a user-supplied configuration, so that the SDK cannot panic.
//! - `classify`: converts an SDK error into a [`ServiceFailure`](crate::error::service::ServiceFailure).
//! - `dead_connections`: prevents the reuse of connections on which calls time out.
//! - `destination`: reports the endpoint that the SDK resolved for a request.
//! - `credentials`: loads credentials in a background task, and refreshes them before they expire.
//! - `http_clients`: a pool of HTTP clients, so that one saturated or dead connection cannot block all calls.
//! - `standard_credentials`: wraps the SDK's default credential chain so that it picks up rotated keys.
//! - `proxy`: determines which proxy applies to an endpoint, and which endpoints bypass proxies.
//! - `canned`: an HTTP client with fixed responses, for tests.
//!
//! `broker` loads configurations. `kinesis` and the DynamoDB lease store classify their errors here, so the retry logic
//! in higher layers sees only failure kinds and never an SDK type. Read `config` first.

#[cfg(any(test, fuzzing))]
pub(crate) mod canned;
pub(crate) mod classify;
pub(crate) mod config;
pub(crate) mod credentials;
pub(crate) mod dead_connections;
pub(crate) mod destination;
pub(crate) mod http_clients;
pub(crate) mod proxy;
mod standard_credentials;

//! SDK code that Kinesis and DynamoDB share: configuration, credentials and errors.
//!
//! - `config`: loads the SDK's configuration, or checks the one that the user brought, so that the SDK cannot panic.
//! - `classify`: turns an SDK error into a [`ServiceFailure`](crate::error::service::ServiceFailure).
//! - `dead_connections`: stops the reuse of connections on which calls time out.
//! - `destination`: the endpoint that the SDK has chosen for a request.
//! - `credentials`: loads credentials in a task of their own, ahead of their end.
//! - `http_clients`: a pool of HTTP clients, so that no full or dead connection holds up all calls.
//! - `standard_credentials`: the SDK's own search for credentials, which finds keys that were replaced.
//! - `proxy`: which proxy is on the way, and which endpoints are reached directly.
//! - `canned`: an HTTP client with fixed responses, for tests.
//!
//! `broker` loads configurations. `kinesis` and the DynamoDB lease store classify their errors here. The retry rules in
//! the folders above see failure kinds only, never a type of the SDK. Read `config` first.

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

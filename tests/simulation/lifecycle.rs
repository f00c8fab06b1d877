//! How a subscription starts, reports and ends.

mod abrupt_ends;
mod behind;
mod closing;
mod credentials;
#[cfg(feature = "dynamodb")]
mod endpoints;
mod lasting_failures;
mod start;
mod stats;

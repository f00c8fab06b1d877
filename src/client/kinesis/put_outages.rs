//! Logs when publish requests to a stream keep failing, and when they recover, without repeating the messages (P4).
//!
//! Outages are tracked per connection, because each call to `publish` or `publish_all` has its own sender.

use std::{collections::HashMap, sync::Mutex};

use tokio::time::{Duration, Instant};

use crate::{
    client::kinesis::PutResults,
    error::{
        chain::ErrorChain,
        service::{FailureKind, ServiceFailure},
    },
    util::mutex::lock,
};

/// How long requests must keep failing before a warning is logged. This gives the first retries time to get past a
/// broken connection.
const WARN_AFTER: Duration = Duration::from_secs(3);

/// Tracks the streams for which no publish request has succeeded since a failure.
#[derive(Debug, Default)]
pub(crate) struct PutOutages(Mutex<HashMap<String, Outage>>);

#[derive(Debug)]
struct Outage {
    since: Instant,
    /// The failure kinds that have already been logged during this outage.
    logged: Vec<FailureKind>,
}

impl PutOutages {
    /// Records the response to a publish request that took `elapsed`, in order to log when publishing to `stream` keeps
    /// failing and when it recovers. This does not affect retries.
    ///
    /// Once an outage has lasted for [`WARN_AFTER`], each kind of failure is logged once. A response with at least one
    /// stored record ends the outage.
    pub(crate) fn record_response(
        &self,
        stream: &str,
        response: &Result<PutResults, ServiceFailure>,
        elapsed: Duration,
    ) {
        let now = Instant::now();
        let failure = match response {
            Ok(results) if results.iter().any(|result| result.is_ok()) => None,
            Ok(results) => results.iter().find_map(Result::err),
            Err(failure) => Some(failure),
        };
        let mut outages = lock(&self.0);
        let Some(failure) = failure else {
            if let Some(outage) = outages.remove(stream).filter(|outage| !outage.logged.is_empty()) {
                tracing::info!(lasted = ?now - outage.since, "records are published again");
            }
            return;
        };
        // These failures need no warning, because they are retried at most briefly and then returned to the caller.
        let is_denial = failure.kind() == FailureKind::Denied && !failure.has_unknown_credentials();
        if is_denial || matches!(failure.kind(), FailureKind::Rejected | FailureKind::NotFound) {
            return;
        }
        let since = now.checked_sub(elapsed).unwrap_or(now);
        let outage = outages.entry(stream.to_owned()).or_insert(Outage { since, logged: Vec::new() });
        if now - outage.since >= WARN_AFTER && !outage.logged.contains(&failure.kind()) {
            outage.logged.push(failure.kind());
            tracing::warn!(
                error = %ErrorChain(failure), lasted = ?now - outage.since,
                "no record can be published: records wait and are retried until `delivery_timeout`"
            );
        }
    }
}

//! Says once that the requests to a stream keep failing, and once that they work again (P4).
//!
//! The connection keeps the outages, because each call of `publish` and `publish_all` has a sender of its own.

use std::{collections::HashMap, sync::Mutex};

use tokio::time::{Duration, Instant};

use crate::{
    error::{
        chain::ErrorChain,
        service::{FailureKind, ServiceFailure},
    },
    kinesis::PutResults,
    util::mutex::lock,
};

/// How long requests fail before a warning says so. The first retries pass over a broken connection.
const WARN_AFTER: Duration = Duration::from_secs(3);

/// The streams to which no request has succeeded since one failed.
#[derive(Debug, Default)]
pub(crate) struct PutOutages(Mutex<HashMap<String, Outage>>);

#[derive(Debug)]
struct Outage {
    since: Instant,
    /// The kinds of failure that were logged.
    logged: Vec<FailureKind>,
}

impl PutOutages {
    /// Notes the answer to a request that took this long.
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
        // These failures are not retried for long, and the caller gets them.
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

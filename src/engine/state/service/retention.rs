//! Caches the stream's retention period, which is fetched when a reader needs it.
//!
//! The retention period can be raised or lowered while a subscription runs. Readers rarely need it, but then often all
//! at the same time: after an outage, every shard may be positioned at a record that has been trimmed. So the readers
//! share one call.

use tokio::{
    sync::Mutex,
    time::{Duration, Instant},
};

use crate::{client::kinesis::Service, error::service::ServiceFailure};

const CACHE_TTL: Duration = Duration::from_secs(30);

/// How long a failure is cached. This is also the timeout for the call.
const FAILURE_TTL: Duration = Duration::from_secs(5);

/// The error returned when the retention period could not be fetched. A later call tries again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RetentionUnavailable;

type RetentionResult = Result<Option<Duration>, RetentionUnavailable>;

#[derive(Debug, Default)]
pub(crate) struct RetentionCache {
    last: Mutex<Option<(Instant, RetentionResult)>>,
    /// The retention period that Kinesis reported when the subscription started.
    pub(crate) at_start: std::sync::OnceLock<Option<Duration>>,
}

impl RetentionCache {
    /// Returns the retention period, from the cache if that is at most [`CACHE_TTL`] old. Returns `Ok(None)` if the
    /// service does not report a retention period.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the next caller repeats the call.
    pub(crate) async fn read(&self, service: &dyn Service, stream: &str) -> RetentionResult {
        let mut last = self.last.lock().await;
        if let Some((at, response)) = *last
            && Instant::now() < at + if response.is_ok() { CACHE_TTL } else { FAILURE_TTL }
        {
            return response;
        }
        let failed = |failure: ServiceFailure| {
            tracing::debug!(%stream, %failure, "the retention could not be read");
            RetentionUnavailable
        };
        let call = tokio::time::timeout(FAILURE_TTL, service.describe(stream));
        let response = call
            .await
            .map_or(Err(RetentionUnavailable), |summary| summary.map(|summary| summary.retention).map_err(failed));
        *last = Some((Instant::now(), response));
        response
    }
}

//! How long the stream keeps records, read when a reader needs to know it.
//!
//! The retention can be raised and lowered while a subscription runs. Readers need it seldom, but often all at once:
//! after an outage, every shard may stand at a record that was trimmed. So they share one call.

use tokio::{
    sync::Mutex,
    time::{Duration, Instant},
};

use crate::{error::service::ServiceFailure, kinesis::Service};

/// The log target that users' filters name. A target stays when its module moves.
const LOG_TARGET: &str = "kinesis_stream::state::retention";

/// How long one response serves all readers.
const CACHE_TTL: Duration = Duration::from_secs(30);

/// How long a failure serves all readers. A call that hangs for so long counts as one.
const FAILURE_TTL: Duration = Duration::from_secs(5);

/// The retention could not be read. It is read again later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RetentionUnavailable;

type RetentionResult = Result<Option<Duration>, RetentionUnavailable>;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct RetentionCache {
    last: Mutex<Option<(Instant, RetentionResult)>>,
    /// What the service said when the subscription started.
    pub(crate) at_start: std::sync::OnceLock<Option<Duration>>,
}

impl RetentionCache {
    /// The retention, at most half a minute old. None if the service does not tell.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the next caller makes the call again.
    pub(crate) async fn read(&self, service: &dyn Service, stream: &str) -> RetentionResult {
        let mut last = self.last.lock().await;
        if let Some((at, response)) = *last
            && Instant::now() < at + if response.is_ok() { CACHE_TTL } else { FAILURE_TTL }
        {
            return response;
        }
        let failed = |failure: ServiceFailure| {
            tracing::debug!(target: LOG_TARGET, %stream, %failure, "the retention could not be read");
            RetentionUnavailable
        };
        let call = tokio::time::timeout(FAILURE_TTL, service.describe(stream));
        let response = call.await.map_or(Err(RetentionUnavailable), |described| {
            described.map(|described| described.retention).map_err(failed)
        });
        *last = Some((Instant::now(), response));
        response
    }
}

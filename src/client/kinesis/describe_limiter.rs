//! Limits the DescribeStreamSummary calls that the subscriptions of one connection make when they start (L4).
//!
//! The service allows 20 calls per second for a whole account, and the instances of a fleet tend to start
//! simultaneously. So a connection describes one stream at a time, and a throttled call holds the lock during its
//! backoff. The results for streams that are published to, such as dead-letter streams, are cached and shared.

use std::{
    collections::HashMap,
    hash::{BuildHasher, RandomState},
};

use backon::{BackoffBuilder, ExponentialBuilder};
use tokio::{
    sync::Mutex,
    time::{Duration, Instant, sleep},
};

use crate::{
    client::kinesis::{Service, StreamStatus, StreamSummary},
    error::{
        chain::ErrorChain,
        service::{FailureKind, ServiceFailure},
    },
    util::timer::notify_if_slow,
};

/// How long throttled calls are retried. At the account's rate limit, this is enough for 12,000 subscriptions to start.
const THROTTLE_RETRY_TIMEOUT: Duration = Duration::from_mins(10);

/// How long one call may hold the lock. A slower call continues without the lock, so that the delays of hanging calls
/// do not accumulate.
const MAX_LOCK_HOLD: Duration = Duration::from_secs(5);

const CACHE_TTL: Duration = Duration::from_mins(1);

/// The initial retry delay, before jitter. It doubles after each failed call, up to `MAX_RETRY_DELAY`.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(500);
pub(crate) const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub(crate) struct DescribeOutcome {
    pub(crate) sent_at: Instant,
    pub(crate) result: Result<StreamSummary, ServiceFailure>,
}

impl DescribeOutcome {
    pub(crate) fn is_throttled(&self) -> bool {
        self.result.as_ref().is_err_and(|failure| failure.kind() == FailureKind::Throttled)
    }

    /// Returns whether the stream is missing or not active. Such a result is not reused, because the stream could
    /// become usable at any time.
    fn is_unusable(&self) -> bool {
        match &self.result {
            Ok(summary) => summary.status != StreamStatus::Usable,
            Err(failure) => failure.kind() == FailureKind::NotFound,
        }
    }
}

/// Serializes the DescribeStreamSummary calls with which a connection's subscriptions start, and caches the results for
/// dead-letter streams and other publish targets.
#[derive(Debug, Default)]
pub(crate) struct DescribeLimiter {
    call_lock: Mutex<()>,
    /// The results cached by `describe_cached`, by stream, each with the time at which it arrived.
    cache: Mutex<HashMap<String, (Instant, DescribeOutcome)>>,
}

impl DescribeLimiter {
    /// Describes `stream`, queueing behind earlier callers. Throttled calls are retried with backoff, so the outcome is
    /// a throttling error only after [`THROTTLE_RETRY_TIMEOUT`]. A call that takes longer than `MAX_LOCK_HOLD` lets the
    /// next caller proceed.
    pub(crate) async fn describe_queued(&self, service: &dyn Service, stream: &str) -> DescribeOutcome {
        let (deadline, mut delays) = (Instant::now() + THROTTLE_RETRY_TIMEOUT, retry_delays());
        let (mut guard, mut has_warned) = (None, false);
        loop {
            if guard.is_none() {
                guard = Some(self.call_lock.lock().await);
            }
            let sent_at = Instant::now();
            let result = notify_if_slow(MAX_LOCK_HOLD, service.describe(stream), || guard = None).await;
            let remaining = deadline.saturating_duration_since(Instant::now());
            match &result {
                Err(failure) if failure.kind() == FailureKind::Throttled && !remaining.is_zero() => {
                    if !has_warned {
                        tracing::warn!(
                            stream, error = %ErrorChain(failure),
                            "the start is throttled; the library repeats the call for up to ten minutes"
                        );
                    }
                    has_warned = true;
                    sleep(delays.next().unwrap_or(MAX_RETRY_DELAY).min(remaining)).await;
                }
                _ => return DescribeOutcome { sent_at, result },
            }
        }
    }

    /// Describes a dead-letter stream or other publish target with a single call, or returns the cached result of a
    /// recent call. A result that shows a missing or inactive stream is never reused.
    pub(crate) async fn describe_cached(&self, service: &dyn Service, stream: &str) -> DescribeOutcome {
        let mut cache = self.cache.lock().await;
        cache.retain(|_, (cached_at, outcome)| cached_at.elapsed() < CACHE_TTL && !outcome.is_unusable());
        if let Some((_, outcome)) = cache.get(stream) {
            return DescribeOutcome { sent_at: Instant::now(), result: outcome.result.clone() };
        }
        let outcome = DescribeOutcome { sent_at: Instant::now(), result: service.describe(stream).await };
        cache.insert(stream.to_owned(), (Instant::now(), outcome.clone()));
        outcome
    }
}

/// Returns an endless sequence of exponential backoff delays, each extended by up to 100 % jitter. The jitter spreads
/// out the retries of instances that start, and are throttled, simultaneously.
pub(crate) fn retry_delays() -> impl Iterator<Item = Duration> {
    let seed = RandomState::new().hash_one(0);
    let delays = ExponentialBuilder::new().with_min_delay(MIN_RETRY_DELAY).with_max_delay(MAX_RETRY_DELAY);
    delays.without_max_times().with_jitter().with_jitter_seed(seed).build()
}

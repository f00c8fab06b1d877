//! The DescribeStreamSummary calls with which the subscriptions of one connection start (L4).
//!
//! The service allows twenty a second for a whole account, and a fleet starts at once. So a connection describes one
//! stream at a time, a throttled call keeps its turn while it pauses, and subscriptions share what they learn of a
//! dead-letter stream.

use std::{
    collections::HashMap,
    hash::{BuildHasher, RandomState},
};

use backon::{BackoffBuilder, ExponentialBuilder};
use tokio::{
    sync::Mutex,
    time::{Duration, Instant, sleep, timeout},
};

use crate::{
    error::{
        chain::ErrorChain,
        service::{FailureKind, ServiceFailure},
    },
    kinesis::{Service, StreamStatus, StreamSummary},
};

/// Users filter logs by target, so the target does not follow the path of this module.
const LOG_TARGET: &str = "kinesis_stream::kinesis::describes";

/// How long throttled calls are repeated: time for 12,000 subscriptions of an account.
const THROTTLE_RETRY_TIMEOUT: Duration = Duration::from_mins(10);

/// A call that takes longer gives up its turn, so that calls that hang do not add up.
const MAX_LOCK_HOLD: Duration = Duration::from_secs(5);

/// How long the answer about a dead-letter stream serves other subscriptions.
const CACHE_TTL: Duration = Duration::from_mins(1);

/// The pauses after failed calls double from the first to the longest, before jitter.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(500);
pub(crate) const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

/// What came of a call, and when it was sent.
#[derive(Clone, Debug)]
pub(crate) struct DescribeOutcome {
    pub(crate) sent_at: Instant,
    pub(crate) result: Result<StreamSummary, ServiceFailure>,
}

impl DescribeOutcome {
    pub(crate) fn is_throttled(&self) -> bool {
        self.result.as_ref().is_err_and(|failure| failure.kind() == FailureKind::Throttled)
    }

    /// Whether the stream is missing or not active. Somebody may change that at any moment.
    fn is_unusable(&self) -> bool {
        match &self.result {
            Ok(described) => described.status != StreamStatus::Usable,
            Err(failure) => failure.kind() == FailureKind::NotFound,
        }
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct DescribeLimiter {
    call_lock: Mutex<()>,
    /// By stream, with the time of the answer.
    dead_letter_streams: Mutex<HashMap<String, (Instant, DescribeOutcome)>>,
}

impl DescribeLimiter {
    /// Describes a stream after those that asked earlier. It is throttled only if that lasted for ten minutes.
    pub(crate) async fn describe_queued(&self, service: &dyn Service, stream: &str) -> DescribeOutcome {
        let (deadline, mut delays) = (Instant::now() + THROTTLE_RETRY_TIMEOUT, retry_delays());
        let (mut guard, mut has_warned) = (None, false);
        loop {
            if guard.is_none() {
                guard = Some(self.call_lock.lock().await);
            }
            let (sent_at, mut call) = (Instant::now(), service.describe(stream));
            let result = if let Ok(result) = timeout(MAX_LOCK_HOLD, &mut call).await {
                result
            } else {
                guard = None;
                call.await
            };
            let remaining = deadline.saturating_duration_since(Instant::now());
            match &result {
                Err(failure) if failure.kind() == FailureKind::Throttled && !remaining.is_zero() => {
                    if !has_warned {
                        tracing::warn!( target: LOG_TARGET,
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

    /// Describes a dead-letter stream with one call, unless another subscription just did.
    pub(crate) async fn describe_cached(&self, service: &dyn Service, stream: &str) -> DescribeOutcome {
        let mut cache = self.dead_letter_streams.lock().await;
        cache.retain(|_, (cached_at, outcome)| cached_at.elapsed() < CACHE_TTL && !outcome.is_unusable());
        if let Some((_, outcome)) = cache.get(stream) {
            return DescribeOutcome { sent_at: Instant::now(), result: outcome.result.clone() };
        }
        let outcome = DescribeOutcome { sent_at: Instant::now(), result: service.describe(stream).await };
        cache.insert(stream.to_owned(), (Instant::now(), outcome.clone()));
        outcome
    }
}

/// Pauses that double, each with up to as much again as jitter: a fleet that starts at once is throttled at once.
pub(crate) fn retry_delays() -> impl Iterator<Item = Duration> {
    let seed = RandomState::new().hash_one(0);
    let delays = ExponentialBuilder::new().with_min_delay(MIN_RETRY_DELAY).with_max_delay(MAX_RETRY_DELAY);
    delays.without_max_times().with_jitter().with_jitter_seed(seed).build()
}

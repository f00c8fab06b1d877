//! Tracks whether the stream assigns records to shards by their keys (S1). Discarding foreign user records is only safe
//! if it does (R12).
//!
//! In AUTO mode Kinesis ignores the keys, so most user records look foreign although they are the only copy. The
//! stream's owner can switch to AUTO at any time. So a user record is discarded only if a describe call, sent after its
//! page arrived, reports another mode. When in doubt the record is delivered, which costs at most a duplicate.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::{
    sync::Mutex,
    time::{Duration, Instant, sleep_until, timeout},
};

use crate::{
    client::{
        kinesis::{Service, StreamSummary},
        wire::hash_keys::ShardHashRange,
    },
    engine::state::page::Page,
    error::chain::ErrorChain,
};

/// The minimum time between two describe calls. All readers share each call.
const MIN_DESCRIBE_INTERVAL: Duration = Duration::from_secs(2);

const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct KeyDistribution {
    /// Whether the stream was ever seen in AUTO mode. The flag is never cleared, because records written under AUTO
    /// stay in their shards after a switch back.
    was_auto: AtomicBool,
    /// When the last describe call was sent, and whether it succeeded.
    last_call: Mutex<Option<(Instant, bool)>>,
    has_warned_of_discard: AtomicBool,
    has_warned_of_failure: AtomicBool,
}

impl KeyDistribution {
    pub(crate) fn on_described(&self, stream: &str, summary: &StreamSummary) {
        if summary.ignores_keys && !self.was_auto.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                %stream,
                "the stream ignores partition keys: its record distribution strategy is AUTO, so the records of a key \
                 have no order, and `discard_foreign_hash_keys` discards nothing (logged once)"
            );
        }
    }

    fn was_auto(&self) -> bool {
        self.was_auto.load(Ordering::Relaxed)
    }

    /// Returns the hash key range by which to filter a page that has just arrived, or `None` to keep all its user
    /// records.
    ///
    /// The result is `shard_hash_keys` if the page has foreign user records, whose hash keys are outside that range,
    /// and a describe call confirms that the stream is not in AUTO mode, in which Kinesis ignores the keys.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the next caller repeats the describe call.
    pub(crate) async fn hash_key_filter(
        &self,
        service: &dyn Service,
        stream: &str,
        page: &Page,
        shard_hash_keys: Option<ShardHashRange>,
    ) -> Option<ShardHashRange> {
        let hash_range =
            shard_hash_keys.filter(|hash_range| !self.was_auto() && page.has_foreign_records(*hash_range))?;
        self.allows_discarding(service, stream).await.then_some(hash_range)
    }

    /// Returns whether foreign user records, whose hash keys belong to another shard, may be discarded from a page that
    /// has just arrived. In AUTO mode Kinesis ignores the keys, so such a record may be the only copy.
    ///
    /// That requires a successful describe call that was sent after this method was called, and a stream that was never
    /// seen in AUTO mode. Concurrent callers share such a call, and calls are at least `MIN_DESCRIBE_INTERVAL` apart.
    async fn allows_discarding(&self, service: &dyn Service, stream: &str) -> bool {
        let arrived_at = Instant::now();
        let mut last_call = self.last_call.lock().await;
        let is_known = match *last_call {
            _ if self.was_auto() => true,
            Some((sent_at, has_succeeded)) if sent_at >= arrived_at => has_succeeded,
            earlier => {
                sleep_until(earlier.map_or(arrived_at, |(sent_at, _)| sent_at + MIN_DESCRIBE_INTERVAL)).await;
                last_call.insert((Instant::now(), self.refresh_mode(service, stream).await)).1
            }
        };
        let allows = is_known && !self.was_auto();
        if allows && !self.has_warned_of_discard.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                %stream,
                "user records of other shards are discarded: unless the KPL wrote them around a split or merge, \
                 they are lost. `foreign_hash_keys` in `stats()` counts them (logged once)"
            );
        }
        allows
    }

    /// Describes the stream, and records its distribution mode. Returns `false` if the call failed or timed out.
    async fn refresh_mode(&self, service: &dyn Service, stream: &str) -> bool {
        let error = match timeout(DESCRIBE_TIMEOUT, service.describe(stream)).await {
            Ok(Ok(summary)) => {
                self.on_described(stream, &summary);
                return true;
            }
            Ok(Err(failure)) => ErrorChain(&failure).to_string(),
            Err(_) => format!("no answer within {DESCRIBE_TIMEOUT:?}"),
        };
        if !self.has_warned_of_failure.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                %stream, %error,
                "user records of other shards are delivered: the stream could not be described, and may ignore \
                 partition keys (logged once)"
            );
        }
        false
    }
}

//! Warns about a shard that keeps throttling the records published to it (P4).
//!
//! The counts are kept per connection, because each call to `publish` or `publish_all` has its own sender.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Mutex,
};

use tokio::time::{Duration, Instant};

use crate::{client::kinesis::PutResults, types::id::ShardId, util::mutex::lock};

/// How long a shard must keep throttling to count as full.
const FULL_AFTER: Duration = Duration::from_secs(8);
/// A shard counts as full only if it throttled at least one in this many entries.
const FULL_IF_THROTTLED_ONE_IN: u64 = 10;

/// How long after its last throttle a shard counts as recovered, if it has stored an entry since.
const RECOVERED_AFTER: Duration = Duration::from_secs(3);

/// How long after its last throttle a shard counts as recovered, if it has stored nothing since. This is longer than
/// any retry backoff.
const RESET_AFTER_IDLE: Duration = Duration::from_secs(15);

/// The minimum interval between warnings for one stream.
const WARNING_INTERVAL: Duration = Duration::from_mins(5);

/// The number of throttled entries in one request, by shard. The key `None` counts entries whose shard is unknown.
pub(crate) type ShardThrottles = BTreeMap<Option<ShardId>, u64>;

/// Tracks the streams that recently throttled published records, and warns about their full shards.
#[derive(Debug, Default)]
pub(crate) struct FullShardLog(Mutex<HashMap<String, ThrottlingStream>>);

#[derive(Debug, Default)]
struct ThrottlingStream {
    /// The current throttle runs, keyed by shard ID or `UNKNOWN_SHARD`.
    runs: BTreeMap<Vec<u8>, ThrottleRun>,
    /// After a warning, responses are ignored until this time.
    suppressed_until: Option<Instant>,
}

const UNKNOWN_SHARD: &[u8] = b"unknown";

/// The entry counts for one shard since it started throttling.
#[derive(Clone, Copy, Debug)]
struct ThrottleRun {
    since: Instant,
    last_throttle: Instant,
    has_stored_since_throttle: bool,
    throttled: u64,
    stored: u64,
}

impl ThrottleRun {
    /// Returns whether the shard has recovered. That takes longer if it has stored nothing since its last throttle,
    /// because its entries may just be waiting in backoff.
    fn is_over(&self, now: Instant) -> bool {
        now >= self.last_throttle + if self.has_stored_since_throttle { RECOVERED_AFTER } else { RESET_AFTER_IDLE }
    }
}

impl ThrottlingStream {
    /// Counts the throttled and stored entries of one response. `stored_in` yields the shard ID of each stored entry.
    ///
    /// Returns the ID and counts of a shard that has become full, if any, for the caller to warn about, and then
    /// ignores responses for [`WARNING_INTERVAL`]. A run is a period in which one shard keeps throttling. A run that
    /// reaches [`FULL_AFTER`] shows a full shard, unless too small a share of its entries was throttled, in which case
    /// it is discarded.
    fn record_response<'a>(
        &mut self,
        throttles: &ShardThrottles,
        stored_in: impl Iterator<Item = &'a [u8]>,
        now: Instant,
    ) -> Option<(String, ThrottleRun)> {
        self.suppressed_until.take_if(|until| *until <= now);
        if self.suppressed_until.is_some() {
            return None;
        }
        self.runs.retain(|_, run| !run.is_over(now));
        for (shard, entries) in throttles {
            let name = shard.as_ref().map_or(UNKNOWN_SHARD, |shard| shard.as_str().as_bytes());
            let new_run = ThrottleRun {
                since: now,
                last_throttle: now,
                has_stored_since_throttle: false,
                throttled: 0,
                stored: 0,
            };
            let run = self.runs.entry(name.to_vec()).or_insert(new_run);
            run.last_throttle = now;
            run.has_stored_since_throttle = false;
            run.throttled += entries;
        }
        for name in stored_in.flat_map(|shard| [shard, UNKNOWN_SHARD]) {
            if let Some(run) = self.runs.get_mut(name) {
                run.has_stored_since_throttle = true;
                run.stored += 1;
            }
        }
        let (name, run) = self
            .runs
            .extract_if(.., |_, run| run.last_throttle >= run.since + FULL_AFTER)
            .find(|(_, run)| run.throttled * FULL_IF_THROTTLED_ONE_IN >= run.throttled + run.stored)?;
        self.suppressed_until = Some(now + WARNING_INTERVAL);
        Some((String::from_utf8_lossy(&name).into_owned(), run))
    }
}

impl FullShardLog {
    /// Records the throttled and stored entries of one request, and logs a warning if a shard has become full.
    /// `results` is `None` if the whole request failed.
    pub(crate) fn record_response(&self, stream: &str, throttles: &ShardThrottles, results: Option<&PutResults>) {
        let mut streams = lock(&self.0);
        if throttles.is_empty() && !streams.contains_key(stream) {
            return;
        }
        let known = streams.entry(stream.to_owned()).or_default();
        let stored_in = results.into_iter().flat_map(PutResults::iter).flatten().map(|stored| stored.shard);
        if let Some((shard, ThrottleRun { throttled, stored, .. })) =
            known.record_response(throttles, stored_in, Instant::now())
        {
            let other_shards = known.runs.keys().filter(|name| *name != UNKNOWN_SHARD).count();
            tracing::warn!(
                shard,
                throttled,
                stored,
                other_shards,
                "a shard of the target is full: its records wait. Spread the partition keys or split the shard. If \
                 other shards throttle too, add shards. Aggregation helps if Kinesis records are below 1 KiB"
            );
        } else if known.runs.is_empty() && known.suppressed_until.is_none() {
            streams.remove(stream);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::service::{Action, FailureKind, ServiceFailure};

    // P4
    #[test]
    fn a_shard_that_stores_nothing_is_named_by_its_message_despite_long_pauses() {
        let message = "Rate exceeded for shard shardId-000000000002 in stream orders under account 111111111111.";
        let shard = ServiceFailure::new(Action::PutRecords, FailureKind::Throttled, message).named_shard();
        let throttles = ShardThrottles::from([(shard, 1)]);
        let mut stream = ThrottlingStream::default();
        let begun = Instant::now();
        for (second, is_reported) in [(0, false), (7, false), (17, true), (27, false), (320, false), (330, true)] {
            let others = std::iter::repeat_n(&b"shardId-000000000001"[..], 499);
            let full =
                stream.record_response(&throttles, others, begun + Duration::from_secs(second)).map(|(name, _)| name);
            assert_eq!(full.as_deref(), is_reported.then_some("shardId-000000000002"), "{second}");
        }
    }
}

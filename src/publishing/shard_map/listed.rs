//! Holds the hash ranges from ListShards for aggregation across keys, and schedules the listings. The logic is pure.
//!
//! **The map only predicts a shard, and the response confirms it.** A shard's hash range never changes. So however old
//! the map is, an aggregate is placed correctly if the response names a shard whose range contains all of its records.
//! Only a recreated stream reuses shard ids for different ranges, so the sink lists the shards again after the stream
//! was missing or unused.
//!
//! **Responses correct the map.** An unknown shard in a response means that the predicted shard is closed, and its
//! range stays uncovered until a listing shows its children. A known shard whose range does not contain the hash means
//! that the stream ignores partition keys.
//!
//! **The sink briefly stops sending for the first listing, and for the listing after a split or merge.** Records sent
//! without aggregation in the meantime would be throttled, and an aggregate in a merged shard would be resent
//! needlessly.

use std::collections::HashMap;

use foldhash::fast::RandomState;
use tokio::time::{Duration, Instant};

use crate::{
    client::{kinesis::ListedShard, wire::hash_keys::ShardHashRange},
    error::service::{FailureKind, ServiceFailure},
    publishing::warning::PublishWarning,
    types::id::ShardId,
};

/// The maximum time that the sink stops sending to wait for a listing.
pub(in crate::publishing) const MAX_LISTING_WAIT: Duration = Duration::from_secs(3);

/// The first delay after a listing that fails or leaves hashes uncovered. It doubles up to `MAX_RETRY_DELAY`.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_mins(1);

/// How often the shards are listed again if the map is complete, or if the stream ignores partition keys.
const REFRESH_INTERVAL: Duration = Duration::from_mins(5);

/// After this long without a response the map is stale, because the stream may have been recreated under the same name.
const STALE_AFTER_IDLE: Duration = Duration::from_secs(10);

/// A request for the sender to list the shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::publishing) struct ListRequest {
    /// Whether to describe the stream too. That call has a low quota, so it is not made with every listing.
    pub(in crate::publishing) should_describe: bool,
}

/// The result of a [`ListRequest`].
#[derive(Debug)]
pub(in crate::publishing) struct ListResponse {
    pub(in crate::publishing) shards: Result<Vec<ListedShard>, ServiceFailure>,
    /// Whether the stream ignores partition keys, or `None` if no description is available.
    pub(in crate::publishing) ignores_keys: Option<bool>,
}

/// The schedule of the next listing.
#[derive(Clone, Copy, Debug)]
enum NextListing {
    /// No listing has been requested for this map yet, so a listing is due immediately.
    First,
    At(Instant),
    InFlight,
}

/// The listed hash ranges of a stream's shards, which predict the shard of each record for aggregation across keys.
#[derive(Debug)]
pub(in crate::publishing) struct ListedShardMap {
    /// The hash ranges of all listed shards, open and closed.
    ranges: HashMap<ShardId, ShardHashRange, RandomState>,
    /// The ranges of the open shards, in ascending order.
    open: Vec<ShardHashRange>,
    /// Shards that responses have shown to be closed. Listings are eventually consistent, and may show them as open.
    closed: Vec<(ShardId, ShardHashRange)>,
    ignores_keys: bool,
    next_listing: NextListing,
    retry_delay: Duration,
    max_wait: Duration,
    wait_deadline: Option<Instant>,
    /// When the last listing ended or the last record was stored.
    last_response_at: Option<Instant>,
    warning: Option<PublishWarning>,
}

impl ListedShardMap {
    /// Creates an empty map of a stream's shard hash ranges, for aggregation across keys. A wait for a listing takes at
    /// most half of `timeout`, the delivery timeout.
    pub(in crate::publishing) fn new(timeout: Duration) -> Self {
        Self {
            ranges: HashMap::default(),
            open: Vec::new(),
            closed: Vec::new(),
            ignores_keys: false,
            next_listing: NextListing::First,
            retry_delay: MIN_RETRY_DELAY,
            max_wait: MAX_LISTING_WAIT.min(timeout / 2),
            wait_deadline: None,
            last_response_at: None,
            warning: None,
        }
    }

    /// Returns the index of the open shard that owns `hash_key`, if it is known. The index is valid until the map
    /// changes.
    pub(in crate::publishing) fn predict(&self, hash_key: u128) -> Option<usize> {
        let index = self.open.partition_point(|range| range.last() < hash_key);
        self.open.get(index).filter(|range| range.contains(hash_key)).map(|_| index)
    }

    pub(in crate::publishing) fn open_shards(&self) -> usize {
        self.open.len()
    }

    pub(in crate::publishing) fn range_of(&self, shard: &ShardId) -> Option<ShardHashRange> {
        self.ranges.get(shard).copied()
    }

    /// Returns whether the map has no information about the stream yet. The sink then aggregates by key, as it does
    /// without a map.
    pub(in crate::publishing) fn is_unknown(&self) -> bool {
        self.ranges.is_empty() && !self.ignores_keys
    }

    /// Returns the deadline of the current wait for a listing, or `None` if the sink is not waiting.
    pub(in crate::publishing) fn wait_deadline(&self) -> Option<Instant> {
        self.wait_deadline
    }

    /// Returns when the next listing is due or the current wait ends, whichever is earlier.
    pub(in crate::publishing) fn next_wakeup(&self) -> Option<Instant> {
        let next = if let NextListing::At(at) = self.next_listing { Some(at) } else { None };
        next.into_iter().chain(self.wait_deadline).min()
    }

    /// Takes the warning, if the sink has had to fall back from aggregation across keys since the last call.
    pub(in crate::publishing) fn take_warning(&mut self) -> Option<PublishWarning> {
        self.warning.take()
    }

    /// Ends the wait for a listing if its deadline has passed, and raises a warning. The sink then resumes sending
    /// without a complete shard map.
    pub(in crate::publishing) fn handle_timeout(&mut self, now: Instant) {
        if self.wait_deadline.take_if(|until| *until <= now).is_some() {
            self.warning = Some(PublishWarning::NoShardMap(None));
        }
    }

    /// Returns a listing request if a listing is due, and marks it as in flight. The first listing, and the refresh of
    /// a stale map, also start a wait during which the sink sends nothing.
    pub(in crate::publishing) fn take_request(&mut self, now: Instant) -> Option<ListRequest> {
        let should_describe = match self.next_listing {
            NextListing::First => {
                self.wait_deadline = Some(now + self.max_wait);
                true
            }
            NextListing::At(_)
                if self.covers_all_hashes() && self.last_response_at.is_some_and(|at| now >= at + STALE_AFTER_IDLE) =>
            {
                self.wait_deadline = Some(now + self.max_wait);
                false
            }
            NextListing::At(at) if at <= now => self.ignores_keys || self.is_unknown(),
            NextListing::At(_) | NextListing::InFlight => return None,
        };
        self.next_listing = NextListing::InFlight;
        Some(ListRequest { should_describe })
    }

    /// Applies the result of a listing, and schedules the next listing: after `REFRESH_INTERVAL` if the map is complete
    /// or the stream ignores keys, and otherwise with backoff.
    ///
    /// A permanent failure ends the wait for a listing and raises a warning. A transient failure raises the warning
    /// only if the sink is not waiting.
    pub(in crate::publishing) fn on_response(
        &mut self,
        ListResponse { shards, ignores_keys }: ListResponse,
        now: Instant,
    ) {
        (self.ignores_keys, self.last_response_at) = (ignores_keys.unwrap_or(self.ignores_keys), Some(now));
        let failure = shards.map(|shards| self.replace_shards(shards)).err();
        if self.ignores_keys {
            self.stop_predicting(now);
        } else if self.covers_all_hashes() {
            (self.next_listing, self.retry_delay, self.wait_deadline) =
                (NextListing::At(now + REFRESH_INTERVAL), MIN_RETRY_DELAY, None);
        } else {
            self.next_listing = NextListing::At(now + self.retry_delay);
            self.retry_delay = MAX_RETRY_DELAY.min(self.retry_delay * 2);
            let is_permanent =
                |kind| matches!(kind, FailureKind::Denied | FailureKind::NotFound | FailureKind::Rejected);
            if failure.as_ref().is_some_and(|failure| self.wait_deadline.is_none() || is_permanent(failure.kind())) {
                (self.wait_deadline, self.warning) = (None, Some(PublishWarning::NoShardMap(failure)));
            }
        }
    }

    /// Clears the map because the stream is missing, and may be recreated with different shards.
    pub(in crate::publishing) fn reset(&mut self) {
        if !self.ranges.is_empty() {
            *self = Self { max_wait: self.max_wait, ..Self::new(Duration::ZERO) };
        }
    }

    /// Checks the map against the shard that stored a Kinesis record. A mismatch means that the predicted shard is
    /// closed, or that the stream ignores partition keys.
    pub(in crate::publishing) fn on_stored(&mut self, hash_key: u128, shard: &ShardId, now: Instant) {
        self.last_response_at = Some(now);
        match self.range_of(shard) {
            Some(range) if range.contains(hash_key) || self.ignores_keys => {}
            Some(_) => self.stop_predicting(now),
            None => self.mark_shard_closed(hash_key, now),
        }
    }

    /// Marks the shard that was predicted for `hash_key` as closed. If the map was complete until now, this also
    /// schedules an immediate listing and starts a wait for it. Called when a record was stored in a shard that the map
    /// does not know, which indicates a split or merge.
    fn mark_shard_closed(&mut self, hash_key: u128, now: Instant) {
        let Some(index) = self.predict(hash_key) else { return };
        if self.covers_all_hashes() {
            self.wait_deadline = Some(now + self.max_wait);
            if let NextListing::At(at) = &mut self.next_listing {
                *at = now;
            }
        }
        let closed = self.open.remove(index);
        let shards = self.ranges.iter().filter(|(_, range)| **range == closed);
        self.closed.extend(shards.map(|(shard, range)| (shard.clone(), *range)));
    }

    /// Rebuilds the map from a listing. Shards that responses have shown to be closed stay closed, even if the listing
    /// still reports them as open.
    fn replace_shards(&mut self, shards: Vec<ListedShard>) {
        // If the listings have contradicted a response for the whole backoff sequence, trust the listings.
        if self.retry_delay == MAX_RETRY_DELAY {
            self.closed.clear();
        }
        self.ranges.clear();
        self.open.clear();
        for ListedShard { id, closed, hash_keys: hash_range, .. } in shards {
            let Some(range) = hash_range else { continue };
            if !closed && !self.closed.iter().any(|known| (&known.0, known.1) == (&id, range)) {
                self.open.push(range);
            }
            self.ranges.insert(id, range);
        }
        self.open.sort_unstable_by_key(ShardHashRange::last);
        if self.covers_all_hashes() {
            self.closed.clear();
        }
    }

    /// Stops predicting shards because the stream ignores partition keys. Raises a warning, and schedules another check
    /// after `REFRESH_INTERVAL`. Records are sent without aggregation in the meantime.
    fn stop_predicting(&mut self, now: Instant) {
        self.ignores_keys = true;
        self.open.clear();
        self.closed.clear();
        (self.next_listing, self.wait_deadline) = (NextListing::At(now + REFRESH_INTERVAL), None);
        self.warning = Some(PublishWarning::KeysIgnored);
    }

    fn covers_all_hashes(&self) -> bool {
        ShardHashRange::cover_key_space(&self.open)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::service::{Action, FailureKind};

    const HALF: u128 = 1 << 127;
    const PARENT: (&str, u128, u128) = ("parent", 0, u128::MAX);
    const CHILDREN: [(&str, u128, u128); 2] = [("upper", HALF, u128::MAX), ("lower", 0, HALF - 1)];

    fn listing(open: &[(&str, u128, u128)], ignores_keys: Option<bool>) -> ListResponse {
        let shard = |(id, first, last): &(&str, u128, u128)| {
            let hash_keys = ShardHashRange::parse(&first.to_string(), &last.to_string());
            ListedShard { id: (*id).into(), parents: Vec::new(), closed: false, hash_keys }
        };
        ListResponse { shards: Ok(open.iter().map(shard).collect()), ignores_keys }
    }

    fn map_of(open: &[(&str, u128, u128)], now: Instant) -> ListedShardMap {
        let mut map = ListedShardMap::new(Duration::from_mins(2));
        assert_eq!(map.take_request(now), Some(ListRequest { should_describe: true }));
        assert_eq!((map.take_request(now), map.wait_deadline()), (None, Some(now + MAX_LISTING_WAIT)));
        map.on_response(listing(open, None), now);
        map
    }

    // P5
    #[test]
    fn a_listing_that_lags_behind_a_response_does_not_reopen_a_shard() {
        let now = Instant::now();
        let mut map = map_of(&[PARENT], now);
        assert_eq!((map.predict(7), map.next_wakeup()), (Some(0), Some(now + REFRESH_INTERVAL)));
        map.on_stored(7, &"lower".into(), now);
        assert_eq!(map.take_request(now), Some(ListRequest { should_describe: false }));
        map.on_response(listing(&[PARENT], None), now);
        assert_eq!((map.predict(7), map.next_wakeup()), (None, Some(now + MIN_RETRY_DELAY)));
        assert!(map.wait_deadline().is_some());
        map.on_response(listing(&CHILDREN, None), now);
        assert_eq!([0, HALF - 1, HALF, u128::MAX].map(|hash| map.predict(hash)), [0, 0, 1, 1].map(Some));
        assert!(map.wait_deadline().is_none() && map.take_warning().is_none());
    }

    // P5
    #[test]
    fn a_gap_ends_the_wait_after_three_seconds_and_leaves_the_other_shards_predicted() {
        let now = Instant::now();
        let mut map = map_of(&CHILDREN, now);
        map.on_stored(7, &"new".into(), now);
        map.handle_timeout(now + MAX_LISTING_WAIT);
        assert!(matches!(map.take_warning(), Some(PublishWarning::NoShardMap(None))));
        assert_eq!((map.predict(7), map.predict(HALF), map.wait_deadline()), (None, Some(0), None));
    }

    // P5
    #[test]
    fn failed_listings_end_the_wait_and_are_repeated_after_pauses_that_double_to_a_minute() {
        let (mut map, mut now) = (ListedShardMap::new(Duration::from_mins(2)), Instant::now());
        for millis in [100, 200, 400, 800, 1_600, 3_200, 6_400, 12_800, 25_600, 51_200, 60_000, 60_000] {
            assert!(map.take_request(now).is_some());
            let shards = Err(ServiceFailure::new(Action::ListShards, FailureKind::Denied, "no"));
            map.on_response(ListResponse { shards, ignores_keys: None }, now);
            assert_eq!(map.take_request(now), None);
            now += Duration::from_millis(millis);
            assert_eq!(map.next_wakeup(), Some(now));
        }
    }

    // P5, S1
    #[test]
    fn a_stream_that_ignored_a_key_is_predicted_again_only_when_its_description_says_so() {
        let mut now = Instant::now();
        let mut map = map_of(&CHILDREN, now);
        map.on_stored(7, &"upper".into(), now);
        assert!(matches!(map.take_warning(), Some(PublishWarning::KeysIgnored)));
        for (ignores_keys, predicted) in [(None, None), (Some(true), None), (Some(false), Some(0))] {
            now += REFRESH_INTERVAL;
            assert_eq!(map.take_request(now), Some(ListRequest { should_describe: true }));
            map.on_response(listing(&CHILDREN, ignores_keys), now);
            assert_eq!(map.predict(7), predicted);
        }
    }
}

//! Counts a shard's records by second, partition key and hash key, and decides whether a split would help. Does no I/O.

use std::collections::BTreeMap;

use kinesis_stream::ShardId;
use md5::{Digest, Md5};
use serde::Serialize;

use super::{
    heavy_hitters::{HeavyHitters, HeavyKey},
    load::{FULL_THRESHOLD, Load, Measure, SHARD_LIMITS, ratio},
};
use crate::{lineage::Shard, output};

/// The capacity of the key tables for the whole scan. [`MAX_KEYS_PER_SECOND`] is the capacity for a single second.
const MAX_TRACKED_KEYS: usize = 2_048;
const MAX_KEYS_PER_SECOND: usize = 256;

/// How many per-second counters stay open, because records are only roughly ordered by arrival time.
const MAX_OPEN_SECONDS: usize = 8;

/// The number of equal ranges into which a shard's hash key range is divided.
const HASH_BUCKETS: usize = 4_096;

/// The placeholder partition key of a Kinesis Producer Library (KPL) aggregate, which is routed by an explicit hash
/// key.
const KPL_PLACEHOLDER_KEY: &str = "a";

/// Returns the hash key by which Kinesis routes a partition key: its MD5 digest as a 128-bit integer.
pub(super) fn hash_key(partition_key: &str) -> u128 {
    u128::from_be_bytes(Md5::digest(partition_key).into())
}

/// Returns whether `data` is a KPL aggregate, which has a magic number and ends with an MD5 checksum.
fn is_aggregate(data: &[u8]) -> bool {
    let parts = data.strip_prefix(b"\xf3\x89\x9a\xc2").and_then(<[u8]>::split_last_chunk::<16>);
    parts.is_some_and(|(message, digest)| Md5::digest(message).as_slice() == digest)
}

/// The write load that one shard received during the scanned time range.
#[derive(Debug, Serialize)]
pub(super) struct ShardLoadReport {
    pub(super) shard: ShardId,
    pub(super) closed: bool,
    #[serde(flatten)]
    pub(super) total: Load,
    pub(super) aggregates: u64,
    /// The highest record count and the highest byte count in any second. They may come from different seconds.
    pub(super) peak_per_second: Load,
    /// The load of the busiest second, as a fraction of the closest shard limit.
    pub(super) usage: f64,
    pub(super) busiest_second: Option<BusiestSecond>,
    pub(super) keys_by_records: Vec<HeavyKey>,
    pub(super) keys_by_bytes: Vec<HeavyKey>,
    /// The maximum amount by which a key's count can be too low.
    pub(super) error_bound: Load,
    /// `None` if the shard is closed or received no records.
    pub(super) split: Option<SplitAdvice>,
}

#[derive(Debug, Serialize)]
pub(super) struct BusiestSecond {
    pub(super) at: String,
    #[serde(flatten)]
    pub(super) load: Load,
    /// The limit that this second came closest to. `heaviest_key` and the split advice use this measure.
    pub(super) limit: Measure,
    pub(super) heaviest_key: Option<HeavyKey>,
}

/// Whether splitting a shard would spread its load.
#[derive(Debug, PartialEq, Serialize)]
#[serde(tag = "verdict", rename_all = "snake_case")]
pub(super) enum SplitAdvice {
    /// A split at `hash_key` leaves `lower_share` of the load in the lower child. The share refers to the busiest
    /// second if the shard was full in that second. The hash key is a string, because JSON numbers lose precision.
    Helps { hash_key: String, lower_share: f64 },
    /// A split would not help: this key causes most of the load, or its shard would stay full after any split.
    OneKey { key: String },
    /// Too many records were not routed by their partition keys, and Kinesis does not return explicit hash keys.
    Unknown,
}

/// The load of one second or of the whole scan: in total, by partition key and by hash bucket.
#[derive(Debug)]
struct KeyCounts {
    load: Load,
    by_records: HeavyHitters,
    by_bytes: HeavyHitters,
    /// The load by hash key range, counting only records that were routed by their partition keys.
    hash_buckets: BTreeMap<usize, Load>,
}

impl KeyCounts {
    /// Creates empty load counts for one second or one whole scan of a shard, which track at most `max_keys` of the
    /// heaviest partition keys.
    fn new(max_keys: usize) -> Self {
        Self {
            load: Load::default(),
            by_records: HeavyHitters::new(max_keys),
            by_bytes: HeavyHitters::new(max_keys),
            hash_buckets: BTreeMap::new(),
        }
    }

    /// Adds one record's load. `key` is `None` if the record has no real partition key, and `bucket` is `None` if the
    /// record was not routed by its partition key.
    fn add(&mut self, key: Option<&str>, bucket: Option<usize>, load: Load) {
        self.load += load;
        if let Some(bucket) = bucket {
            *self.hash_buckets.entry(bucket).or_default() += load;
        }
        if let Some(key) = key {
            self.by_records.add(key, load.records);
            self.by_bytes.add(key, load.bytes);
        }
    }

    fn heaviest(&self, measure: Measure) -> Option<HeavyKey> {
        if measure == Measure::Records { &self.by_records } else { &self.by_bytes }.heaviest(1).pop()
    }
}

/// Accumulates the load of one shard, record by record.
#[derive(Debug)]
pub(super) struct LoadCounter<'a> {
    shard: &'a Shard,
    total: KeyCounts,
    aggregates: u64,
    /// The counts of the most recent seconds, keyed by Unix time in seconds.
    open_seconds: BTreeMap<i64, KeyCounts>,
    peak: Load,
    /// The Unix time in seconds and the counts of the busiest closed second.
    busiest: Option<(i64, KeyCounts)>,
}

impl<'a> LoadCounter<'a> {
    pub(super) fn new(shard: &'a Shard) -> Self {
        let total = KeyCounts::new(MAX_TRACKED_KEYS);
        Self { shard, total, aggregates: 0, open_seconds: BTreeMap::new(), peak: Load::default(), busiest: None }
    }

    /// Counts one record. `arrived_at` is in Unix milliseconds.
    ///
    /// A record whose partition key hashes outside the shard's range was routed by an explicit hash key, so it is not
    /// added to a hash bucket.
    pub(super) fn add(&mut self, arrived_at: i64, key: Option<&str>, data: &[u8]) {
        let load = Load { records: 1, bytes: (data.len() + key.map_or(0, str::len)) as u64 };
        let is_aggregate = is_aggregate(data);
        self.aggregates += u64::from(is_aggregate);
        let key = key.filter(|key| !(is_aggregate && *key == KPL_PLACEHOLDER_KEY));
        let (first, last) = self.shard.hash_keys;
        let hash = key.map(hash_key).filter(|hash| (first..=last).contains(hash));
        let bucket = hash.map(|hash| usize::try_from((hash - first) / self.bucket_width()).unwrap_or(HASH_BUCKETS - 1));
        self.total.add(key, bucket, load);
        self.open_seconds
            .entry(arrived_at.div_euclid(1_000))
            .or_insert_with(|| KeyCounts::new(MAX_KEYS_PER_SECOND))
            .add(key, bucket, load);
        self.close_seconds(MAX_OPEN_SECONDS);
    }

    fn bucket_width(&self) -> u128 {
        self.shard.hash_keys.1.saturating_sub(self.shard.hash_keys.0) / HASH_BUCKETS as u128 + 1
    }

    /// Finalizes the oldest per-second counters until at most `max_open` remain, and updates the shard's peak load and
    /// busiest second from them. The newest seconds stay open, because records are only roughly ordered by arrival
    /// time.
    fn close_seconds(&mut self, max_open: usize) {
        while self.open_seconds.len() > max_open
            && let Some((second, counts)) = self.open_seconds.pop_first()
        {
            let load = counts.load;
            self.peak = Load { records: self.peak.records.max(load.records), bytes: self.peak.bytes.max(load.bytes) };
            if self.busiest.as_ref().is_none_or(|(_, busiest)| load.usage() > busiest.load.usage()) {
                self.busiest = Some((second, counts));
            }
        }
    }

    /// Builds the shard's report, listing at most `max_keys` keys for each measure.
    pub(super) fn report(mut self, max_keys: usize) -> ShardLoadReport {
        self.close_seconds(0);
        let split = self.busiest.as_ref().filter(|_| !self.shard.closed).map(|(_, busiest)| self.split_advice(busiest));
        let busiest_second = self.busiest.map(|(second, counts)| {
            let (load, limit) = (counts.load, counts.load.limiting_measure());
            BusiestSecond { at: output::format_time(second * 1_000), load, limit, heaviest_key: counts.heaviest(limit) }
        });
        let KeyCounts { load, by_records, by_bytes, .. } = self.total;
        ShardLoadReport {
            shard: self.shard.id.clone(),
            closed: self.shard.closed,
            total: load,
            aggregates: self.aggregates,
            peak_per_second: self.peak,
            usage: self.peak.usage(),
            busiest_second,
            keys_by_records: by_records.heaviest(max_keys),
            keys_by_bytes: by_bytes.heaviest(max_keys),
            error_bound: Load { records: by_records.error_bound(), bytes: by_bytes.error_bound() },
            split,
        }
    }

    /// Decides whether a split would spread the shard's load, and at which hash key.
    ///
    /// A shard that was full is evaluated on its busiest second, because that is the load which a split must relieve.
    /// Any other shard is evaluated on its total load. Returns `OneKey` if a single key causes the load, and
    /// `SplitAdvice::Unknown` if over a tenth of the load was not routed by partition key.
    fn split_advice(&self, busiest: &KeyCounts) -> SplitAdvice {
        let (measure, is_full) = (busiest.load.limiting_measure(), busiest.load.usage() >= FULL_THRESHOLD);
        let counts = if is_full { busiest } else { &self.total };
        let total = counts.load.get(measure);
        let bucketed_load: u64 = counts.hash_buckets.values().map(|load| load.get(measure)).sum();
        if ratio(bucketed_load, total) < 0.9 {
            return SplitAdvice::Unknown;
        }
        // The cumulative load below each bucket boundary. If several boundaries divide the load equally well, the
        // middle boundary is chosen, because it is furthest from any key.
        let below = (0..HASH_BUCKETS - 1).scan(0, |below, bucket| {
            *below += counts.hash_buckets.get(&bucket).map_or(0, |load| load.get(measure));
            Some(*below)
        });
        let below: Vec<u64> = below.collect();
        let best = below.iter().copied().min_by_key(|below| (2 * below).abs_diff(bucketed_load)).unwrap_or_default();
        let heavier_child = best.max(bucketed_load - best);
        let stays_full = ratio(heavier_child, SHARD_LIMITS.get(measure)) >= FULL_THRESHOLD;
        let is_the_cause =
            |key: &HeavyKey| if is_full { stays_full && 2 * key.count > heavier_child } else { 2 * key.count > total };
        if let Some(HeavyKey { key, .. }) = counts.heaviest(measure).filter(is_the_cause) {
            return SplitAdvice::OneKey { key };
        }
        let middle =
            usize::midpoint(below.partition_point(|it| *it < best), below.partition_point(|it| *it <= best) - 1);
        let (first, last) = self.shard.hash_keys;
        let hash_key = first.saturating_add((middle as u128 + 1) * self.bucket_width()).min(last);
        SplitAdvice::Helps { hash_key: hash_key.to_string(), lower_share: ratio(best, bucketed_load) }
    }
}

#[cfg(test)]
mod tests {
    use kinesis_stream_seeds::scaled;

    use super::*;

    fn shard(first: u128, last: u128) -> Shard {
        Shard {
            id: "s".into(),
            parents: Vec::new(),
            closed: false,
            hash_keys: (first, last),
            starting_sequence_number: None,
        }
    }

    /// Each group: its second, its key (`*` for a new one each), its records, and the size of their data.
    fn count(shard: &Shard, groups: &[(i64, &str, u32, usize)]) -> ShardLoadReport {
        let mut census = LoadCounter::new(shard);
        for (second, key, records, size) in groups {
            for number in 0..*records {
                let key = key.replace('*', &format!("{second}-{number}"));
                census.add(second * 1_000 + i64::from(number % 1_000), Some(&key), &vec![0; *size]);
            }
        }
        census.report(3)
    }

    #[test]
    fn the_busiest_second_is_the_one_nearest_to_a_limit() {
        // The second 1 gets a late record.
        let report =
            count(&shard(0, u128::MAX), &[(1, "a", 499, 9), (2, "b", 3, 299_999), (1, "a", 1, 9), (40, "c", 1, 0)]);
        assert_eq!(report.total, Load { records: 504, bytes: 905_001 });
        assert_eq!(report.peak_per_second, Load { records: 500, bytes: 900_000 });
        let busiest = report.busiest_second.unwrap();
        assert_eq!((busiest.at.as_str(), busiest.limit), ("1970-01-01T00:00:02.000Z", Measure::Bytes));
        assert_eq!((report.keys_by_records[0].key.as_str(), report.keys_by_bytes[0].key.as_str()), ("a", "b"));
    }

    #[test]
    fn a_split_helps_unless_one_key_fills_the_shard() {
        let quiet = (2..12).map(|second| (second, "*", 400, 1));
        let burst: Vec<_> = [(1, "burst", 900, 1)].into_iter().chain(quiet).collect();
        let steady: Vec<_> = (1..9).map(|second| (second, "steady", 150, 1)).chain([(9, "*", 1_000, 1)]).collect();
        let table: [(&[_], Option<&str>); 7] = [
            (&steady, None),
            (&[(1, "hot", 510, 1), (1, "*", 490, 1)], None),
            (&[(1, "*", 1_000, 1)], None),
            (&[(1, "hot", 300, 1), (1, "*", 700, 1)], None),
            (&[(1, "hot", 6, 1), (1, "*", 4, 1)], Some("hot")),
            (&[(1, "large", 2, 500_000), (1, "*", 100, 1)], Some("large")),
            (&burst, Some("burst")),
        ];
        for (groups, expected) in table {
            match count(&shard(0, u128::MAX), groups).split.unwrap() {
                SplitAdvice::OneKey { key } => assert_eq!(Some(key.as_str()), expected),
                split => assert!(expected.is_none() && split != SplitAdvice::Unknown, "{groups:?}: {split:?}"),
            }
        }
        // Half of these keys belong elsewhere, so explicit hash keys placed them.
        assert_eq!(count(&shard(0, u128::MAX / 2), &[(1, "*", 100, 1)]).split, Some(SplitAdvice::Unknown));
        assert_eq!(count(&Shard { closed: true, ..shard(0, u128::MAX) }, &[(1, "*", 100, 1)]).split, None);
    }

    #[test]
    fn the_hash_of_a_split_halves_the_load_and_not_the_range() {
        let shard = shard(u128::MAX / 2, u128::MAX);
        let keys = (0..20_000).map(|number| number.to_string()).filter(|key| hash_key(key) > u128::MAX / 8 * 7);
        let (keys, mut census): (Vec<_>, _) = (keys.collect(), LoadCounter::new(&shard));
        for key in &keys {
            census.add(0, Some(key), b"");
        }
        let Some(SplitAdvice::Helps { hash_key: at, lower_share }) = census.report(1).split else { panic!("no split") };
        let below = keys.iter().filter(|key| hash_key(key) < at.parse().unwrap()).count();
        assert!(
            (lower_share - ratio(below as u64, keys.len() as u64)).abs() < 1e-9 && (lower_share - 0.5).abs() < 0.01
        );
    }

    #[test]
    fn a_full_shard_is_split_between_the_keys_of_its_busiest_second() {
        let groups = [(1, "*", 500, 1), (2, "*", 500, 1), (3, "*", 500, 1), (4, "b4", 500, 1), (4, "b5", 500, 1)];
        let Some(SplitAdvice::Helps { hash_key: at, .. }) = count(&shard(0, u128::MAX), &groups).split else {
            panic!("no split")
        };
        let at: u128 = at.parse().unwrap();
        assert_ne!(hash_key("b4") < at, hash_key("b5") < at);
    }

    #[test]
    fn the_key_of_an_aggregate_of_the_kpl_is_not_blamed() {
        let (shard, data) = (shard(0, u128::MAX), [b"\xf3\x89\x9a\xc2x", Md5::digest("x").as_slice()].concat());
        let mut census = LoadCounter::new(&shard);
        census.add(0, Some("a"), &data);
        let report = census.report(1);
        assert_eq!(
            (report.aggregates, report.keys_by_records, report.split),
            (1, Vec::new(), Some(SplitAdvice::Unknown))
        );
    }

    #[test]
    fn a_hot_key_is_found_among_a_million_others() {
        let (shard, mut planted) = (shard(0, u128::MAX), 0);
        let mut census = LoadCounter::new(&shard);
        for number in 0..scaled(100_000, 1_000_000) {
            census.add(number, Some(&number.to_string()), b"");
            if number > scaled(50_000, 500_000) && number % 100 == 0 {
                census.add(number, Some("planted"), b"");
                planted += 1;
            }
        }
        let report = census.report(10);
        let [found] = &report.keys_by_records[..] else { panic!("{report:?}") };
        assert_eq!((found.key.as_str(), found.count), ("planted", planted));
        assert!(report.error_bound.records <= scaled(100, 1_000), "{report:?}");
    }
}

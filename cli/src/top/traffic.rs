//! Measures how many records arrive in each shard. Lease rows do not store this rate, so it is sampled by reading the
//! last few seconds of the shard.

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
    time::Duration,
};

use anyhow::Result;
use futures::{StreamExt, stream};
use kinesis_stream::{Checkpoint, ShardId};

use crate::{
    lag_search::Page,
    lineage::Shard,
    stream_client::{MAX_CONCURRENT_READS, StreamClient},
};

/// How many samples a rate is averaged over.
const MAX_SAMPLES: usize = 3;

/// The approximate size limit of one read, because a shard's consumers share 2 MiB per second.
const TARGET_READ_BYTES: usize = 1 << 20;

/// The record limit of a read while the record size is unknown.
const INITIAL_READ_LIMIT: i32 = 1_000;

/// The recent arrival rate samples of each open shard.
#[derive(Debug, Default)]
pub(super) struct Traffic(BTreeMap<ShardId, ArrivalRateMeter>);

#[derive(Debug, Default)]
struct ArrivalRateMeter {
    samples: VecDeque<Sample>,
    /// The record limit that yields about [`TARGET_READ_BYTES`], given the average record size in the last non-empty
    /// read.
    limit: Option<i32>,
}

/// The number of records that arrived within `millis` milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Sample {
    records: u64,
    millis: u64,
}

impl Traffic {
    /// Samples the arrival rate of each open shard for `top`, by reading the records of the period `time` before `now`,
    /// which is in Unix milliseconds. The period is clamped to between 1 and 10 seconds. A shard that cannot be read
    /// loses its samples, and so has no rate.
    pub(super) async fn measure(&mut self, stream: &StreamClient, shards: &[Shard], now: i64, time: Duration) {
        let since = now - i64::try_from(time.as_millis()).unwrap_or(i64::MAX).clamp(1_000, 10_000);
        let mut earlier = mem::take(&mut self.0);
        let measured = stream::iter(shards.iter().filter(|shard| !shard.closed)).map(|shard| {
            let meter = earlier.remove(&shard.id).unwrap_or_default();
            async move { Some((shard.id.clone(), meter.measure(stream, &shard.id, since, now).await.ok()?)) }
        });
        self.0 = measured.buffer_unordered(MAX_CONCURRENT_READS).filter_map(async |meter| meter).collect().await;
    }

    /// Returns the shard's arrival rate in records per second, or `None` without samples. A low but nonzero rate is
    /// rounded up to 1, so that 0 means no records.
    pub(super) fn rate(&self, shard: &ShardId) -> Option<u64> {
        let samples = &self.0.get(shard)?.samples;
        let records: u64 = samples.iter().map(|sample| sample.records).sum();
        let millis: u64 = samples.iter().map(|sample| sample.millis).sum();
        Some((1_000 * records + millis / 2).checked_div(millis)?.max(records.min(1)))
    }
}

impl ArrivalRateMeter {
    /// Reads one page from `since`, adds a sample of the shard's arrival rate for the time up to `until`, and adapts
    /// the read limit to the record size. Times are in Unix milliseconds.
    async fn measure(mut self, stream: &StreamClient, shard: &ShardId, since: i64, until: i64) -> Result<Self> {
        let iterator = stream.shard_iterator(shard, &Checkpoint::Since(since)).await?;
        let read = stream.read(shard, iterator, self.limit.unwrap_or(INITIAL_READ_LIMIT)).await?;
        let bytes: usize = read.records.iter().map(|record| record.data.as_ref().len()).sum();
        if let Some(limit) = (TARGET_READ_BYTES * read.records.len()).checked_div(bytes) {
            self.limit = i32::try_from(limit.clamp(10, 10_000)).ok();
        }
        self.samples.extend(Sample::from_page(&read.into(), since, until));
        if self.samples.len() > MAX_SAMPLES {
            self.samples.pop_front();
        }
        Ok(self)
    }
}

impl Sample {
    /// Builds an arrival rate sample (a record count and the time that it covers) from a page that was read from
    /// `since`. Returns `None` for an empty page that has not reached the tip or the end of the shard.
    ///
    /// A page that ends before `until` covers only the time up to its last record, but at least one second, because
    /// producers send in bursts and shard limits apply per second.
    fn from_page(page: &Page, since: i64, until: i64) -> Option<Self> {
        let times = || page.records.iter().filter_map(|(_, arrived_at)| *arrived_at);
        let is_whole = page.behind.is_zero() || page.next_iterator.is_none();
        let end = if is_whole { until } else { times().max()?.max(since + 1_000).min(until) };
        let records = times().filter(|time| *time < until).count() as u64;
        Some(Self { records, millis: end.abs_diff(since) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_covers_the_time_that_its_page_covers() {
        // When the records arrived, how far the page is behind, and the records and milliseconds before 5 s.
        let table: [(&[i64], _, _); 6] = [
            (&[], 0, Some((0, 5_000))),
            (&[], 3, None),
            (&[10, 20, 5_000], 0, Some((2, 5_000))),
            (&[10, 5_100], 1, Some((1, 5_000))),
            (&[10, 2_000], 3, Some((2, 2_000))),
            (&[10, 10], 3, Some((2, 1_000))),
        ];
        for (times, behind, expected) in table {
            let records = times.iter().map(|time| (String::new(), Some(*time))).collect();
            let page = Page { behind: Duration::from_secs(behind), records, next_iterator: Some(String::new()) };
            assert_eq!(Sample::from_page(&page, 0, 5_000).map(|it| (it.records, it.millis)), expected, "{times:?}");
        }
    }
}

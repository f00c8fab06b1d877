//! Reads the records in a time range as Kinesis stores them. A subscription would not expose their stored size or an
//! aggregate's partition key.

use anyhow::Result;
use indicatif::ProgressBar;
use kinesis_stream::Checkpoint;
use tokio::time::{Instant, sleep_until};

use super::load_counter::LoadCounter;
use crate::{
    lineage::Shard,
    stream_client::{READ_INTERVAL, ServiceClock, StreamClient, arrived_at},
};

/// The largest `Limit` that `GetRecords` accepts.
const MAX_READ_LIMIT: i32 = 10_000;

pub(super) struct ShardScanner<'a> {
    pub(super) stream: &'a StreamClient,
    pub(super) clock: ServiceClock,
    /// The start of the time range. Both `from` and `until` are in Unix milliseconds.
    pub(super) from: i64,
    pub(super) until: i64,
    pub(super) bar: &'a ProgressBar,
}

impl ShardScanner<'_> {
    /// Reads the shard from `from` up to `until` or the tip, and counts the load of its records.
    pub(super) async fn count<'a>(&self, shard: &'a Shard) -> Result<LoadCounter<'a>> {
        let mut counter = LoadCounter::new(shard);
        let mut next_iterator = self.stream.shard_iterator(&shard.id, &Checkpoint::Since(self.from)).await?;
        while let Some(iterator) = next_iterator {
            let next_read = Instant::now() + READ_INTERVAL;
            let page = self.stream.read_with_backoff(&shard.id, &iterator, MAX_READ_LIMIT).await?;
            self.bar.inc(page.records.len() as u64);
            for record in page.records {
                let time = arrived_at(&record).unwrap_or(self.from);
                if time >= self.until {
                    return Ok(counter);
                }
                counter.add(time, record.partition_key.as_deref(), record.data.as_ref());
            }
            // Stop at the tip, or once the read position has passed `until`. Estimate that position conservatively: the
            // clock may be up to a second behind, and a slow response would make the page appear later than it is.
            let behind = page.millis_behind_latest.unwrap_or_default();
            let waited = i64::try_from((next_read - READ_INTERVAL).elapsed().as_millis()).unwrap_or_default();
            next_iterator =
                page.next_shard_iterator.filter(|_| behind > 0 && self.clock.now() - waited - behind < self.until);
            if next_iterator.is_some() {
                sleep_until(next_read).await;
            }
        }
        Ok(counter)
    }
}

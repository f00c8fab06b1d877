//! Reads the records of a time as they are stored. A subscription would not tell their size or the key of an aggregate.

use anyhow::Result;
use indicatif::ProgressBar;
use kinesis_stream::Checkpoint;
use tokio::time::{Instant, sleep_until};

use super::census::Census;
use crate::{
    lineage::Shard,
    stream::{READ_PAUSE, ServiceClock, Stream, arrived_at},
};

/// The most records of a read that the service allows.
const PAGE: i32 = 10_000;

pub(super) struct Scan<'a> {
    pub(super) stream: &'a Stream,
    pub(super) clock: ServiceClock,
    /// Both in Unix milliseconds.
    pub(super) from: i64,
    pub(super) until: i64,
    pub(super) bar: &'a ProgressBar,
}

impl Scan<'_> {
    pub(super) async fn count<'a>(&self, shard: &'a Shard) -> Result<Census<'a>> {
        let mut census = Census::new(shard);
        let mut place = self.stream.open(&shard.id, &Checkpoint::Since(self.from)).await?;
        while let Some(at) = place {
            let next_read = Instant::now() + READ_PAUSE;
            let page = self.stream.read_despite_throttling(&shard.id, &at, PAGE).await?;
            self.bar.inc(page.records.len() as u64);
            for record in page.records {
                let time = arrived_at(&record).unwrap_or(self.from);
                if time >= self.until {
                    return Ok(census);
                }
                census.add(time, record.partition_key.as_deref(), record.data.as_ref());
            }
            // The clock may be a second early, and a slow answer makes the page look later than it is.
            let behind = page.millis_behind_latest.unwrap_or_default();
            let waited = i64::try_from((next_read - READ_PAUSE).elapsed().as_millis()).unwrap_or_default();
            place = page.next_shard_iterator.filter(|_| behind > 0 && self.clock.now() - waited - behind < self.until);
            if place.is_some() {
                sleep_until(next_read).await;
            }
        }
        Ok(census)
    }
}

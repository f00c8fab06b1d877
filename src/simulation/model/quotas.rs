//! The quotas of a shard and the time that a read takes, as on AWS.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex},
};

use tokio::time::{Duration, Instant, sleep};

use crate::{error::service::FailureKind, kinesis::Fetched, types::id::ShardId, util::mutex::lock};

const READS_PER_SECOND: usize = 5;
pub(crate) const BYTES_PER_SECOND: u64 = 2 << 20;

/// Half of a round trip.
const ONE_WAY: Duration = Duration::from_millis(10);

/// How fast the response to one call arrives.
const LINE_BYTES_PER_SECOND: u64 = 50_000_000;

/// The reads of one instance.
#[derive(Debug, Default)]
pub(crate) struct Quotas {
    usage: Mutex<Usage>,
    /// Each read under way holds a clone.
    under_way: Arc<()>,
}

/// What the service has seen.
#[derive(Clone, Debug, Default)]
pub(crate) struct Usage {
    shards: BTreeMap<ShardId, ShardUsage>,
    pub(crate) throttled: usize,
    pub(crate) most_under_way: usize,
    /// The time and the bytes of each page with records.
    pub(crate) pages: Vec<(Instant, u64)>,
}

#[derive(Clone, Debug, Default)]
struct ShardUsage {
    /// The reads of the last second.
    reads: VecDeque<Instant>,
    /// When the bytes of the last page are paid for.
    busy_until: Option<Instant>,
}

impl Quotas {
    pub(crate) fn usage(&self) -> Usage {
        lock(&self.usage).clone()
    }

    /// Makes a read, unless the shard throttles it.
    pub(super) async fn read(
        &self,
        shard: ShardId,
        read: impl FnOnce() -> Result<Fetched, FailureKind>,
    ) -> Result<Fetched, FailureKind> {
        let _under_way = Arc::clone(&self.under_way);
        sleep(ONE_WAY).await;
        let answer = lock(&self.usage).serve(shard, Arc::strong_count(&self.under_way) - 1, read);
        let bytes = answer.as_ref().map_or(0, |fetched| fetched.records.bytes() as u64);
        sleep(ONE_WAY + time_for(bytes, LINE_BYTES_PER_SECOND)).await;
        answer
    }
}

impl Usage {
    fn serve(
        &mut self,
        shard: ShardId,
        under_way: usize,
        read: impl FnOnce() -> Result<Fetched, FailureKind>,
    ) -> Result<Fetched, FailureKind> {
        self.most_under_way = self.most_under_way.max(under_way);
        let (now, shard) = (Instant::now(), self.shards.entry(shard).or_default());
        shard.reads.retain(|at| now - *at < Duration::from_secs(1));
        if shard.reads.len() >= READS_PER_SECOND || shard.busy_until > Some(now) {
            self.throttled += 1;
            return Err(FailureKind::Throttled);
        }
        let fetched = read()?;
        let bytes = fetched.records.bytes() as u64;
        shard.reads.push_back(now);
        shard.busy_until = Some(now + time_for(bytes, BYTES_PER_SECOND));
        self.pages.extend((bytes > 0).then_some((now, bytes)));
        Ok(fetched)
    }
}

fn time_for(bytes: u64, per_second: u64) -> Duration {
    Duration::from_nanos(bytes * 1_000_000_000 / per_second)
}

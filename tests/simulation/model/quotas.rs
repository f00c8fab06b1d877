//! The quotas of a shard and the time that a read takes, as on AWS. No source says how AWS counts the bytes, so a test
//! may choose the [`Meter`].

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex},
};

use tokio::time::{Duration, Instant, sleep};

use crate::{client::kinesis::FetchedPage, error::service::FailureKind, types::id::ShardId, util::mutex::lock};

const READS_PER_SECOND: usize = 5;
pub(crate) const BYTES_PER_SECOND: u64 = 2 << 20;

/// Half of a round trip, unless a test sets another.
const ONE_WAY: Duration = Duration::from_millis(10);

/// How fast the response to one call arrives.
const LINE_BYTES_PER_SECOND: u64 = 50_000_000;

const SECOND: Duration = Duration::from_secs(1);

/// How a shard counts the bytes that are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Counting {
    /// A page makes the shard refuse reads for as long as its bytes take, from the arrival of the request on.
    PauseFromRequest,
    /// That pause begins when the response has arrived.
    PauseFromResponse,
    /// A token bucket that holds the bytes of a second, and may go into debt.
    Bucket,
    /// The pages of the last second. A larger page counts for as long as its bytes take.
    Window,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Meter {
    pub(crate) counting: Counting,
    pub(crate) bytes_per_second: u64,
}

impl Meter {
    /// Each way of counting, with 2 MiB and with 2 MB a second.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        let ways = [Counting::PauseFromRequest, Counting::PauseFromResponse, Counting::Bucket, Counting::Window];
        let with_rate = move |bytes_per_second| ways.map(|counting| Self { counting, bytes_per_second });
        [BYTES_PER_SECOND, 2_000_000].into_iter().flat_map(with_rate)
    }
}

impl Default for Meter {
    fn default() -> Self {
        Self { counting: Counting::PauseFromRequest, bytes_per_second: BYTES_PER_SECOND }
    }
}

/// The reads of the instances that share these quotas.
#[derive(Debug, Default)]
pub(crate) struct Quotas {
    meter: Meter,
    /// What each way takes beyond `ONE_WAY`.
    detour: Duration,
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
    /// The bytes of the pages in the window, and until when each counts.
    window: Vec<(u64, Instant)>,
}

impl ShardUsage {
    fn is_throttled(&mut self, meter: Meter, now: Instant) -> bool {
        self.reads.retain(|at| now - *at < SECOND);
        self.window.retain(|(_, until)| now < *until);
        let in_window: u64 = self.window.iter().map(|(bytes, _)| bytes).sum();
        self.reads.len() >= READS_PER_SECOND || self.busy_until > Some(now) || in_window >= meter.bytes_per_second
    }

    fn charge(&mut self, meter: Meter, bytes: u64, now: Instant) {
        self.reads.push_back(now);
        let time = time_for(bytes, meter.bytes_per_second);
        match meter.counting {
            Counting::PauseFromRequest => self.busy_until = Some(now + time),
            Counting::PauseFromResponse => self.busy_until = Some(now + way_back(bytes) + time),
            Counting::Bucket => {
                let full = now.checked_sub(SECOND).unwrap();
                self.busy_until = Some(self.busy_until.map_or(full, |until| until.max(full)) + time);
            }
            Counting::Window => self.window.push((bytes, now + time.max(SECOND))),
        }
    }
}

impl Quotas {
    pub(crate) fn with(meter: Meter) -> Self {
        Self { meter, ..Self::default() }
    }

    pub(crate) fn with_round_trip(time: Duration) -> Self {
        Self { detour: (time / 2).saturating_sub(ONE_WAY), ..Self::default() }
    }

    pub(crate) fn usage(&self) -> Usage {
        lock(&self.usage).clone()
    }

    /// Makes a read, unless the shard throttles it.
    pub(super) async fn read(
        &self,
        shard: ShardId,
        read: impl FnOnce() -> Result<FetchedPage, FailureKind>,
    ) -> Result<FetchedPage, FailureKind> {
        let _under_way = Arc::clone(&self.under_way);
        sleep(ONE_WAY + self.detour).await;
        let answer = lock(&self.usage).serve(self.meter, shard, Arc::strong_count(&self.under_way) - 1, read);
        let bytes = answer.as_ref().map_or(0, |fetched| fetched.records.bytes() as u64);
        sleep(way_back(bytes) + self.detour).await;
        answer
    }
}

impl Usage {
    fn serve(
        &mut self,
        meter: Meter,
        shard: ShardId,
        under_way: usize,
        read: impl FnOnce() -> Result<FetchedPage, FailureKind>,
    ) -> Result<FetchedPage, FailureKind> {
        self.most_under_way = self.most_under_way.max(under_way);
        let (now, shard) = (Instant::now(), self.shards.entry(shard).or_default());
        if shard.is_throttled(meter, now) {
            self.throttled += 1;
            return Err(FailureKind::Throttled);
        }
        let fetched = read()?;
        let bytes = fetched.records.bytes() as u64;
        shard.charge(meter, bytes, now);
        self.pages.extend((bytes > 0).then_some((now, bytes)));
        Ok(fetched)
    }
}

fn way_back(bytes: u64) -> Duration {
    ONE_WAY + time_for(bytes, LINE_BYTES_PER_SECOND)
}

fn time_for(bytes: u64, per_second: u64) -> Duration {
    Duration::from_nanos(bytes * 1_000_000_000 / per_second)
}

//! Looks at the consumer again and again.

use std::time::Duration;

use anyhow::Result;
use tokio::{
    sync::mpsc,
    time::{Instant, MissedTickBehavior, interval},
    try_join,
};

use super::{
    history::{History, Rates},
    traffic::Traffic,
};
use crate::{
    access::Access,
    consumer::Consumer,
    ending,
    holders::Holders,
    leases,
    lineage::Shard,
    report::{Moment, Row},
    stream::{Description, ProgressByShard, Searches, Stream},
};

/// How often the shards are listed.
const LIST_EVERY: Duration = Duration::from_secs(10);

/// The most reads of a shard in one measurement. The next one goes on from there.
const READS: u32 = 3;

/// After this time the iterators of the last measurement may have expired.
const SEARCHES_LAST: Duration = Duration::from_mins(3);

/// One look: the shards with their rates, or why the look failed.
pub(super) type Look = Result<Vec<(Row, Rates)>, String>;

pub(super) struct Watcher {
    stream: Stream,
    consumer: Consumer,
    description: Description,
    shards: Vec<Shard>,
    listed_at: Instant,
    holders: Holders,
    lag_every: Duration,
    progress: ProgressByShard,
    searches: Searches,
    measured_at: Option<Instant>,
    history: History,
    traffic: Traffic,
}

impl Watcher {
    /// Fails if the stream or the table cannot be used.
    pub(super) async fn new(access: &Access, lag_every: Duration) -> Result<Self> {
        let (stream, consumer) = (access.stream().await?, access.consumer().await?);
        let (description, shards, _) = try_join!(stream.describe(), stream.shards(), consumer.leases())?;
        Ok(Self {
            stream,
            consumer,
            description,
            shards,
            listed_at: Instant::now(),
            holders: Holders::default(),
            lag_every,
            progress: ProgressByShard::default(),
            searches: Searches::new(),
            measured_at: None,
            history: History::default(),
            traffic: Traffic::default(),
        })
    }

    /// Sends a look in each interval, until nobody wants it.
    pub(super) async fn run(mut self, every: Duration, looks: mpsc::Sender<Look>) {
        let mut ticks = interval(every.max(Duration::from_millis(100)));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let look = self.look().await.map_err(|error| ending::text(&error));
            if looks.send(look).await.is_err() {
                return;
            }
        }
    }

    async fn look(&mut self) -> Result<Vec<(Row, Rates)>> {
        if self.listed_at.elapsed() >= LIST_EVERY {
            self.shards = self.stream.shards().await?;
            self.listed_at = Instant::now();
        }
        let leases = self.consumer.leases().await?;
        self.holders.observe(&leases.rows, Instant::now());
        if self.measured_at.is_none_or(|at| at.elapsed() >= self.lag_every) {
            if self.measured_at.is_some_and(|at| at.elapsed() >= SEARCHES_LAST) {
                self.searches.clear();
            }
            let places = leases::places(&self.shards, &leases);
            self.progress = self.stream.progress(places, self.description.clock, READS, &mut self.searches).await;
            let now = Instant::now();
            self.measured_at = Some(now);
            self.history.enter(&self.progress, now);
            self.traffic.measure(&self.stream, &self.shards, self.description.clock.now(), self.lag_every).await;
        }
        let moment = Moment {
            shards: &self.shards,
            leases: &leases,
            holders: &self.holders,
            progress: &self.progress,
            now: Instant::now(),
            service_now: self.description.clock.now(),
        };
        let rated = |row: Row| {
            let rates = Rates { records: self.traffic.rate(&row.shard), ..self.history.rates(&row.shard) };
            (row, rates)
        };
        Ok(moment.rows().into_iter().map(rated).collect())
    }
}

//! Polls the consumer's leases, lag and traffic for the `top` screen.

use std::time::Duration;

use anyhow::Result;
use tokio::{
    sync::mpsc,
    time::{Instant, MissedTickBehavior, interval},
    try_join,
};

use super::{
    history::{LagHistory, Rates},
    traffic::Traffic,
};
use crate::{
    access::Access,
    cli_error,
    consumer::Consumer,
    leases,
    lineage::Shard,
    liveness::LivenessTracker,
    report::{ConsumerSnapshot, ShardRow},
    stream_client::{LagByShard, LagSearches, StreamClient, StreamInfo},
};

const LIST_INTERVAL: Duration = Duration::from_secs(10);

/// The maximum number of reads per shard in one lag measurement. The next measurement resumes the search.
const MAX_READS_PER_MEASUREMENT: u32 = 3;

/// The age at which saved lag searches are discarded, because their shard iterators may have expired.
const MAX_SEARCH_AGE: Duration = Duration::from_mins(3);

/// The result of one refresh: each shard's row and rates, or the error message.
pub(super) type ScreenUpdate = Result<Vec<(ShardRow, Rates)>, String>;

pub(super) struct Watcher {
    stream: StreamClient,
    consumer: Consumer,
    description: StreamInfo,
    is_for_kcl: bool,
    shards: Vec<Shard>,
    listed_at: Instant,
    tracker: LivenessTracker,
    lag_interval: Duration,
    lags: LagByShard,
    searches: LagSearches,
    measured_at: Option<Instant>,
    history: LagHistory,
    traffic: Traffic,
}

impl Watcher {
    /// Reads the stream and the lease table once, to fail early if either is unusable.
    pub(super) async fn new(access: &Access, lag_interval: Duration) -> Result<Self> {
        let (stream, consumer) = (access.stream().await?, access.consumer().await?);
        let (description, shards, _) = try_join!(stream.describe(), stream.shards(), consumer.leases())?;
        Ok(Self {
            stream,
            consumer,
            description,
            is_for_kcl: access.is_for_kcl(),
            shards,
            listed_at: Instant::now(),
            tracker: LivenessTracker::default(),
            lag_interval,
            lags: LagByShard::default(),
            searches: LagSearches::new(),
            measured_at: None,
            history: LagHistory::default(),
            traffic: Traffic::default(),
        })
    }

    pub(super) async fn run(mut self, period: Duration, updates: mpsc::Sender<ScreenUpdate>) {
        let mut ticks = interval(period.max(Duration::from_millis(100)));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let update = self.refresh().await.map_err(|error| cli_error::format_chain(&error));
            if updates.send(update).await.is_err() {
                return;
            }
        }
    }

    async fn refresh(&mut self) -> Result<Vec<(ShardRow, Rates)>> {
        if self.listed_at.elapsed() >= LIST_INTERVAL {
            self.shards = self.stream.shards().await?;
            self.listed_at = Instant::now();
        }
        let leases = self.consumer.leases().await?;
        self.tracker.observe(&leases.rows, Instant::now());
        if self.measured_at.is_none_or(|at| at.elapsed() >= self.lag_interval) {
            if self.measured_at.is_some_and(|at| at.elapsed() >= MAX_SEARCH_AGE) {
                self.searches.clear();
            }
            let checkpoints = leases::shard_checkpoints(&self.shards, &leases);
            self.lags = self
                .stream
                .measure_lags(checkpoints, self.description.clock, MAX_READS_PER_MEASUREMENT, &mut self.searches)
                .await;
            let now = Instant::now();
            self.measured_at = Some(now);
            self.history.record(&self.lags, now);
            self.traffic.measure(&self.stream, &self.shards, self.description.clock.now(), self.lag_interval).await;
        }
        let snapshot = ConsumerSnapshot {
            shards: &self.shards,
            leases: &leases,
            tracker: &self.tracker,
            lags: &self.lags,
            now: Instant::now(),
            service_now: self.description.clock.now(),
            retention: self.description.retention(self.is_for_kcl),
        };
        let with_rates = |row: ShardRow| {
            let rates = Rates { records: self.traffic.rate(&row.shard), ..self.history.rates(&row.shard) };
            (row, rates)
        };
        Ok(snapshot.rows().into_iter().map(with_rates).collect())
    }
}

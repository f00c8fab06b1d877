//! Reports the metrics of a broker and its clones.
//!
//! Each runtime that uses the broker gets a [`Collector`], and a task that runs the collector once a second. Shutting
//! down a runtime therefore stops only that runtime's lines.
//!
//! Reporting adds no cost per delivery, or per record sent to a sink. Each call to `publish` or `publish_all` registers
//! as a sender.

use std::{
    collections::HashMap,
    fmt,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use tokio::{
    runtime::{self, Handle},
    task::spawn_blocking,
    time::{Instant, interval_at, timeout},
};

use super::{
    CloudWatchMetrics,
    collector::{Collector, SubscriptionSnapshot, WatchedSender},
    metric_line,
    output::FLUSH_TIMEOUT,
    publish_tally::SenderSnapshot,
    schedule::{LineSchedule, ReportTrigger},
};
use crate::{
    error::KinesisError,
    util::{mutex::lock, truncate::truncate},
};

const TICK: Duration = Duration::from_secs(1);

/// Starts a collector on each runtime, and assigns subscriptions and senders to the collectors.
pub(crate) struct Reporter {
    metrics: CloudWatchMetrics,
    /// The collector of each runtime whose collector task is still alive.
    collectors: Mutex<HashMap<runtime::Id, Arc<Collector>>>,
}

impl Reporter {
    pub(crate) fn new(metrics: CloudWatchMetrics) -> Arc<Self> {
        Arc::new(Self { metrics, collectors: Mutex::default() })
    }

    /// Validates the settings, and starts the collector task on the current runtime unless it is already running.
    pub(crate) fn start(self: &Arc<Self>) -> Result<(), KinesisError> {
        self.local_collector().map(drop)
    }

    /// Registers a subscription with the current runtime's collector, which reports it until it ends. Warns if the
    /// consumer's name is not a valid CloudWatch dimension value.
    pub(crate) fn watch_subscription(self: &Arc<Self>, snapshot: SubscriptionSnapshot) {
        let stats = snapshot();
        if !metric_line::is_dimension_value(&stats.consumer) {
            tracing::warn!(
                stream = %stats.stream, consumer = ?truncate(&stats.consumer),
                "CloudWatch makes no metrics for this consumer: its name is a dimension, which must be printable ASCII \
                 and not blank. A renamed consumer has no checkpoints, so give it a start position"
            );
        }
        // `connect` has already validated the settings, so an error can be ignored here.
        if let Ok(collector) = self.local_collector() {
            collector.watch_subscription(snapshot, self.metrics.health_limits);
        }
    }

    /// Includes a sender (a sink, or a call to `publish` or `publish_all`) in the publishing metrics of the current
    /// runtime's collector, until the returned guard is dropped. Returns `None` outside a runtime, or if the settings
    /// are invalid, which `connect` reports.
    pub(crate) fn watch_sender(self: &Arc<Self>, stream: &Arc<str>, snapshot: SenderSnapshot) -> Option<WatchedSender> {
        Handle::try_current().ok()?;
        let collector = self.local_collector().ok()?;
        Some(collector.watch_sender(Arc::clone(stream), snapshot))
    }

    /// Queues the CloudWatch lines for publishing and the last lines of ended subscriptions, and waits up to
    /// `FLUSH_TIMEOUT` for them to be written. A broker calls this when it shuts down. The collectors keep running for
    /// its clones.
    pub(crate) async fn shutdown(self: Arc<Self>) {
        let collectors: Vec<_> = lock(&self.collectors).values().cloned().collect();
        for collector in collectors {
            collector.report(ReportTrigger::BrokerShutdown);
        }
        if let Ok(output) = self.metrics.output.clone() {
            // `flush` has its own timeout, but it may not start in time if the blocking pool is full.
            _ = timeout(FLUSH_TIMEOUT, spawn_blocking(move || output.flush())).await;
        }
    }

    /// Returns the current runtime's collector, which turns statistics into CloudWatch metric lines. The first call on
    /// a runtime creates the collector and spawns its task. Fails if the settings are invalid.
    fn local_collector(self: &Arc<Self>) -> Result<Arc<Collector>, KinesisError> {
        let output = self.metrics.checked_output()?;
        let runtime = Handle::current().id();
        let mut collectors = lock(&self.collectors);
        if let Some(collector) = collectors.get(&runtime) {
            return Ok(Arc::clone(collector));
        }
        let collector = Arc::new(Collector::new(Arc::clone(&self.metrics.namespace), output));
        collectors.insert(runtime, Arc::clone(&collector));
        // Unlock before spawning: a runtime that is shutting down drops the task immediately, and the task's destructor
        // takes this lock.
        drop(collectors);
        let task = CollectorTask { collector: Arc::clone(&collector), reporter: Arc::downgrade(self), runtime };
        tokio::spawn(task.run());
        Ok(collector)
    }
}

impl fmt::Debug for Reporter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.metrics.fmt(f)
    }
}

/// The task that drives a [`Collector`]. Its destructor writes the last lines, because when `main` returns, the runtime
/// drops its tasks without polling them again.
struct CollectorTask {
    collector: Arc<Collector>,
    reporter: Weak<Reporter>,
    runtime: runtime::Id,
}

impl CollectorTask {
    /// Runs the collector once a second for as long as it is needed, to queue the CloudWatch metric lines that are due.
    /// Also retries failed lines once a minute.
    async fn run(self) {
        // The interval catches up on missed ticks, so a busy runtime does not stretch the one-minute period.
        let mut ticks = interval_at(Instant::now() + TICK, TICK);
        // Retries need their own schedule, because a program that rarely publishes may write no new line for hours.
        let mut retries = LineSchedule::default();
        while self.is_needed() {
            ticks.tick().await;
            if retries.tick() {
                self.collector.retry_failed_lines();
            }
            self.collector.report(ReportTrigger::Tick);
        }
        // The destructor blocks until the last lines are written, so run it on the blocking pool.
        spawn_blocking(move || drop(self));
    }

    /// Returns whether the task must keep running: the reporter or a sender still holds the collector, or a
    /// subscription has outlived its broker.
    fn is_needed(&self) -> bool {
        Arc::strong_count(&self.collector) > 1 || self.collector.has_subscriptions()
    }
}

impl Drop for CollectorTask {
    /// Unregisters the runtime's collector, and blocks until its last metric lines are written or the flush times out.
    /// This happens in the destructor because a runtime that shuts down drops its tasks without polling them again.
    fn drop(&mut self) {
        if let Some(reporter) = self.reporter.upgrade() {
            lock(&reporter.collectors).remove(&self.runtime);
        }
        self.collector.report(ReportTrigger::CollectorDropped);
        self.collector.flush();
    }
}

//! The metrics of a broker and its clones. Each runtime that uses them gets a [`Collector`], and a task that runs the
//! collector once a second. So the end of a runtime ends only the lines of that runtime.
//!
//! A delivery or a record of a sink costs nothing more. Each call of `publish` or `publish_all` registers as a sender.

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
    /// The collectors whose tasks are alive.
    collectors: Mutex<HashMap<runtime::Id, Arc<Collector>>>,
}

impl Reporter {
    pub(crate) fn new(metrics: CloudWatchMetrics) -> Arc<Self> {
        Arc::new(Self { metrics, collectors: Mutex::default() })
    }

    /// Checks the settings, and starts the task of the current runtime unless it runs already.
    pub(crate) fn start(self: &Arc<Self>) -> Result<(), KinesisError> {
        self.local_collector().map(drop)
    }

    /// Reports a subscription of the current runtime until it ends.
    pub(crate) fn watch_subscription(self: &Arc<Self>, snapshot: SubscriptionSnapshot) {
        let stats = snapshot();
        if !metric_line::is_dimension_value(&stats.consumer) {
            tracing::warn!(
                stream = %stats.stream, consumer = ?truncate(&stats.consumer),
                "CloudWatch makes no metrics for this consumer: its name is a dimension, which must be printable ASCII \
                 and not blank. A renamed consumer has no checkpoints, so give it a start position"
            );
        }
        // `connect` has checked the settings.
        if let Ok(collector) = self.local_collector() {
            collector.watch_subscription(snapshot, self.metrics.health_limits);
        }
    }

    /// Reports a sender of the current runtime until the returned guard is dropped. None outside of a runtime, or if
    /// the settings are invalid, which `connect` reports.
    pub(crate) fn watch_sender(self: &Arc<Self>, stream: &Arc<str>, snapshot: SenderSnapshot) -> Option<WatchedSender> {
        Handle::try_current().ok()?;
        let collector = self.local_collector().ok()?;
        Some(collector.watch_sender(Arc::clone(stream), snapshot))
    }

    /// Writes the lines of publishing and of the subscriptions that have ended, and waits for them.
    pub(crate) async fn shutdown(self: Arc<Self>) {
        let collectors: Vec<_> = lock(&self.collectors).values().cloned().collect();
        for collector in collectors {
            collector.report(ReportTrigger::Shutdown);
        }
        if let Ok(output) = self.metrics.output.clone() {
            // The timeout applies if the blocking pool is full.
            _ = timeout(FLUSH_TIMEOUT, spawn_blocking(move || output.flush())).await;
        }
    }

    /// The collector of the current runtime. The first call on a runtime starts its task.
    fn local_collector(self: &Arc<Self>) -> Result<Arc<Collector>, KinesisError> {
        let output = self.metrics.checked_output()?;
        let runtime = Handle::current().id();
        let mut collectors = lock(&self.collectors);
        if let Some(collector) = collectors.get(&runtime) {
            return Ok(Arc::clone(collector));
        }
        let collector = Arc::new(Collector::new(Arc::clone(&self.metrics.namespace), output));
        collectors.insert(runtime, Arc::clone(&collector));
        // A runtime that is shutting down drops the task at once, and the task's destructor takes the lock.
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

/// When `main` returns, the runtime drops its tasks and polls none again. So the destructor writes the last lines.
struct CollectorTask {
    collector: Arc<Collector>,
    reporter: Weak<Reporter>,
    runtime: runtime::Id,
}

impl CollectorTask {
    async fn run(self) {
        // Missed ticks are made up for, so a busy runtime does not stretch the minutes.
        let mut ticks = interval_at(Instant::now() + TICK, TICK);
        // Failed lines need their own schedule, because a program that seldom publishes may write no line for hours.
        let mut retries = LineSchedule::default();
        while self.is_needed() {
            ticks.tick().await;
            if retries.tick() {
                self.collector.retry_failed_lines();
            }
            self.collector.report(ReportTrigger::Tick);
        }
        // The destructor blocks until the last lines are written.
        spawn_blocking(move || drop(self));
    }

    /// Whether the reporter or a sender still holds the collector, or a subscription has outlived its broker.
    fn is_needed(&self) -> bool {
        Arc::strong_count(&self.collector) > 1 || self.collector.has_subscriptions()
    }
}

impl Drop for CollectorTask {
    fn drop(&mut self) {
        if let Some(reporter) = self.reporter.upgrade() {
            lock(&reporter.collectors).remove(&self.runtime);
        }
        self.collector.report(ReportTrigger::Exit);
        self.collector.flush();
    }
}

//! Reports the metrics of a broker and its clones.
//!
//! One [`Collector`] holds the subscriptions and senders of all runtimes. Each runtime that uses the broker gets a task
//! that runs this collector, so the lines continue as long as any of these runtimes is driven.
//!
//! Reporting adds no cost per delivery, or per record sent to a sink. Each call to `publish` or `publish_all` registers
//! as a sender.

use std::{
    fmt,
    sync::{Arc, Weak},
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
    output::MAX_FLUSH_TIME,
    publish_tally::SenderSnapshot,
    runtimes::TICK,
    schedule::{LineSchedule, ReportTrigger},
};
use crate::{error::KinesisError, util::truncate::truncate};

/// Starts a collector task on each runtime, and registers subscriptions and senders with the collector.
pub(crate) struct Reporter {
    metrics: CloudWatchMetrics,
    /// `None` if the settings are invalid. Storing the error here would cost `Publisher` its `UnwindSafe`.
    collector: Option<Arc<Collector>>,
}

impl Reporter {
    pub(crate) fn new(metrics: CloudWatchMetrics) -> Arc<Self> {
        let new_collector = |output| Arc::new(Collector::new(Arc::clone(&metrics.namespace), output));
        Arc::new(Self { collector: metrics.checked_output().ok().map(new_collector), metrics })
    }

    /// Starts the collector task on the current runtime, on which a broker is connecting. Fails if the settings are
    /// invalid.
    pub(crate) fn start(self: &Arc<Self>) -> Result<(), KinesisError> {
        self.metrics.checked_output()?;
        let runtime = Handle::current().id();
        if let Some(collector) = self.running_collector(runtime) {
            collector.runtimes().on_connect(runtime);
        }
        Ok(())
    }

    /// Registers a subscription with the collector, which reports it until it ends. Warns if the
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
        let runtime = Handle::current().id();
        if let Some(collector) = self.running_collector(runtime) {
            collector.watch_subscription(snapshot, self.metrics.health_limits, runtime);
        }
    }

    /// Includes a sender (a sink, or a call to `publish` or `publish_all`) in the publishing metrics, until the
    /// returned guard is dropped. Returns `None` outside a runtime, or if the settings are invalid, which `connect`
    /// reports.
    pub(crate) fn watch_sender(self: &Arc<Self>, stream: &Arc<str>, snapshot: SenderSnapshot) -> Option<WatchedSender> {
        let runtime = Handle::try_current().ok()?.id();
        let collector = Arc::clone(self.running_collector(runtime)?);
        Some(collector.watch_sender(Arc::clone(stream), snapshot, runtime))
    }

    /// Queues the CloudWatch lines for publishing and the last lines of ended subscriptions, and waits a limited time
    /// for them to be written. A broker calls this when it shuts down. The collector keeps running for its clones.
    pub(crate) async fn shutdown(self: Arc<Self>) {
        if let Some(collector) = &self.collector {
            collector.report(ReportTrigger::Shutdown);
            let output = Arc::clone(&collector.output);
            // `flush` has its own timeout, but it may not start in time if the blocking pool is full.
            _ = timeout(MAX_FLUSH_TIME, spawn_blocking(move || output.flush())).await;
        }
    }

    /// Returns the collector, and spawns its task on `runtime`, the current runtime, unless it is already running
    /// there. Returns `None` if the settings are invalid.
    fn running_collector(self: &Arc<Self>, runtime: runtime::Id) -> Option<&Arc<Collector>> {
        let collector = self.collector.as_ref()?;
        // Unlock before spawning: a runtime that is shutting down drops the task immediately, and the task's destructor
        // takes this lock.
        let is_new = collector.runtimes().add(runtime);
        if is_new {
            let task = CollectorTask { collector: Arc::clone(collector), reporter: Arc::downgrade(self), runtime };
            tokio::spawn(task.run());
        }
        Some(collector)
    }
}

impl fmt::Debug for Reporter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.metrics.fmt(f)
    }
}

/// The task that drives the [`Collector`] on one runtime. Its destructor writes the last lines, because when `main`
/// returns, the runtime drops its tasks without polling them again.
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
            let scheduled_at = ticks.tick().await;
            if !self.collector.runtimes().claim_tick(self.runtime, scheduled_at, Instant::now()) {
                continue;
            }
            if retries.tick() {
                self.collector.output.retry_failed_lines();
            }
            self.collector.report(ReportTrigger::Tick);
        }
        // The destructor blocks until the last lines are written, so run it on the blocking pool.
        spawn_blocking(move || drop(self));
    }

    /// Returns whether the task must keep running: a broker still exists, or a subscription or a sender has outlived
    /// it.
    fn is_needed(&self) -> bool {
        self.reporter.strong_count() > 0 || self.collector.is_watching()
    }
}

impl Drop for CollectorTask {
    fn drop(&mut self) {
        self.collector.end_runtime(self.runtime);
    }
}

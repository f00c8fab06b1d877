//! The task that reads the statistics of a broker and its clones once a second.
//!
//! A delivery or a record of a sink costs nothing more. Each call of `publish` or `publish_all` registers as a sender.

use std::{fmt, sync::Arc, sync::Mutex, sync::Once};

use tokio::{task::spawn_blocking, time};

use super::tallies::{Occasion, PublishTally, Reading, SubscriptionTally};
use super::{CloudWatchMetrics, line::Line, output::FLUSH_LIMIT, output::Output};
use crate::{error::KinesisError, status::stats::SubscriptionStats, util::mutex::lock};

const TICK: time::Duration = time::Duration::from_secs(1);

type Snapshot = Box<dyn Fn() -> SubscriptionStats + Send>;

pub(crate) struct Reporter {
    metrics: CloudWatchMetrics,
    subscriptions: Mutex<Vec<(Snapshot, SubscriptionTally)>>,
    publishing: Mutex<PublishTally>,
    started: Once,
}

impl Reporter {
    pub(crate) fn new(metrics: CloudWatchMetrics) -> Arc<Self> {
        Arc::new(Self { metrics, subscriptions: Mutex::default(), publishing: Mutex::default(), started: Once::new() })
    }

    /// Checks the settings, and starts the task unless a clone of the broker has.
    pub(crate) fn start(self: &Arc<Self>) -> Result<(), KinesisError> {
        self.metrics.check()?;
        self.started.call_once(|| drop(tokio::spawn(Task(Arc::clone(self)).run())));
        Ok(())
    }

    pub(crate) fn watch_subscription(&self, snapshot: Snapshot) {
        lock(&self.subscriptions).push((snapshot, SubscriptionTally::default()));
    }

    pub(crate) fn watch_sender(self: &Arc<Self>, stream: &Arc<str>, reading: Reading) -> WatchedSender {
        let key = lock(&self.publishing).senders.insert((Arc::clone(stream), reading, 0));
        WatchedSender { reporter: Arc::clone(self), key, stored: 0 }
    }

    /// Writes the lines of publishing and of the subscriptions that have ended, and waits for them.
    pub(crate) async fn shutdown(self: Arc<Self>) {
        self.report(Occasion::Shutdown);
        // The timeout applies if the blocking pool is full.
        _ = time::timeout(FLUSH_LIMIT, spawn_blocking(move || self.metrics.output.iter().for_each(Output::flush)))
            .await;
    }

    fn report(&self, occasion: Occasion) {
        let Ok(output) = &*self.metrics.output else { return };
        let now = crate::util::clock::wall_millis(time::Instant::now());
        let write = |line: Line<'_>| output.send(line.encode(&self.metrics.namespace, now));
        lock(&self.subscriptions).retain_mut(|(snapshot, tally)| tally.note(snapshot(), occasion, write));
        lock(&self.publishing).note(occasion, write);
    }
}

impl fmt::Debug for Reporter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.metrics.fmt(f)
    }
}

/// Keeps a sender in the lines until it is dropped.
pub(crate) struct WatchedSender {
    reporter: Arc<Reporter>,
    key: usize,
    /// The records that were stored although the reading still has them in flight.
    pub(crate) stored: u64,
}

impl Drop for WatchedSender {
    fn drop(&mut self) {
        lock(&self.reporter.publishing).end(self.key, self.stored);
    }
}

/// When `main` returns, the runtime drops its tasks and polls none again. So the destructor writes the last lines.
struct Task(Arc<Reporter>);

impl Task {
    async fn run(self) {
        // Missed ticks are made up for, so a busy runtime does not stretch the minutes.
        let mut ticks = time::interval_at(time::Instant::now() + TICK, TICK);
        // A subscription can outlive its broker and its connection.
        while Arc::strong_count(&self.0) > 1 || !lock(&self.0.subscriptions).is_empty() {
            ticks.tick().await;
            self.0.report(Occasion::Tick);
        }
        spawn_blocking(move || drop(self));
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.report(Occasion::Exit);
        self.0.metrics.output.iter().for_each(Output::flush);
    }
}

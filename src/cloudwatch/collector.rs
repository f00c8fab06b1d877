//! The subscriptions and senders whose lines one task writes.

use std::sync::{Arc, Mutex};

use tokio::time::Instant;

use super::{
    metric_line::MetricLine,
    output::Output,
    publish_tally::{PublishTally, SenderKey, SenderSnapshot},
    schedule::ReportTrigger,
    subscription_tally::SubscriptionTally,
};
use crate::{
    status::{health::HealthLimits, stats::SubscriptionStats},
    util::{clock::wall_millis, mutex::lock},
};

/// Takes a snapshot of a subscription.
pub(super) type SubscriptionSnapshot = Box<dyn Fn() -> SubscriptionStats + Send>;

struct WatchedSubscription {
    snapshot: SubscriptionSnapshot,
    tally: SubscriptionTally,
}

/// Takes snapshots of subscriptions and senders, and sends their lines to the output.
pub(super) struct Collector {
    namespace: Arc<str>,
    output: Arc<Output>,
    subscriptions: Mutex<Vec<WatchedSubscription>>,
    publishing: Mutex<PublishTally>,
}

impl Collector {
    pub(super) fn new(namespace: Arc<str>, output: Arc<Output>) -> Self {
        Self { namespace, output, subscriptions: Mutex::default(), publishing: Mutex::default() }
    }

    /// Reports a subscription from now until it ends.
    pub(super) fn watch_subscription(&self, snapshot: SubscriptionSnapshot, limits: HealthLimits) {
        let mut tally = SubscriptionTally::new(limits);
        if let Some(line) = tally.record(snapshot(), ReportTrigger::Start) {
            self.send(line);
        }
        if !tally.has_ended() {
            lock(&self.subscriptions).push(WatchedSubscription { snapshot, tally });
        }
    }

    pub(super) fn has_subscriptions(&self) -> bool {
        !lock(&self.subscriptions).is_empty()
    }

    /// Reports a sender until the returned guard is dropped.
    pub(super) fn watch_sender(self: Arc<Self>, stream: Arc<str>, snapshot: SenderSnapshot) -> WatchedSender {
        let key = lock(&self.publishing).add_sender(stream, snapshot);
        WatchedSender { collector: self, key, stored: 0 }
    }

    /// Takes the snapshots, and queues the lines that are due.
    pub(super) fn report(&self, trigger: ReportTrigger) {
        lock(&self.subscriptions).retain_mut(|subscription| {
            let stats = (subscription.snapshot)();
            if let Some(line) = subscription.tally.record(stats, trigger) {
                self.send(line);
            }
            !subscription.tally.has_ended()
        });
        for line in lock(&self.publishing).take_lines(trigger) {
            self.send(line);
        }
    }

    fn send(&self, line: MetricLine) {
        self.output.send(line.encode(&self.namespace, wall_millis(Instant::now())));
    }

    /// Makes the output repeat the lines whose writes have failed.
    pub(super) fn retry_failed_lines(&self) {
        self.output.retry_failed_lines();
    }

    /// Blocks until the queued lines are written, or the flush times out.
    pub(super) fn flush(&self) {
        self.output.flush();
    }
}

/// Keeps a sender in the lines until it is dropped.
pub(crate) struct WatchedSender {
    collector: Arc<Collector>,
    key: SenderKey,
    /// The records that were stored although the sender's snapshot still has them in flight.
    pub(crate) stored: u64,
}

impl Drop for WatchedSender {
    fn drop(&mut self) {
        lock(&self.collector.publishing).remove_sender(self.key, self.stored);
    }
}

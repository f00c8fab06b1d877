//! Collects the metrics of the subscriptions and senders on one runtime.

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

/// A function that takes a snapshot of a subscription's statistics.
pub(super) type SubscriptionSnapshot = Box<dyn Fn() -> SubscriptionStats + Send>;

struct WatchedSubscription {
    snapshot: SubscriptionSnapshot,
    tally: SubscriptionTally,
}

/// Takes snapshots of subscriptions and senders, and sends their metric lines to the output.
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

    /// Writes the first line for a subscription, and registers the subscription for periodic reports until it ends.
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

    /// Includes a sender in the publishing metrics of `stream` until the returned guard is dropped.
    pub(super) fn watch_sender(self: Arc<Self>, stream: Arc<str>, snapshot: SenderSnapshot) -> WatchedSender {
        let key = lock(&self.publishing).add_sender(stream, snapshot);
        WatchedSender { collector: self, key, stored: 0 }
    }

    /// Takes a snapshot of each subscription, and queues the CloudWatch metric lines for subscriptions and publishing
    /// that are due for `trigger`. Unregisters the subscriptions that have ended. This runs once a second, when a
    /// broker shuts down, and when the collector's task is dropped.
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

    /// Encodes `line` with the namespace and the current wall-clock time, and queues it for writing.
    fn send(&self, line: MetricLine) {
        self.output.send(line.encode(&self.namespace, wall_millis(Instant::now())));
    }

    /// Queues a retry of the lines whose writes have failed.
    pub(super) fn retry_failed_lines(&self) {
        self.output.retry_failed_lines();
    }

    /// Blocks until the queued lines are written, or the flush times out.
    pub(super) fn flush(&self) {
        self.output.flush();
    }
}

/// A guard that keeps a sender in the publishing metrics. Dropping it counts the sender's in-flight records as failed,
/// except for `stored` records.
pub(crate) struct WatchedSender {
    collector: Arc<Collector>,
    key: SenderKey,
    /// The number of records that were published successfully, although the sender's snapshot still counts them as in
    /// flight.
    pub(crate) stored: u64,
}

impl Drop for WatchedSender {
    fn drop(&mut self) {
        lock(&self.collector.publishing).remove_sender(self.key, self.stored);
    }
}

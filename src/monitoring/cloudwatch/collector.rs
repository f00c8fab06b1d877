//! Collects the metrics of the subscriptions and senders of a broker and its clones, on all runtimes.

use std::sync::{Arc, Mutex, MutexGuard};

use tokio::{runtime, time::Instant};

use super::{
    metric_line::MetricLine,
    output::Output,
    publish_tally::{PublishTally, SenderKey, SenderSnapshot},
    runtimes::Runtimes,
    schedule::ReportTrigger,
    subscription_tally::{SubscriptionTally, start_line},
};
use crate::{
    monitoring::status::{health::HealthLimits, stats::SubscriptionStats},
    util::{clock::wall_millis, mutex::lock},
};

/// A function that takes a snapshot of a subscription's statistics.
pub(super) type SubscriptionSnapshot = Box<dyn Fn() -> SubscriptionStats + Send>;

struct WatchedSubscription {
    snapshot: SubscriptionSnapshot,
    tally: SubscriptionTally,
    /// The runtime on which the subscription started, and with which it ends.
    runtime: runtime::Id,
}

/// Takes snapshots of subscriptions and senders, and sends their metric lines to the output.
pub(super) struct Collector {
    namespace: Arc<str>,
    pub(super) output: Arc<Output>,
    subscriptions: Mutex<Vec<WatchedSubscription>>,
    publishing: Mutex<PublishTally>,
    /// Lock this last, if `publishing` is locked too.
    runtimes: Mutex<Runtimes>,
}

impl Collector {
    pub(super) fn new(namespace: Arc<str>, output: Arc<Output>) -> Self {
        Self {
            namespace,
            output,
            subscriptions: Mutex::default(),
            publishing: Mutex::default(),
            runtimes: Mutex::default(),
        }
    }

    pub(super) fn runtimes(&self) -> MutexGuard<'_, Runtimes> {
        lock(&self.runtimes)
    }

    /// Writes the start line of a subscription, and registers the subscription for periodic reports until it ends.
    pub(super) fn watch_subscription(
        &self,
        snapshot: SubscriptionSnapshot,
        limits: HealthLimits,
        runtime: runtime::Id,
    ) {
        self.output.send_start_line(self.encode(start_line(&snapshot())));
        let tally = SubscriptionTally::new(limits);
        lock(&self.subscriptions).push(WatchedSubscription { snapshot, tally, runtime });
    }

    /// Includes a sender in the publishing metrics of `stream` until the returned guard is dropped.
    pub(super) fn watch_sender(
        self: Arc<Self>,
        stream: Arc<str>,
        snapshot: SenderSnapshot,
        runtime: runtime::Id,
    ) -> WatchedSender {
        let key = lock(&self.publishing).add_sender(stream, snapshot, runtime);
        WatchedSender { collector: self, key, stored: 0 }
    }

    /// Returns whether any subscription or sender is registered.
    pub(super) fn is_watching(&self) -> bool {
        let has_subscriptions = !lock(&self.subscriptions).is_empty();
        has_subscriptions || lock(&self.publishing).has_senders()
    }

    /// Queues the lines for subscriptions and publishing that are due for `trigger`. This runs once a second, and when
    /// a broker shuts down.
    pub(super) fn report(&self, trigger: ReportTrigger) {
        self.report_subscriptions(|_| trigger);
        self.report_publishing(trigger);
    }

    /// Unregisters a runtime whose task has ended, and queues the last lines that this task is responsible for. If
    /// there can be any, blocks until they are written or the flush times out.
    pub(super) fn end_runtime(&self, ended: runtime::Id) {
        let reports_publishing = self.runtimes().remove(ended);
        let has_subscriptions = lock(&self.subscriptions).iter().any(|subscription| subscription.runtime == ended);
        if !reports_publishing && !has_subscriptions {
            return;
        }
        let is_main = self.runtimes().is_main(ended);
        let for_others = if is_main { ReportTrigger::MainRuntimeEnded } else { ReportTrigger::Shutdown };
        self.report_subscriptions(|runtime| if runtime == ended { ReportTrigger::TaskDropped } else { for_others });
        if reports_publishing {
            self.report_publishing(if is_main { ReportTrigger::MainRuntimeEnded } else { ReportTrigger::TaskDropped });
        }
        self.output.flush();
    }

    /// Takes a snapshot of each subscription, and queues its line if one is due for the trigger of its runtime.
    /// Unregisters the subscriptions that have ended.
    fn report_subscriptions(&self, trigger_for: impl Fn(runtime::Id) -> ReportTrigger) {
        lock(&self.subscriptions).retain_mut(|subscription| {
            let stats = (subscription.snapshot)();
            if let Some(line) = subscription.tally.record(stats, trigger_for(subscription.runtime)) {
                self.output.send(self.encode(line));
            }
            !subscription.tally.has_ended()
        });
    }

    fn report_publishing(&self, trigger: ReportTrigger) {
        for line in lock(&self.publishing).take_lines(trigger, |runtime| self.runtimes().is_running(runtime)) {
            self.output.send(self.encode(line));
        }
    }

    /// Encodes `line` with the namespace and the current wall-clock time.
    fn encode(&self, line: MetricLine) -> String {
        line.encode(&self.namespace, wall_millis(Instant::now()))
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

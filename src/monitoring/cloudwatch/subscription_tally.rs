//! Turns a subscription's snapshots into metric lines.

use std::mem;

use super::{
    metric_line::MetricLine,
    schedule::{LineSchedule, ReportTrigger},
};
use crate::monitoring::status::{
    counter_deltas::{ShardCounterDeltas, is_held},
    health::{Health, HealthLimits},
    stats::{SubscriptionState, SubscriptionStats},
};

/// Returns the line that a subscription writes as it starts, before its first record can crash the process.
///
/// `Starts` is its only metric. Nothing is leased or read yet, so other values would distort their metrics' statistics,
/// and would hide from an alarm on missing data that the process never gets any further.
pub(super) fn start_line(stats: &SubscriptionStats) -> MetricLine {
    subscription_line(stats).count("Starts", 1)
}

/// Returns a line without metrics that identifies the subscription.
fn subscription_line(stats: &SubscriptionStats) -> MetricLine {
    MetricLine::default()
        .dimension("stream", &stats.stream)
        .dimension("consumer", &stats.consumer)
        .text("owner", &stats.owner)
}

/// Accumulates a subscription's counts between two metric lines.
#[derive(Default)]
pub(super) struct SubscriptionTally {
    health_limits: HealthLimits,
    schedule: LineSchedule,
    /// The increase in the `acked` and `spent` counters since the previous line.
    deltas: ShardCounterDeltas<2>,
    /// The subscription's totals at the previous line.
    reported: EventTotals,
    /// The last snapshot taken while the subscription was running. Later lines use it, because closing clears the lags
    /// and the stall, which would hide a restart loop.
    last_running: Option<SubscriptionStats>,
    has_ended: bool,
}

#[derive(Clone, Copy, Default)]
struct EventTotals {
    losses: u64,
    leases_given_up: u64,
}

impl SubscriptionTally {
    /// Creates an empty `SubscriptionTally`, which accumulates one subscription's counts between CloudWatch metric
    /// lines. `health_limits` determine when a line reports the subscription as stalled.
    pub(super) fn new(health_limits: HealthLimits) -> Self {
        Self { health_limits, ..Self::default() }
    }

    /// Returns whether the subscription's final line has been produced.
    pub(super) fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Adds a snapshot to the counts. Returns a CloudWatch metric line if one is due for `trigger`, or if the
    /// subscription has ended. A line is due within 5 s, and then once a minute. [`ReportTrigger::TaskDropped`] counts
    /// as the end of the subscription.
    pub(super) fn record(&mut self, stats: SubscriptionStats, trigger: ReportTrigger) -> Option<MetricLine> {
        self.deltas.add(&stats, |shard| [shard.acked, shard.spent]);
        self.has_ended = trigger == ReportTrigger::TaskDropped || stats.state == SubscriptionState::Ended;
        let is_due = match trigger {
            ReportTrigger::Tick => self.schedule.tick(),
            ReportTrigger::MainRuntimeEnded => true,
            ReportTrigger::Shutdown | ReportTrigger::TaskDropped => false,
        };
        let line = (is_due || self.has_ended).then(|| self.take_line(&stats));
        if stats.state == SubscriptionState::Running {
            self.last_running = Some(stats);
        }
        line
    }

    /// Builds a line from `stats` and the counts since the previous line, and resets those counts.
    ///
    /// Once the subscription is closing, the lags and the health come from the last snapshot in which it was running.
    fn take_line(&mut self, stats: &SubscriptionStats) -> MetricLine {
        let totals = EventTotals { losses: stats.errors.loss, leases_given_up: stats.leases.given_up };
        let previous = mem::replace(&mut self.reported, totals);
        let [acked, spent] = self.deltas.take();

        let running = match &self.last_running {
            Some(last_running) if stats.state != SubscriptionState::Running => last_running,
            _ => stats,
        };
        let mut health = running.health_within(&self.health_limits);
        let is_stalled = matches!(health, Health::Stalled(_) | Health::Denied { .. });
        if self.has_ended && !is_stalled {
            health = Health::Ended;
        }
        // An unreadable shard moves from instance to instance, so it may be stalled on none of them when they write
        // their lines. Count a lease that was given up as a stall too.
        let cannot_read = totals.leases_given_up > previous.leases_given_up;
        let held: Vec<_> = running.shards.iter().filter(|shard| is_held(shard, &stats.owner)).collect();
        let leases = if self.has_ended { 0 } else { held.len() as u64 };

        subscription_line(stats)
            .count("Stalled", u64::from(is_stalled || cannot_read))
            .count("Leases", leases)
            .count("Losses", totals.losses - previous.losses)
            .count("GivenUp", spent)
            .count("Acked", acked)
            .count("Starts", 0)
            .seconds("Lag", held.iter().filter_map(|shard| shard.behind).max())
            .seconds("WorkLag", held.iter().filter_map(|shard| shard.work_lag).max())
            .text("health", &health.to_string())
    }
}

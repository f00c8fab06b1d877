//! Exports a subscription's statistics through the [`metrics`] facade. Requires the `metrics` feature.
//!
//! **A task takes a snapshot once a second** and updates the counters and gauges from it, so delivering and settling a
//! record costs the same with and without the feature. Only call latencies are recorded where they are measured
//! (`metering.rs`).
//!
//! **The recorder is looked up when the subscription starts,** so it must be installed before then.
//!
//! **When this instance stops holding a shard, the shard's gauges are set to 0** and are not updated again, because the
//! facade cannot remove a gauge. An exporter with an idle timeout then drops them. Counters have no shard label, so
//! their number does not grow with resharding.

use std::{collections::BTreeMap, mem, sync::Arc, time::Duration};

use tokio::{select, time::sleep};

use crate::{
    engine::state::{context::SubscriptionContext, shard::Shards, snapshot::snapshot},
    monitoring::status::{
        counter_deltas::{ShardCounterDeltas, is_held},
        metering::{READ_SECONDS, STORE_CALL_SECONDS},
        recorders::{Counter, Gauge, MetricKind as Kind, Series, Unit, describe},
        stats::{ShardStats, SubscriptionState, SubscriptionStats},
    },
    types::id::ShardId,
};

/// How often the statistics are exported.
const EXPORT_INTERVAL: Duration = Duration::from_secs(1);

/// A metric name or label value, and a function that reads the metric's value from the statistics `S`.
type MetricGetter<S, V> = (&'static str, fn(&S) -> V);

/// The counters that are sums over all shards.
const SHARD_TOTALS: [MetricGetter<ShardStats, u64>; 16] = [
    ("kinesis_consumer_records_total", |shard| shard.records),
    ("kinesis_consumer_bytes_total", |shard| shard.bytes),
    ("kinesis_consumer_acked_total", |shard| shard.acked),
    ("kinesis_consumer_given_back_total", |shard| shard.given_back),
    ("kinesis_consumer_redeliveries_total", |shard| shard.redeliveries),
    ("kinesis_consumer_spent_total", |shard| shard.spent),
    ("kinesis_consumer_rejected_total", |shard| shard.rejected),
    ("kinesis_consumer_dead_letters_total", |shard| shard.dead_letters),
    ("kinesis_consumer_too_old_total", |shard| shard.too_old),
    ("kinesis_consumer_foreign_hash_keys_total", |shard| shard.foreign_hash_keys),
    ("kinesis_consumer_batches_total", |shard| shard.batches),
    ("kinesis_consumer_halvings_total", |shard| shard.halvings),
    ("kinesis_consumer_overloaded_total", |shard| shard.overloaded),
    ("kinesis_consumer_reads_total", |shard| shard.reads),
    ("kinesis_consumer_throttles_total", |shard| shard.throttles),
    ("kinesis_consumer_expired_iterators_total", |shard| shard.expired_iterators),
];

const BUSY_SECONDS: &str = "kinesis_consumer_busy_seconds_total";
const SATURATED_SECONDS: &str = "kinesis_consumer_saturated_seconds_total";

/// The counters that measure time. They count whole seconds, because the facade's counters are integers.
const TIME_COUNTERS: [MetricGetter<SubscriptionStats, u64>; 2] =
    [(BUSY_SECONDS, |stats| stats.busy_time.as_secs()), (SATURATED_SECONDS, |stats| stats.saturated_time.as_secs())];

const ERRORS: &str = "kinesis_consumer_errors_total";
const ERROR_CLASSES: [MetricGetter<SubscriptionStats, u64>; 5] = [
    ("transient", |stats| stats.errors.transient),
    ("loss", |stats| stats.errors.loss),
    ("lasting", |stats| stats.errors.lasting),
    ("record", |stats| stats.errors.record),
    ("fatal", |stats| stats.errors.fatal),
];

const LEASE_CHANGES: &str = "kinesis_consumer_lease_changes_total";
const LEASE_CHANGE_KINDS: [MetricGetter<SubscriptionStats, u64>; 4] = [
    ("taken", |stats| stats.leases.taken),
    ("handed_over", |stats| stats.leases.handed_over),
    ("lost", |stats| stats.leases.lost),
    ("given_up", |stats| stats.leases.given_up),
];

/// The gauges of each shard that this instance holds.
const SHARD_GAUGES: [MetricGetter<ShardStats, Option<f64>>; 5] = [
    ("kinesis_consumer_lag_seconds", |shard| shard.behind.map(|behind| behind.as_secs_f64())),
    ("kinesis_consumer_work_lag_seconds", |shard| shard.work_lag.map(|lag| lag.as_secs_f64())),
    ("kinesis_consumer_unanswered_seconds", |shard| Some(shard.unanswered.unwrap_or_default().as_secs_f64())),
    ("kinesis_consumer_oldest_unsettled_seconds", |shard| {
        Some(shard.oldest.as_ref().map_or(0.0, |(_, age)| age.as_secs_f64()))
    }),
    ("kinesis_consumer_in_flight", |shard| Some(gauge_value(shard.in_flight))),
];

const REJECTION_RUN: &str = "kinesis_consumer_rejection_run";

/// The gauges for the subscription as a whole.
const GAUGES: [MetricGetter<SubscriptionStats, f64>; 7] = [
    ("kinesis_consumer_sink_failing_seconds", |stats| {
        stats.sink_failure.as_ref().map_or(0.0, |failure| failure.lasted.as_secs_f64())
    }),
    (REJECTION_RUN, |stats| {
        let longest = stats.shards.iter().map(|shard| shard.rejection_run).max().unwrap_or_default();
        gauge_value(usize::try_from(longest).unwrap_or(usize::MAX))
    }),
    ("kinesis_consumer_leases_held", |stats| {
        gauge_value(stats.shards.iter().filter(|shard| is_held(shard, &stats.owner)).count())
    }),
    ("kinesis_consumer_unowned_shards", |stats| gauge_value(stats.unowned)),
    ("kinesis_consumer_held_bytes", |stats| gauge_value(stats.bytes_held)),
    ("kinesis_consumer_kept_bytes", |stats| gauge_value(stats.bytes_kept)),
    ("kinesis_consumer_failing_seconds", |stats| {
        stats.failing.iter().map(|failure| failure.lasted).max().unwrap_or_default().as_secs_f64()
    }),
];

const HEALTH: &str = "kinesis_consumer_health";
const HEALTH_LABELS: [&str; 6] = ["ok", "behind", "stalled", "denied", "ended", "paused"];

/// Every metric: its name, kind, unit and description. `docs/monitoring.md` has the same list.
const METRICS: &[(&str, Kind, Unit, &str)] = &[
    ("kinesis_consumer_records_total", Kind::Counter, Unit::Count, "Records read."),
    ("kinesis_consumer_bytes_total", Kind::Counter, Unit::Bytes, "Data and partition keys of the records read."),
    ("kinesis_consumer_acked_total", Kind::Counter, Unit::Count, "Deliveries acknowledged."),
    ("kinesis_consumer_given_back_total", Kind::Counter, Unit::Count, "Deliveries given back by a nack or a drop."),
    ("kinesis_consumer_redeliveries_total", Kind::Counter, Unit::Count, "Redeliveries."),
    ("kinesis_consumer_spent_total", Kind::Counter, Unit::Count, "Records that used up their attempts."),
    ("kinesis_consumer_rejected_total", Kind::Counter, Unit::Count, "Records that the consumer rejected."),
    ("kinesis_consumer_dead_letters_total", Kind::Counter, Unit::Count, "Dead letters written."),
    ("kinesis_consumer_too_old_total", Kind::Counter, Unit::Count, "Records that were too old to be delivered."),
    (
        "kinesis_consumer_foreign_hash_keys_total",
        Kind::Counter,
        Unit::Count,
        "User records that were discarded because they belong to another shard.",
    ),
    ("kinesis_consumer_batches_total", Kind::Counter, Unit::Count, "Batches given to a handler."),
    ("kinesis_consumer_halvings_total", Kind::Counter, Unit::Count, "Batches halved because their handler failed."),
    ("kinesis_consumer_overloaded_total", Kind::Counter, Unit::Count, "Refusals of items by an overloaded sink."),
    ("kinesis_consumer_reads_total", Kind::Counter, Unit::Count, "GetRecords calls that were answered."),
    ("kinesis_consumer_throttles_total", Kind::Counter, Unit::Count, "Calls of readers that the service throttled."),
    ("kinesis_consumer_expired_iterators_total", Kind::Counter, Unit::Count, "Reads whose iterator had expired."),
    (BUSY_SECONDS, Kind::Counter, Unit::Seconds, "Time that the task of the pipeline has spent computing."),
    (SATURATED_SECONDS, Kind::Counter, Unit::Seconds, "Time for which a step has run all the calls that it may."),
    (ERRORS, Kind::Counter, Unit::Count, "Errors by class."),
    (LEASE_CHANGES, Kind::Counter, Unit::Count, "Leases taken, handed over on request, lost, and given up."),
    ("kinesis_consumer_lag_seconds", Kind::Gauge, Unit::Seconds, "How far reading is behind the tip of a shard."),
    (
        "kinesis_consumer_work_lag_seconds",
        Kind::Gauge,
        Unit::Seconds,
        "Time since the oldest unsettled record arrived.",
    ),
    ("kinesis_consumer_unanswered_seconds", Kind::Gauge, Unit::Seconds, "How long reads had no answer."),
    ("kinesis_consumer_oldest_unsettled_seconds", Kind::Gauge, Unit::Seconds, "Age of the oldest unsettled delivery."),
    ("kinesis_consumer_in_flight", Kind::Gauge, Unit::Count, "Unsettled deliveries."),
    ("kinesis_consumer_leases_held", Kind::Gauge, Unit::Count, "Leases that this instance holds."),
    ("kinesis_consumer_unowned_shards", Kind::Gauge, Unit::Count, "Shards without room on any instance."),
    ("kinesis_consumer_held_bytes", Kind::Gauge, Unit::Bytes, "Bytes read and not yet delivered."),
    (
        "kinesis_consumer_kept_bytes",
        Kind::Gauge,
        Unit::Bytes,
        "Bytes of delivered pages of which the program keeps a record.",
    ),
    (
        "kinesis_consumer_failing_seconds",
        Kind::Gauge,
        Unit::Seconds,
        "How long work on leases, listings or dead letters has failed.",
    ),
    ("kinesis_consumer_sink_failing_seconds", Kind::Gauge, Unit::Seconds, "How long the sink has failed every record."),
    (REJECTION_RUN, Kind::Gauge, Unit::Count, "Records in the longest current run of rejections of a shard."),
    (HEALTH, Kind::Gauge, Unit::Count, "1 for the word that health() returns, 0 for the others."),
    (STORE_CALL_SECONDS, Kind::Histogram, Unit::Seconds, "Time of a call on the lease store."),
    (READ_SECONDS, Kind::Histogram, Unit::Seconds, "Time of one GetRecords call."),
];

/// Spawns the task that exports the statistics every `EXPORT_INTERVAL`. When the subscription ends, the task exports a
/// final snapshot and exits.
pub(crate) fn start(context: &Arc<SubscriptionContext>, shards: &Arc<Shards>) {
    let (context, shards) = (Arc::clone(context), Arc::clone(shards));
    let mut exporter = Exporter::new(&context.stream, &context.consumer);
    tokio::spawn(async move {
        loop {
            let is_over = select! {
                biased;
                _ = context.lifecycle.wait_over() => true,
                () = sleep(EXPORT_INTERVAL) => false,
            };
            exporter.export(&snapshot(&context, &shards));
            if is_over {
                return;
            }
        }
    });
}

/// A counter that follows one count of the subscription as a whole.
struct SubscriptionCounter {
    counter: Counter,
    read: fn(&SubscriptionStats) -> u64,
    exported: u64,
}

/// Turns snapshots into metrics.
struct Exporter {
    labels: [(&'static str, Arc<str>); 2],
    totals: [Counter; SHARD_TOTALS.len()],
    counters: Vec<SubscriptionCounter>,
    gauges: [Gauge; GAUGES.len()],
    health: [Gauge; HEALTH_LABELS.len()],
    /// The gauges of each shard that this instance holds.
    held_gauges: BTreeMap<ShardId, [Gauge; SHARD_GAUGES.len()]>,
    deltas: ShardCounterDeltas<{ SHARD_TOTALS.len() }>,
}

impl Exporter {
    /// Describes the metrics to the recorder, and registers the subscription's counters and gauges.
    fn new(stream: &Arc<str>, consumer: &Arc<str>) -> Self {
        describe(METRICS);
        let labels = [("stream", Arc::clone(stream)), ("consumer", Arc::clone(consumer))];
        let with = |name, key, value| Series::new(name, &labels, &[(key, value)]);
        let counter = |series: Series, read| SubscriptionCounter { counter: series.counter(), read, exported: 0 };
        let totals = SHARD_TOTALS.map(|(name, _)| Series::new(name, &labels, &[]).counter());
        let times = TIME_COUNTERS.map(|(name, read)| counter(Series::new(name, &labels, &[]), read));
        let errors = ERROR_CLASSES.map(|(class, read)| counter(with(ERRORS, "class", class), read));
        let lease_changes = LEASE_CHANGE_KINDS.map(|(kind, read)| counter(with(LEASE_CHANGES, "change", kind), read));
        Self {
            totals,
            counters: times.into_iter().chain(errors).chain(lease_changes).collect(),
            gauges: GAUGES.map(|(name, _)| Series::new(name, &labels, &[]).gauge()),
            health: HEALTH_LABELS.map(|label| with(HEALTH, "health", label).gauge()),
            held_gauges: BTreeMap::new(),
            deltas: ShardCounterDeltas::default(),
            labels,
        }
    }

    /// Exports one snapshot: increments each counter by its increase since the previous snapshot, and sets the gauges.
    fn export(&mut self, stats: &SubscriptionStats) {
        self.deltas.add(stats, |shard| SHARD_TOTALS.map(|(_, read)| read(shard)));
        for (counter, delta) in self.totals.iter().zip(self.deltas.take()) {
            counter.increment(delta);
        }
        for SubscriptionCounter { counter, read, exported } in &mut self.counters {
            counter.increment(read(stats) - *exported);
            *exported = read(stats);
        }
        for ((_, read), gauge) in GAUGES.iter().zip(&self.gauges) {
            gauge.set(read(stats));
        }
        let health = stats.health().as_str();
        for (label, gauge) in HEALTH_LABELS.iter().zip(&self.health) {
            gauge.set(if *label == health { 1.0 } else { 0.0 });
        }
        self.export_shard_gauges(stats);
    }

    /// Sets the gauges of the shards that this instance holds, and zeroes the gauges of the shards that it has stopped
    /// holding.
    fn export_shard_gauges(&mut self, stats: &SubscriptionStats) {
        let is_over = stats.state == SubscriptionState::Ended;
        let mut before = mem::take(&mut self.held_gauges);
        for shard in stats.shards.iter().filter(|shard| is_held(shard, &stats.owner) && !is_over) {
            let gauges = before.remove(&shard.shard).unwrap_or_else(|| self.shard_gauges(&shard.shard));
            for ((_, read), gauge) in SHARD_GAUGES.iter().zip(&gauges) {
                match read(shard) {
                    Some(value) => gauge.set(value),
                    // The value is unknown, but touch the gauge anyway: an exporter may drop a gauge that stays idle
                    // for too long.
                    None => gauge.increment(0.0),
                }
            }
            self.held_gauges.insert(shard.shard.clone(), gauges);
        }
        for gauge in before.into_values().flatten() {
            gauge.set(0.0);
        }
    }

    /// Registers the `SHARD_GAUGES` for `shard`, labeled with the stream, the consumer and the shard.
    fn shard_gauges(&self, shard: &ShardId) -> [Gauge; SHARD_GAUGES.len()] {
        let [stream, consumer] = self.labels.clone();
        let labels = [stream, consumer, ("shard", shard.as_str().into())];
        SHARD_GAUGES.map(|(name, _)| Series::new(name, &labels, &[]).gauge())
    }
}

#[expect(clippy::cast_precision_loss, reason = "gauges are floating-point numbers")]
fn gauge_value(number: usize) -> f64 {
    number as f64
}

#[cfg(test)]
mod tests {
    use std::iter;

    use metrics::with_local_recorder;
    use metrics_util::{
        CompositeKey,
        debugging::{DebugValue, DebuggingRecorder},
    };

    use super::*;
    use crate::monitoring::status::stats::samples::{shard, stats};

    /// Exports these snapshots one after the other. Returns what the recorder holds after the last one, as text.
    fn exported(snapshots: &[SubscriptionStats]) -> BTreeMap<String, String> {
        let recorder = DebuggingRecorder::new();
        with_local_recorder(&recorder, || {
            let mut exporter = Exporter::new(&"s".into(), &"c".into());
            for snapshot in snapshots {
                exporter.export(snapshot);
            }
        });
        recorder
            .snapshotter()
            .snapshot()
            .into_vec()
            .into_iter()
            .map(|(key, _, _, value)| (name(&key), show(&value)))
            .collect()
    }

    /// The name with its labels, except stream and consumer, which all have.
    fn name(key: &CompositeKey) -> String {
        let labels: Vec<_> = key.key().labels().map(|label| (label.key(), label.value())).collect();
        assert_eq!(labels[..2], [("stream", "s"), ("consumer", "c")]);
        let more = labels[2..].iter().map(|(key, value)| format!("{key}={value}"));
        iter::once(key.key().name().to_owned()).chain(more).collect::<Vec<_>>().join(" ")
    }

    fn show(value: &DebugValue) -> String {
        match value {
            DebugValue::Counter(count) => count.to_string(),
            DebugValue::Gauge(level) => level.to_string(),
            DebugValue::Histogram(times) => format!("{times:?}"),
        }
    }

    // L8
    #[test]
    fn counters_add_up_over_shards_and_snapshots() {
        let mut first = stats();
        (first.shards[0].records, first.shards[1].records) = (5, 2);
        (first.errors.loss, first.leases.taken) = (1, 2);
        let mut second = first.clone();
        // One shard goes on, one was forgotten and counts anew, and one is new.
        (second.shards[0].records, second.shards[1].records) = (8, 1);
        second.shards.push(ShardStats { records: 10, ..shard("c") });
        second.errors.loss = 3;
        let seen = exported(&[first, second.clone(), second]);
        let of = |name: &str| seen[name].as_str();
        assert_eq!(of("kinesis_consumer_records_total"), "21");
        assert_eq!(of("kinesis_consumer_errors_total class=loss"), "3");
        assert_eq!(of("kinesis_consumer_errors_total class=fatal"), "0");
        assert_eq!(of("kinesis_consumer_lease_changes_total change=taken"), "2");
    }

    // L8
    #[test]
    fn the_gauges_of_a_shard_that_was_let_go_become_zero() {
        let mut first = stats();
        first.shards[0].behind = Some(Duration::from_millis(2_500));
        (first.shards[1].in_flight, first.shards[1].oldest) = (3, Some(("7".into(), Duration::from_secs(9))));
        let seen = exported(std::slice::from_ref(&first));
        let of = |seen: &BTreeMap<String, String>, name: &str| seen[name].clone();
        assert_eq!(of(&seen, "kinesis_consumer_lag_seconds shard=a"), "2.5");
        assert_eq!(of(&seen, "kinesis_consumer_oldest_unsettled_seconds shard=b"), "9");
        assert_eq!(of(&seen, "kinesis_consumer_in_flight shard=b"), "3");
        assert_eq!(of(&seen, "kinesis_consumer_leases_held"), "2");
        let mut second = first.clone();
        second.shards[1].owner = Some("other".into());
        let seen = exported(&[first, second]);
        assert_eq!(of(&seen, "kinesis_consumer_lag_seconds shard=a"), "2.5");
        assert_eq!(of(&seen, "kinesis_consumer_oldest_unsettled_seconds shard=b"), "0");
        assert_eq!(of(&seen, "kinesis_consumer_in_flight shard=b"), "0");
        assert_eq!(of(&seen, "kinesis_consumer_leases_held"), "1");
    }

    // A13
    #[test]
    fn the_longest_run_of_rejections_is_a_gauge() {
        let mut stats = stats();
        (stats.shards[0].rejection_run, stats.shards[1].rejection_run) = (20, 109);
        assert_eq!(exported(&[stats])[REJECTION_RUN], "109");
    }

    // L8
    #[test]
    fn one_word_of_health_is_set() {
        let mut sick = stats();
        sick.unowned = 1;
        let mut over = stats();
        over.state = SubscriptionState::Ended;
        for (stats, word) in [(stats(), "ok"), (sick, "stalled"), (over, "ended")] {
            let seen = exported(&[stats]);
            let set = HEALTH_LABELS.map(|word| seen[&format!("kinesis_consumer_health health={word}")].clone());
            assert_eq!(set, HEALTH_LABELS.map(|other| if other == word { "1" } else { "0" }), "{word}");
        }
    }

    // L8
    #[test]
    fn every_metric_is_described_and_documented() {
        let documented: Vec<&str> = include_str!("../../docs/monitoring.md")
            .lines()
            .filter_map(|line| line.strip_prefix("| `kinesis_consumer_"))
            .filter_map(|line| line.split('`').next())
            .collect();
        let described: Vec<&str> =
            METRICS.iter().filter_map(|(name, ..)| name.strip_prefix("kinesis_consumer_")).collect();
        assert_eq!(documented, described);
        for name in exported(&[stats()]).keys() {
            let name = name.split(' ').next().unwrap();
            assert!(METRICS.iter().any(|(described, ..)| *described == name), "{name}");
        }
    }
}

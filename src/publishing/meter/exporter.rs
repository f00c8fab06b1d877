//! Exports the statistics of a sink through the [`metrics`] facade.

use std::sync::Arc;

use tokio::time::{Duration, Instant};

use super::oldest::OldestAge;
use crate::{
    monitoring::status::recorders::{MetricKind, Series, Unit, describe},
    publishing::stats::PublishStats,
};

/// How often the statistics are exported.
const EXPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Reads the number of a metric from the statistics.
type StatGetter = fn(&PublishStats) -> u64;

const FAILED_METRIC: &str = "kinesis_producer_failed_total";

/// The name of each counter, its label `kind` if it has one, and its number.
const COUNTERS: [(&str, Option<&str>, StatGetter); 9] = [
    ("kinesis_producer_records_total", None, |stats| stats.published),
    ("kinesis_producer_bytes_total", None, |stats| stats.bytes),
    ("kinesis_producer_retries_total", None, |stats| stats.retries),
    ("kinesis_producer_throttles_total", None, |stats| stats.throttles),
    (FAILED_METRIC, Some("refused"), |stats| stats.failures.refused),
    (FAILED_METRIC, Some("denied"), |stats| stats.failures.denied),
    (FAILED_METRIC, Some("missing_stream"), |stats| stats.failures.missing_stream),
    (FAILED_METRIC, Some("gave_up"), |stats| stats.failures.gave_up),
    (FAILED_METRIC, Some("interrupted"), |stats| stats.failures.interrupted),
];

const GAUGES: [(&str, StatGetter); 3] = [
    ("kinesis_producer_in_flight", |stats| stats.in_flight),
    ("kinesis_producer_in_flight_bytes", |stats| stats.in_flight_bytes as u64),
    ("kinesis_producer_waiting", |stats| stats.waiting as u64),
];

const OLDEST_METRIC: &str = "kinesis_producer_oldest_seconds";
const CALL_DURATION_METRIC: &str = "kinesis_producer_call_seconds";

/// The name, kind, unit and description of every metric. `docs/monitoring.md` has the same list.
const METRICS: [(&str, MetricKind, Unit, &str); 10] = [
    ("kinesis_producer_records_total", MetricKind::Counter, Unit::Count, "Records stored."),
    (
        "kinesis_producer_bytes_total",
        MetricKind::Counter,
        Unit::Bytes,
        "Data and partition keys of the records stored.",
    ),
    ("kinesis_producer_retries_total", MetricKind::Counter, Unit::Count, "Records queued for a retry."),
    ("kinesis_producer_throttles_total", MetricKind::Counter, Unit::Count, "Entries that the service throttled."),
    (FAILED_METRIC, MetricKind::Counter, Unit::Count, "Records that were not published, by kind of failure."),
    ("kinesis_producer_in_flight", MetricKind::Gauge, Unit::Count, "Records accepted and not yet settled."),
    ("kinesis_producer_in_flight_bytes", MetricKind::Gauge, Unit::Bytes, "Bytes of these records."),
    ("kinesis_producer_waiting", MetricKind::Gauge, Unit::Count, "Records that wait for room in a sink."),
    (OLDEST_METRIC, MetricKind::Gauge, Unit::Seconds, "Time since the oldest record in flight was accepted."),
    (CALL_DURATION_METRIC, MetricKind::Histogram, Unit::Seconds, "Time of a PutRecord or PutRecords call."),
];

/// Exports the metrics of one sink, or of one call to `Publisher::publish`.
pub(in crate::publishing) struct PublishMeter {
    labels: [(&'static str, Arc<str>); 1],
    counters: Vec<Series>,
    gauges: Vec<Series>,
    oldest: Series,
    oldest_age: OldestAge,
    exported: ExportedValues,
    /// When the next export is due, or `None` before the first export.
    next_export_at: Option<Instant>,
}

/// The values at the last export, from which the next export computes its changes.
#[derive(Clone, Copy, Default)]
struct ExportedValues {
    counters: [u64; COUNTERS.len()],
    gauges: [u64; GAUGES.len()],
}

impl PublishMeter {
    /// Describes the metrics to the recorder.
    pub(in crate::publishing) fn describe() {
        describe(&METRICS);
    }

    /// Creates the `PublishMeter` that exports one sender's publishing metrics, labelled with `stream`.
    pub(in crate::publishing) fn new(stream: &Arc<str>) -> Self {
        let labels = [("stream", Arc::clone(stream))];
        let counters =
            COUNTERS.map(|(name, kind, _)| Series::new(name, &labels, kind.map(|kind| ("kind", kind)).as_slice()));
        let mut meter = Self {
            counters: counters.into(),
            gauges: GAUGES.map(|(name, _)| Series::new(name, &labels, &[])).into(),
            oldest: Series::new(OLDEST_METRIC, &labels, &[]),
            oldest_age: OldestAge::new(stream),
            labels,
            exported: ExportedValues::default(),
            next_export_at: None,
        };
        // Register the counters at 0, so that the first failure shows as an increase.
        meter.export_changes(ExportedValues::default());
        meter
    }

    /// Records the duration of a call, labelled with the API name `call` and its outcome.
    pub(in crate::publishing) fn record_call(&self, call: &'static str, elapsed: Duration, succeeded: bool) {
        let outcome = if succeeded { "ok" } else { "error" };
        Series::new(CALL_DURATION_METRIC, &self.labels, &[("call", call), ("outcome", outcome)]).record(elapsed);
    }

    /// Exports the statistics, at most once per second. Returns when to call again, or `None` if the sink is idle and
    /// needs no timer.
    pub(in crate::publishing) fn export(
        &mut self,
        now: Instant,
        stats: impl FnOnce() -> PublishStats,
    ) -> Option<Instant> {
        if let Some(next) = self.next_export_at.filter(|next| now < *next) {
            return Some(next);
        }
        let stats = stats();
        self.update(&stats);
        self.next_export_at = Some(now + EXPORT_INTERVAL);
        // The statistics of an idle sink do not change, so it needs no further export.
        self.next_export_at.filter(|_| stats.in_flight > 0)
    }

    /// Exports the final statistics. Call it once no records are in flight.
    pub(in crate::publishing) fn finish(&mut self, stats: impl FnOnce() -> PublishStats) {
        self.update(&stats());
    }

    /// Exports `stats` immediately, regardless of `EXPORT_INTERVAL`.
    fn update(&mut self, stats: &PublishStats) {
        let current = ExportedValues {
            counters: COUNTERS.map(|(.., read)| read(stats)),
            gauges: GAUGES.map(|(_, read)| read(stats)),
        };
        self.export_changes(current);
        let gauge = self.oldest.gauge();
        self.oldest_age.update(stats.oldest.unwrap_or_default(), |oldest| gauge.set(oldest.as_secs_f64()));
    }

    /// Applies the difference between `current` and the last export to each counter and gauge.
    ///
    /// Each metric is looked up again every time, because an exporter may evict an idle metric, and updates through a
    /// cached handle would then be lost.
    fn export_changes(&mut self, current: ExportedValues) {
        let before = std::mem::replace(&mut self.exported, current);
        for (series, (current, before)) in self.counters.iter().zip(current.counters.into_iter().zip(before.counters)) {
            series.counter().increment(current - before);
        }
        for (series, (current, before)) in self.gauges.iter().zip(current.gauges.into_iter().zip(before.gauges)) {
            let gauge = series.gauge();
            if current >= before {
                gauge.increment(gauge_value(current - before));
            } else {
                gauge.decrement(gauge_value(before - current));
            }
        }
    }
}

#[expect(clippy::cast_precision_loss, reason = "gauges are floating-point numbers")]
fn gauge_value(number: u64) -> f64 {
    number as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    // P3
    #[test]
    fn every_metric_of_publishing_is_exported_and_documented() {
        let documented: Vec<&str> = include_str!("../../../docs/monitoring.md")
            .lines()
            .filter_map(|line| line.strip_prefix("| `kinesis_producer_"))
            .filter_map(|line| line.split('`').next())
            .collect();
        let described: Vec<&str> =
            METRICS.iter().filter_map(|(name, ..)| name.strip_prefix("kinesis_producer_")).collect();
        assert_eq!(documented, described);
        let names = COUNTERS.map(|(name, ..)| name).into_iter().chain(GAUGES.map(|(name, _)| name));
        let mut exported: Vec<_> = names.chain([OLDEST_METRIC, CALL_DURATION_METRIC]).collect();
        exported.dedup();
        assert_eq!(exported, METRICS.map(|(name, ..)| name));
    }
}

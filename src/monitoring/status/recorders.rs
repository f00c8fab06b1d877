//! Forwards each metric to the recorders of both `metrics` 0.24 and 0.25.
//!
//! **Each version of that crate has its own recorder,** and an exporter installs a recorder for only one version. The
//! other version returns no-op handles.

use std::{sync::Arc, time::Duration};

pub(crate) use metrics::Unit;

static METADATA_0_24: metrics::Metadata<'_> =
    metrics::Metadata::new(module_path!(), metrics::Level::INFO, Some(module_path!()));
static METADATA_0_25: metrics_0_25::Metadata<'_> =
    metrics_0_25::Metadata::new(module_path!(), metrics_0_25::Level::INFO, Some(module_path!()));

#[derive(Clone, Copy, Debug)]
pub(crate) enum MetricKind {
    Counter,
    Gauge,
    Histogram,
}

/// Registers the name, kind, unit and description of each metric with the recorders of both `metrics` 0.24 and 0.25,
/// because an exporter installs a recorder for only one version.
pub(crate) fn describe(descriptions: &[(&'static str, MetricKind, Unit, &'static str)]) {
    for &(name, kind, unit, text) in descriptions {
        metrics::with_recorder(|recorder| match kind {
            MetricKind::Counter => recorder.describe_counter(name.into(), Some(unit), text.into()),
            MetricKind::Gauge => recorder.describe_gauge(name.into(), Some(unit), text.into()),
            MetricKind::Histogram => recorder.describe_histogram(name.into(), Some(unit), text.into()),
        });
        let unit = metrics_0_25::Unit::from_string(unit.as_str());
        metrics_0_25::with_recorder(|recorder| match kind {
            MetricKind::Counter => recorder.describe_counter(name.into(), unit, text.into()),
            MetricKind::Gauge => recorder.describe_gauge(name.into(), unit, text.into()),
            MetricKind::Histogram => recorder.describe_histogram(name.into(), unit, text.into()),
        });
    }
}

/// A metric name with its labels, as a prebuilt key for each `metrics` version. Each use looks up the current
/// recorders, but does not have to build the keys again.
#[derive(Debug)]
pub(crate) struct Series(metrics::Key, metrics_0_25::Key);

impl Series {
    /// Creates the series for `metric`. Its labels are `shared_labels`, such as the stream name, followed by
    /// `static_labels`.
    pub(crate) fn new(
        metric: &'static str,
        shared_labels: &[(&'static str, Arc<str>)],
        static_labels: &[(&'static str, &'static str)],
    ) -> Self {
        let mut labels_0_24 = Vec::with_capacity(shared_labels.len() + static_labels.len());
        let mut labels_0_25 = Vec::with_capacity(shared_labels.len() + static_labels.len());
        for (key, name) in shared_labels {
            labels_0_24.push(metrics::Label::new(*key, Arc::clone(name)));
            labels_0_25.push(metrics_0_25::Label::new(*key, Arc::clone(name)));
        }
        for &(key, value) in static_labels {
            labels_0_24.push(metrics::Label::new(key, value));
            labels_0_25.push(metrics_0_25::Label::new(key, value));
        }
        Self(metrics::Key::from_parts(metric, labels_0_24), metrics_0_25::Key::from_parts(metric, labels_0_25))
    }

    /// Registers this series as a counter with the recorders of both `metrics` 0.24 and 0.25, and returns a handle that
    /// updates both.
    pub(crate) fn counter(&self) -> Counter {
        Counter(
            metrics::with_recorder(|recorder| recorder.register_counter(&self.0, &METADATA_0_24)),
            metrics_0_25::with_recorder(|recorder| recorder.register_counter(&self.1, &METADATA_0_25)),
        )
    }

    /// Registers this series as a gauge with the recorders of both `metrics` 0.24 and 0.25, and returns a handle that
    /// updates both.
    pub(crate) fn gauge(&self) -> Gauge {
        Gauge(
            metrics::with_recorder(|recorder| recorder.register_gauge(&self.0, &METADATA_0_24)),
            metrics_0_25::with_recorder(|recorder| recorder.register_gauge(&self.1, &METADATA_0_25)),
        )
    }

    /// Records `elapsed` in this series' histogram.
    pub(crate) fn record(&self, elapsed: Duration) {
        metrics::with_recorder(|recorder| recorder.register_histogram(&self.0, &METADATA_0_24)).record(elapsed);
        metrics_0_25::with_recorder(|recorder| recorder.register_histogram(&self.1, &METADATA_0_25)).record(elapsed);
    }
}

/// A counter that updates the recorders of both `metrics` versions.
pub(crate) struct Counter(metrics::Counter, metrics_0_25::Counter);

impl Counter {
    pub(crate) fn increment(&self, by: u64) {
        self.0.increment(by);
        self.1.increment(by);
    }
}

/// A gauge that updates the recorders of both `metrics` versions.
pub(crate) struct Gauge(metrics::Gauge, metrics_0_25::Gauge);

impl Gauge {
    pub(crate) fn set(&self, value: f64) {
        self.0.set(value);
        self.1.set(value);
    }

    pub(crate) fn increment(&self, by: f64) {
        self.0.increment(by);
        self.1.increment(by);
    }

    pub(crate) fn decrement(&self, by: f64) {
        self.0.decrement(by);
        self.1.decrement(by);
    }
}

//! Records call latencies for the `metrics` feature. Without the feature, a [`CallMeter`] does nothing.
//!
//! The subscription's other metrics are derived from its statistics: see `telemetry.rs`.

#[cfg(feature = "metrics")]
use std::{collections::HashMap, sync::Mutex};
use std::{sync::Arc, time::Duration};

#[cfg(feature = "metrics")]
use {super::recorders::Series, crate::util::mutex::lock, foldhash::fast::RandomState};

/// The name of the histogram of lease store call latencies.
#[cfg(feature = "metrics")]
pub(crate) const STORE_CALL_SECONDS: &str = "kinesis_consumer_store_call_seconds";
/// The name of the histogram of read latencies.
#[cfg(feature = "metrics")]
pub(crate) const READ_SECONDS: &str = "kinesis_consumer_read_seconds";

/// Identifies a histogram series: the name of the lease store call (`None` for a read), and whether the call succeeded.
#[cfg(feature = "metrics")]
type CallSeriesKey = (Option<&'static str>, bool);

/// Records call latencies, labeled with a stream and a consumer.
#[derive(Debug)]
pub(crate) struct CallMeter {
    #[cfg(feature = "metrics")]
    labels: [(&'static str, Arc<str>); 2],
    #[cfg(feature = "metrics")]
    series: Mutex<HashMap<CallSeriesKey, Arc<Series>, RandomState>>,
}

#[cfg(feature = "metrics")]
impl CallMeter {
    pub(crate) fn new(stream: &Arc<str>, consumer: &Arc<str>) -> Self {
        Self { labels: [("stream", Arc::clone(stream)), ("consumer", Arc::clone(consumer))], series: Mutex::default() }
    }

    /// Records the latency of a lease store call.
    pub(crate) fn record_store_call(&self, call: &'static str, elapsed: Duration, succeeded: bool) {
        self.record(Some(call), elapsed, succeeded);
    }

    /// Records the latency of a `GetRecords` call.
    pub(crate) fn record_read(&self, elapsed: Duration, succeeded: bool) {
        self.record(None, elapsed, succeeded);
    }

    /// Records `elapsed` in the histogram for the lease store call `call`, or for reads if `call` is `None`.
    ///
    /// Only the series keys are cached, not the histogram handles, because the recorder may be installed later or may
    /// drop idle histograms.
    fn record(&self, call: Option<&'static str>, elapsed: Duration, succeeded: bool) {
        let series = Arc::clone(lock(&self.series).entry((call, succeeded)).or_insert_with(|| {
            let outcome = ("outcome", if succeeded { "ok" } else { "error" });
            Arc::new(match call {
                Some(call) => Series::new(STORE_CALL_SECONDS, &self.labels, &[("call", call), outcome]),
                None => Series::new(READ_SECONDS, &self.labels, &[outcome]),
            })
        }));
        series.record(elapsed);
    }
}

#[cfg(not(feature = "metrics"))]
#[expect(clippy::unused_self, reason = "the same methods as with the feature")]
impl CallMeter {
    pub(crate) fn new(_: &Arc<str>, _: &Arc<str>) -> Self {
        Self {}
    }

    pub(crate) fn record_store_call(&self, _: &'static str, _: Duration, _: bool) {}

    pub(crate) fn record_read(&self, _: Duration, _: bool) {}
}

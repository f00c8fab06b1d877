//! The metrics of publishing, for the feature `metrics`. Without the feature a [`PublishMeter`] does nothing.
//!
//! The sender exports its statistics once a second, so a record costs the same with and without the feature. The
//! recorder is looked up at each export. Install it before you make a sink.
//!
//! Several sinks may write to one stream. So counters and gauges change by what was new since the last export, and show
//! the sum of all sinks. The age of the oldest record is their maximum.

#[cfg(feature = "metrics")]
pub(super) use self::exporter::PublishMeter;
#[cfg(not(feature = "metrics"))]
pub(super) use self::nothing::PublishMeter;

#[cfg(feature = "metrics")]
mod exporter;
#[cfg(feature = "metrics")]
mod oldest;

#[cfg(not(feature = "metrics"))]
mod nothing {
    use std::sync::Arc;

    use tokio::time::{Duration, Instant};

    use crate::publishing::stats::PublishStats;

    /// Measures nothing.
    #[derive(Debug)]
    pub(in crate::publishing) struct PublishMeter;

    #[expect(clippy::unused_self, reason = "the same methods as with the feature")]
    impl PublishMeter {
        pub(in crate::publishing) fn describe() {}

        pub(in crate::publishing) fn new(_: &Arc<str>) -> Self {
            Self
        }

        pub(in crate::publishing) fn record_call(&self, _: &'static str, _: Duration, _: bool) {}

        pub(in crate::publishing) fn export(
            &mut self,
            _: Instant,
            _: impl FnOnce() -> PublishStats,
        ) -> Option<Instant> {
            None
        }

        pub(in crate::publishing) fn finish(&mut self, _: impl FnOnce() -> PublishStats) {}
    }
}

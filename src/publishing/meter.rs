//! Publishing metrics, with the feature `metrics`. Without that feature, [`PublishMeter`] is a no-op.
//!
//! The sender exports its statistics once per second, so the feature adds no cost per record. The recorder is looked up
//! at each export. Install it before creating a sink.
//!
//! Several sinks may write to the same stream. So each sink applies only the change since its last export to the
//! counters and gauges, which then show the sum over all sinks. The age of the oldest record is the maximum over all
//! sinks.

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

    /// The no-op meter that is used without the feature `metrics`.
    #[derive(Debug)]
    pub(in crate::publishing) struct PublishMeter;

    #[expect(clippy::unused_self, reason = "the same methods as with the feature")]
    impl PublishMeter {
        pub(in crate::publishing) fn describe() {}

        pub(in crate::publishing) fn new(_: &Arc<str>) -> Self {
            Self
        }

        pub(in crate::publishing) fn record_call(&self, _: &'static str, _: Duration, _: bool) {}

        /// Does nothing without the feature `metrics`. Returns `None`, because no further export has to be scheduled.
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

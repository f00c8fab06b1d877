//! What an operator sees: the statistics, health and warnings in [`status`], and the metric lines of `cloudwatch`.

#[cfg(feature = "cloudwatch-metrics")]
pub(crate) mod cloudwatch;
pub(crate) mod status;

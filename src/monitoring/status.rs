//! The statistics, health and warnings that a subscription reports. The `state` module supplies the values.
//!
//! - [`stats`] and [`health`]: the public snapshot, and the health status derived from it.
//! - [`failure_tracker`]: tracks ongoing failures and lost records.
//! - [`stall`]: decides whether an unsettled record has stalled its shard.
//! - [`warnings`]: collapses the warnings that many shards log for the same cause.
//! - [`metering`]: records call latencies.
//! - `counter_deltas`: computes the increase in the shard counters between two snapshots.
//! - `recorders`: forwards metrics to both supported versions of the `metrics` crate.

#[cfg(any(feature = "cloudwatch-metrics", feature = "metrics"))]
pub(crate) mod counter_deltas;
pub(crate) mod failure_tracker;
pub(crate) mod health;
pub(crate) mod metering;
#[cfg(feature = "metrics")]
pub(crate) mod recorders;
pub(crate) mod stall;
pub(crate) mod stats;
pub(crate) mod warnings;

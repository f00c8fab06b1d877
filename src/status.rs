//! What a subscription reports about itself. `state` fills these values in.
//!
//! - [`stats`] and [`health`]: the public snapshot, and one word on it.
//! - [`failures`]: what fails and since when, and what was lost.
//! - [`stall`]: what the wait of an unsettled record means.
//! - [`warnings`]: one log line for a cause that many shards have.
//! - [`metering`]: the times of calls.
//! - `growth`: what the shards have counted between two snapshots.
//! - `recorders`: the two versions of the crate `metrics`.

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

//! The tasks that run a subscription, and the state that they share. Start with [`state`].
//!
//! - [`coordination`] decides which instance reads which shard, and stores the checkpoints.
//! - [`reading`] reads one shard, within the [`budget`] of bytes that all shards share.
//! - [`dead_letters`] writes the records that were given up.
//! - [`sink_check`] calls the user's check while records fail.
//! - [`connection`] is what the subscriptions and publishers of one broker share.
//! - `telemetry` exports the statistics as metrics.

pub(crate) mod budget;
pub(crate) mod connection;
pub(crate) mod coordination;
pub(crate) mod dead_letters;
pub(crate) mod reading;
pub(crate) mod sink_check;
pub(crate) mod state;
#[cfg(feature = "metrics")]
pub(crate) mod telemetry;

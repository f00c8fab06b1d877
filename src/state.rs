//! What the tasks of one subscription share. The tasks live in the folders above: `coordination/`, `reading/`,
//! `dead_letters/` and `subscription/`, and the ackers in `delivery/`. They meet only here.
//!
//! - [`context`] has what concerns all shards: the [`lifecycle`], the [`queues`] between the tasks, the user's
//!   [`pauses`], and what is known of the [`service`].
//! - A [`shard`] has its lease, its [`page`] and the [`progress`] of its deliveries, behind one lock.
//! - [`failures`] decides what follows a nack, and the [`watchdog`] whether a shard stalls.
//! - [`waiting_shards`] tells the steps that fill chunks when a shard is waiting for their records.
//! - [`sink_calls`] limits the calls on a sink that stores positions.
//! - [`snapshot`] takes the statistics, [`traces`] makes spans, and [`verdicts`] serves the tests of consumers.

pub(crate) mod context;
pub(crate) mod failures;
#[cfg(test)]
mod interleavings;
pub(crate) mod lifecycle;
pub(crate) mod page;
pub(crate) mod pauses;
pub(crate) mod progress;
pub(crate) mod queues;
pub(crate) mod service;
pub(crate) mod shard;
pub(crate) mod sink_calls;
pub(crate) mod snapshot;
pub(crate) mod traces;
pub(crate) mod verdicts;
pub(crate) mod waiting_shards;
pub(crate) mod watchdog;

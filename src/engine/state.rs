//! State shared between the tasks of one subscription. The tasks are defined in `coordination/`, `reading/`,
//! `dead_letters/` and `subscription/`, and the ackers in `delivery/`. They communicate only through this state.
//!
//! - [`context`] holds the state common to all shards: the [`lifecycle`], the [`queues`] between the tasks, the user's
//!   [`pauses`], and cached information about the [`service`].
//! - A [`shard`] holds its lease, its [`page`] and the [`progress`] of its deliveries, behind one lock.
//! - [`failures`] decides what happens after a nack, and the [`watchdog`] detects stalled shards.
//! - [`job`] decides whether a bounded read has succeeded.
//! - [`waiting_shards`] notifies the steps that fill chunks when a shard is blocked on records that they may hold.
//! - [`sink_calls`] applies a timeout to the calls to a sink that stores positions.
//! - [`snapshot`] collects the statistics, [`traces`] creates spans, and [`verdicts`] records outcomes for consumer
//!   tests.

pub(crate) mod context;
pub(crate) mod failures;
#[cfg(test)]
mod interleavings;
pub(crate) mod job;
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

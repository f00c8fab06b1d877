//! The decisions about a sink that stores positions (Z1, Z4), as pure functions.
//!
//! **The sink is the source of truth for progress.** A lease row adds only what the sink does not store: a seek and,
//! for a custom sink, where the consumer started and which records produced no rows.
//!
//! | module | decides |
//! |---|---|
//! | [`progress`] | what a sink stores for a shard, and how a position update changes it |
//! | [`start_point`] | where one shard starts or resumes |
//! | [`lineage_snapshot`] | whether the sink has all records of a shard's ancestors, and which shards to query |
//! | [`opening`] | what the sink and the lease row store when a shard opens |
//! | [`coverage`] | which records the position of a batch or a fold may cover |

pub(crate) mod coverage;
pub(crate) mod lineage_snapshot;
pub(crate) mod opening;
pub(crate) mod progress;
pub(crate) mod start_point;

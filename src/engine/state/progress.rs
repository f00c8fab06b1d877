//! Tracks the progress of a shard's deliveries.
//!
//! - [`tracker`] keeps the [`stage`] of each open record, and advances the checkpoint over the settled records.
//! - [`assignment`] defines which operations are still allowed on the records of a generation.
//! - [`settlement`] reports the outcome of a record to a keyed step.
//! - [`ack_mark`] encodes, for the shard's next reader, which records after the checkpoint are settled.

pub(crate) mod ack_mark;
pub(crate) mod assignment;
pub(crate) mod settlement;
pub(crate) mod stage;
pub(crate) mod tracker;

//! Value types that are used throughout the crate.
//!
//! - `id`: the identifiers that Kinesis assigns, [`ShardId`](id::ShardId) and [`SequenceNumber`](id::SequenceNumber).
//! - `extended_sequence_number`: the position of a user record, which may be one of several in a Kinesis record.
//! - `record`: a [`Record`](record::Record) with its [`Headers`](record::Headers), and
//!   [`RetainedRecord`](record::RetainedRecord), the part of a record that is retained for redelivery.
//! - `dead_letter`: a record that was set aside, with the reason.
//! - `sink_position`: the position that a sink stores together with its rows.
//! - `commit`: the result of a commit.
//! - `close_report`: the work that a closed subscription left unfinished.
//! - `crash_loop`: how often a program has ended in a shard without progress.
//!
//! These types are plain data with accessors: they read no clock and do no I/O. Every folder except `util` may use
//! them. Most of them are public, and are re-exported from the crate root. Read `id` first.

pub(crate) mod close_report;
pub(crate) mod commit;
pub(crate) mod crash_loop;
pub(crate) mod dead_letter;
pub(crate) mod extended_sequence_number;
pub(crate) mod id;
pub(crate) mod record;
pub(crate) mod sink_position;

//! How far the deliveries of a shard have come. The [`tracker`] has the [`stage`] of each open one, and moves the
//! checkpoint over those that are settled. The [`assignment`] says what may still be done with them. A [`settlement`]
//! tells a keyed step the outcome of a record, and an [`intake`] tells the stream whether its sink still takes any.
//! An [`ack_mark`] tells the next reader which records after the checkpoint are settled.

pub(crate) mod ack_mark;
pub(crate) mod assignment;
pub(crate) mod intake;
pub(crate) mod settlement;
pub(crate) mod stage;
pub(crate) mod tracker;

//! The result of `subscribe`: the merged stream of all shards, and its handles.
//!
//! Read in this order:
//!
//! 1. [`descriptor`]: `KinesisStream`, which says which stream to read and how. [`start`] turns it into a running
//!    subscription.
//! 2. [`stream`]: [`Subscription`], which yields errors, redeliveries, and the records from the [`merge`] of all
//!    shards. [`tolerant`] reports the errors that the library handles, [`coop_yield`] makes a busy task yield, and
//!    [`final_settle_wait`] ends a bounded read. [`solo`] keeps a last attempt apart from other records, and
//!    [`suspects`] does that for a record that may end the program.
//! 3. The handles: [`close`], [`pause`], [`seek`], [`stats_handle`]. [`close_on`] closes a subscription when a future
//!    completes, and [`signals`] when the process gets a shutdown signal. [`read_control`] is the handle through which
//!    `batches` sets the read limit.
//!
//! The stream makes progress only while the user polls it. The background tasks of a subscription are in
//! `coordination`, `reading` and `dead_letters`.

pub(crate) mod close;
mod close_on;
mod coop_yield;
pub(crate) mod descriptor;
mod final_settle_wait;
mod job_start;
mod merge;
pub(crate) mod pause;
pub(crate) mod read_control;
pub(crate) mod seek;
pub(crate) mod signals;
mod solo;
pub(crate) mod start;
pub(crate) mod stats_handle;
mod stream;
mod suspects;
mod tolerant;

pub use self::{stream::Subscription, tolerant::Tolerant};

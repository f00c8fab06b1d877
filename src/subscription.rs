//! What a user holds after `subscribe`: the merged stream of all shards and its handles.
//!
//! Read in this order:
//!
//! 1. [`descriptor`]: `KinesisStream`, which stream to read and how; [`start`] turns it into a running subscription.
//! 2. [`stream`]: [`Subscription`], which yields errors, redeliveries, and the records of the [`merge`] of all shards.
//!    [`tolerant`] hides the errors that the library handles, [`coop_yield`] makes the task yield, and [`final_settle_wait`]
//!    ends a bounded read. [`carried`] decides whether the program has handled an error that carries a record.
//! 3. The handles: [`close`], [`pause`], [`seek`], [`stats_handle`]. [`close_on`] closes when a future completes,
//!    [`signals`] at a request to stop the process, and [`read_control`] is the handle of `batches`.
//!
//! Nothing here runs while the user does not poll: the tasks of a subscription live in `coordination`, `reading` and
//! `dead_letters`.

pub(crate) mod close;
mod close_on;
mod coop_yield;
pub(crate) mod descriptor;
mod error_records;
mod final_settle_wait;
mod merge;
pub(crate) mod pause;
pub(crate) mod read_control;
pub(crate) mod seek;
pub(crate) mod signals;
pub(crate) mod start;
pub(crate) mod stats_handle;
mod stream;
mod tolerant;

pub use self::{stream::Subscription, tolerant::Tolerant};

//! Stream adapters ("steps") that sit between a stream of deliveries and the user's sink. They run only while they are
//! polled, and reach the engine only through [`step`](crate::delivery::step), which lists the rules that a new adapter
//! must follow.
//!
//! [`delivery_stream_ext`] adds the adapters as methods to every stream of deliveries, and adds `close_on` to
//! [`closable`] streams.
//!
//! - [`concurrent`] runs a future for each delivery, and [`calls`] builds `handle` and `map_retrying` on top of it.
//! - [`batches`] collects deliveries into batches, and [`process`] calls a handler for each batch. [`chunks`] collects
//!   items of any type.
//! - [`overload_queue`] holds the items that an overloaded sink has refused in `calls` or `process`, and decides which
//!   item is retried next.
//! - [`split`] turns a delivery into zero or more deliveries, and [`fold`] turns many deliveries into a single value.
//! - [`order`] restores the order of a shard, and [`delivery_fn`] boxes the user's key and weight functions.

pub(crate) mod batches;
pub(super) mod calls;
pub(crate) mod chunks;
mod closable;
pub(super) mod concurrent;
mod delivery_fn;
pub(crate) mod delivery_stream_ext;
pub(crate) mod fold;
#[cfg(feature = "glue")]
pub(crate) mod glue_schemas;
pub(crate) mod order;
mod overload_queue;
pub(crate) mod process;
pub(crate) mod split;

//! The steps between a stream of deliveries and the user's sink. They run only while they are polled, and know the
//! engine only through [`step`](crate::delivery::step), which has the rules for a new one.
//!
//! [`delivery_stream_ext`] puts them on every stream of deliveries, and `close_on` on a [`closable`] one.
//!
//! - [`concurrent`] runs a future for each delivery, and [`calls`] builds `handle` and `map_retrying` on that.
//! - [`batches`] collects deliveries, and [`process`] calls a function for each batch. [`chunks`] collects any items.
//! - [`overload_queue`] has what an overloaded sink has refused in `calls` or `process`, and says what is called next.
//! - [`split`] turns one delivery into another, many or none, and [`fold`] turns many into one value.
//! - [`order`] restores the order of a shard, and [`measure`] boxes the user's functions for keys and weights.

pub(crate) mod batches;
pub(super) mod calls;
pub(crate) mod chunks;
mod closable;
pub(super) mod concurrent;
mod delivery_fn;
pub(crate) mod delivery_stream_ext;
pub(crate) mod fold;
pub(crate) mod order;
mod overload_queue;
pub(crate) mod process;
pub(crate) mod split;

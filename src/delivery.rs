//! Deliveries: what the stream yields, and how the user settles it.
//!
//! A delivery has two parts: the payload, which the user may map or move out, and the acker, which settles the record
//! at its shard. The code of the user sees only this folder; `subscription/` makes the deliveries, and `publishing/`
//! settles them through their ackers.
//!
//! Read in this order:
//!
//! - `record`: [`Delivery`], the record with its payload,
//! - `acker`: [`Acker`], which settles one record, or one part of it, and says what a drop means,
//! - `delivered_record`: the way of an ack or a nack, and what parts share (`part_outcomes`, `part_stages`),
//! - [`step`]: the interface for adapters and sinks, which reach the shard of a delivery through its `shard_handle`,
//! - `ack_set`: [`AckSet`], many ackers without their records,
//! - `positions`: what a sink may store with some deliveries,
//! - `commit_all`: settling many deliveries with one checkpoint write per shard,
//! - [`lease_handle`]: whether the shard is still leased to this instance,
//! - [`relayed`]: what a publishing sink may know of the deliveries whose ackers it holds,
//! - `json`: decoding payloads, with the feature of that name.
//!
//! **Redeliveries keep the record as Kinesis returned it.** The acker holds it, so the user can map the payload or move
//! it out. This costs one reference to the bytes.

mod ack_set;
mod acker;
mod commit_all;
mod delivered_record;
#[cfg(feature = "json")]
mod json;
pub(crate) mod lease_handle;
mod part_outcomes;
mod part_stages;
mod positions;
mod record;
pub(crate) mod relayed;
mod shard_handle;
pub(crate) mod step;

pub use crate::delivery::{
    ack_set::AckSet,
    acker::Acker,
    commit_all::commit_all,
    record::{Delivery, TryMapError},
};

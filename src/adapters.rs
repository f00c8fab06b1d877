//! The streams and futures that the steps of a pipeline return.
//!
//! The methods of [`DeliveryStreamExt`](crate::DeliveryStreamExt), [`Batches`](crate::Batches),
//! [`ChunkStreamExt`](crate::ChunkStreamExt) and [`TryChunkStreamExt`](crate::TryChunkStreamExt) create them, so a
//! program rarely has to name one. Their own methods configure the step, as [`Handle::timeout`] does, or end the
//! pipeline, as [`TryChunksTimeout::process_chunks`] does. A step runs only while it is polled.

// A step reaches the engine only through `delivery::step`, which lists the rules that a new step must follow.
//
// `delivery_stream_ext` adds the steps as methods to every stream of deliveries, and `close_on` to `closable` streams.
//
// - `concurrent` runs a future for each delivery, and `calls` builds `handle` and `map_retrying` on top of it.
// - `batches` collects deliveries into batches, and `process` calls a handler for each batch. `chunks` collects items
//   of any type.
// - `ending` is the future of every step that ends a pipeline.
// - `wait_queue` holds whatever waits for another call, and `retries` builds on it for the items that have failed.
// - `split` turns a delivery into zero or more deliveries, and `fold` turns many deliveries into a single value.
// - `order` restores the order of a shard, and `delivery_fn` boxes the user's key and weight functions.
// - `glue_schemas` caches the lookups in the Glue Schema Registry.
// - `ack_on_drop` is no step: it wraps one of the user's futures, and settles what that has dropped.

pub(crate) mod ack_on_drop;
pub(crate) mod batches;
pub(super) mod calls;
pub(crate) mod chunks;
mod closable;
pub(super) mod concurrent;
mod delivery_fn;
pub(crate) mod delivery_stream_ext;
pub(crate) mod ending;
pub(crate) mod fold;
#[cfg(feature = "glue")]
pub(crate) mod glue_schemas;
pub(crate) mod order;
pub(crate) mod process;
mod retries;
pub(crate) mod split;
mod wait_queue;

pub use self::{
    calls::{handle::Handle, map_retrying::MapRetrying},
    chunks::{
        ChunksTimeout, TryChunksTimeout,
        for_each::{ForEachChunk, TryForEachChunk},
    },
    concurrent::buffer_by::BufferBy,
    fold::{FoldByShard, shard_folds::Folded},
    order::Resequence,
    process::{Process, process_chunks::ProcessChunks},
    split::{
        DecodeEach, FilterAcking, SplitEach,
        parallel::{ParallelDecodeEach, ParallelSplitEach},
    },
};
pub use crate::subscription::Tolerant;

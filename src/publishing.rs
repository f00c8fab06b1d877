//! Publishes records to a stream, singly with PutRecord or in batches with PutRecords.
//!
//! ```text
//! publish, feed ─► admission ─► accumulator: queued by key ─► ready ─► in flight ─► settled ─► completion
//!                    ▲                                          ▲          │          (caller, acker or sink)
//!                    └ capacity in bytes, shared fairly         └ backoff ◄┘ a retryable failure
//! ```
//!
//! Suggested reading order:
//!
//! - [`record`]: the record to publish and its receipt. [`options`]: the settings of a sink. [`error`] and [`stats`]:
//!   the public error and statistics types.
//! - [`publisher`]: `Publisher`, the entry point of the public API.
//! - [`sink`]: `PublishSink`, the handle that a pipeline feeds.
//! - [`shared`]: the state that all handles of a sink share with its sender task.
//! - [`pending_record`]: a record inside a sink, and the pool that reuses its memory. `prepared` holds the record's
//!   bytes, and `sink_record` the sink's bookkeeping for it.
//! - [`relays`]: decides whether a record with an `Acker` is sent, held back or given back, depending on its lease and
//!   on earlier failures of its key.
//! - [`admission`]: the pure logic that limits the bytes in a sink, so that no key or shard takes all the capacity.
//! - [`accumulator`]: the pure logic of sending. It chooses the entries of the next request, decides after each
//!   response whether to settle, retry, back off or split, and paces throttled shards.
//! - `shard_map`: maps hash keys to shards. The map is learned from responses, or listed for aggregation across keys.
//! - `missing_stream`: the grace period for a stream that the service does not find yet.
//! - [`single`]: publishes one record with PutRecord, using the same accumulator.
//! - [`sender`]: the task that makes the calls. `completion` passes each result to the caller, the acker or the sink.
//! - `unreported`: decides which handle returns a failure.
//! - `meter`: the metrics, with the feature `metrics`. `warning`: the warnings that a sink logs once.
//!
//! This module is used by `broker` and `prelude`. It depends on `delivery` (for ackers), `state`, `connection` and
//! `kinesis`.

pub(crate) mod accumulator;
mod admission;
mod completion;
pub(crate) mod error;
mod meter;
mod missing_stream;
pub(crate) mod options;
mod pending_record;
mod prepared;
pub(crate) mod publisher;
pub(crate) mod record;
mod relays;
mod sender;
mod shard_map;
mod shared;
mod single;
pub(crate) mod sink;
mod sink_record;
pub(crate) mod stats;
mod unreported;
mod warning;

//! Publishing records: PutRecord for one, PutRecords for many.
//!
//! ```text
//! publish, feed ─► admission ─► accumulator: queued by key ─► ready ─► in flight ─► settled ─► completion
//!                    ▲                                          ▲          │          (caller, acker or sink)
//!                    └ room in bytes, shared fairly             └ backoff ◄┘ a retryable failure
//! ```
//!
//! Read in this order:
//!
//! - [`record`]: the record to publish and its receipt; [`options`]: the settings of a sink; [`error`], [`stats`].
//! - [`publisher`]: the public API, `Publisher`.
//! - [`sink`]: `PublishSink`, the handle that a pipeline feeds.
//! - [`shared`]: the state that all handles of a sink share with its sender.
//! - [`held`]: a record in a sink, in memory that is reused. `prepared`: its bytes. `pending`: who waits for it.
//! - [`relays`]: a record with an `Acker` is sent only under its lease, and not past a failed record of its key.
//! - [`admission`]: the pure rules of room in bytes. No key and no shard takes the room of the others.
//! - [`accumulator`]: the pure rules. They choose the entries of the next request and decide what each response means
//!   for each record: settle, retry, back off or split. They pace the shards that throttle.
//! - `shard_map`: which shard owns a hash, learned from the responses, or listed for aggregates across keys.
//! - `missing_stream`: how long a stream that the service does not find may still appear.
//! - [`single`]: one record with PutRecord, by the same rules.
//! - [`sender`]: the task that makes the calls. `completion` tells the caller, the acker or the sink.
//! - `unreported`: which handle gets a failure.
//! - `meter`: the metrics, with the feature `metrics`. `warning`: what a sink logs once.
//!
//! `broker` and `prelude` use this folder. It uses `delivery` (ackers), `state`, `connection` and `kinesis`.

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

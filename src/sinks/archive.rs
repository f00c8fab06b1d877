//! Writes a stream to files in object storage, each item exactly once. Needs the feature `object-store`.
//!
//! ```
//! use std::sync::Arc;
//!
//! use kinesis_stream::{
//!     archive::{Archive, Files, JsonLines, object_store::ObjectStore},
//!     payload,
//!     prelude::*,
//! };
//!
//! async fn run(broker: &ConnectedKinesisBroker, store: Arc<dyn ObjectStore>) -> Result<(), KinesisError> {
//!     let archive = Archive::new(store, "logs");
//!     let logs = broker.subscribe(archive.resume("logs")).await?;
//!     let events = logs.split_each(payload::cloudwatch_logs);
//!     archive.write(events, Files::new(JsonLines::gzip)).await
//! }
//! ```
//!
//! Every object under `PREFIX/data/` is complete and committed. `docs/object-storage.md` describes the commit
//! protocol and the permissions, and `docs/formats.md` the layout.

// Read `writer` first, which runs the pipeline.
//
// - `files` has the settings, including the names of the time folders, and `layout` builds the paths from them.
// - `input_gate` takes the items in, and `open_files` encodes them within the `memory` limit, as `json_lines` or
//   `parquet`.
// - `committer` and `queued_commits` run the commits. `shard_log` has their protocol, `entry` the stored format, and
//   `logs` the claims.

mod committer;
mod encoder;
mod entry;
mod error;
mod files;
pub(crate) mod input_gate;
mod json_lines;
mod layout;
mod logs;
mod memory;
mod open_files;
#[cfg(feature = "parquet")]
mod parquet;
mod queued_commits;
#[cfg(feature = "object-store-aws")]
pub(crate) mod s3;
mod shard_log;
mod writer;

pub use object_store;

#[cfg(feature = "parquet")]
pub use self::parquet::Parquet;
pub use self::{
    encoder::{EncodeError, Encoder},
    files::Files,
    json_lines::JsonLines,
    writer::Archive,
};

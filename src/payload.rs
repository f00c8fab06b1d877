//! Decoders for common payload formats, each behind a feature.
//!
//! | function | feature | yields |
//! |---|---|---|
//! | `json` | `json` | one value |
//! | `json_lines` | `json` | any number of values |
//! | `decompress`, `decompress_at_most` | `gzip`, `zstd` | bytes |
//! | `cloudwatch_logs` | `cloudwatch-logs` | the log events from a subscription filter |
//! | `table_change` | `dynamodb-changes` | one change to a table |
//! | `glue`, `glue_at_most` | `glue` | the schema version and body of a Glue Schema Registry record |
//!
//! Pass a decoder that returns many values to [`split_each`](crate::DeliveryStreamExt::split_each), and a decoder that
//! returns a single value to [`decode_each`](crate::DeliveryStreamExt::decode_each). A payload is decoded either
//! completely or not at all. See `docs/payloads.md` for recipes.

#[cfg(feature = "cloudwatch-logs")]
mod cloudwatch;
#[cfg(any(feature = "gzip", feature = "zstd"))]
mod compressed;
#[cfg(feature = "dynamodb-changes")]
mod dynamodb;
mod error;
#[cfg(feature = "cloudwatch-logs")]
mod extracted_fields;
#[cfg(feature = "glue")]
mod glue_record;
#[cfg(feature = "json")]
pub(crate) mod json_text;
mod magic;
#[cfg(feature = "gzip")]
mod zlib;

#[cfg(feature = "dynamodb-changes")]
pub use serde_dynamo;

#[cfg(feature = "cloudwatch-logs")]
pub use self::cloudwatch::{LogEvent, cloudwatch_logs};
#[cfg(any(feature = "gzip", feature = "zstd"))]
pub use self::compressed::{DECOMPRESSION_LIMIT, decompress, decompress_at_most};
#[cfg(feature = "dynamodb-changes")]
pub use self::dynamodb::{ChangeKind, PlainChange, TableChange, table_change};
pub use self::error::PayloadError;
#[cfg(feature = "cloudwatch-logs")]
pub use self::extracted_fields::ExtractedFields;
#[cfg(feature = "glue")]
pub use self::glue_record::{GlueRecord, SchemaVersionId, glue, glue_at_most};
#[cfg(feature = "json")]
pub use self::json_text::{json, json_lines};

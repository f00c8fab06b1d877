//! The Glue Schema Registry: its records, the cache of schemas, and pipelines while lookups fail.

use kinesis_stream::payload::SchemaVersionId;

mod cache;
mod pipelines;
mod records;

fn id(number: u32) -> SchemaVersionId {
    format!("{number:032x}").parse().unwrap()
}

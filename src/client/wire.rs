//! Codecs for the wire format of a record. They do no I/O.
//!
//! - `envelope`: stores a record's headers in front of its payload. Publishing encodes the envelope, and reading
//!   decodes it.
//! - `aggregate`: the aggregated records of the Kinesis Producer Library. Reading detects them and extracts their user
//!   records. Publishing builds them if the cargo feature `kpl` is enabled.
//! - `hash_keys`: maps partition keys to shards.
//!
//! Kinesis itself stores only a blob and a partition key, and interprets neither format. Other programs use both
//! formats too, so the formats must never change. Tests compare them byte by byte.
//!
//! This folder depends only on `error` and `types`. Read `envelope` first.

pub(crate) mod aggregate;
pub(crate) mod envelope;
pub(crate) mod hash_keys;

//! The exactly-once sinks, which store each shard's position together with the data.
//!
//! [`database`] writes rows to any database that has transactions, `postgres` builds on it, and `archive` writes files
//! to object storage.

#[cfg(feature = "object-store")]
pub mod archive;
pub(crate) mod database;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;

//! Test suites for implementations of [`LeaseStore`](crate::LeaseStore) and [`SinkDatabase`](crate::SinkDatabase).
//!
//! Enable the cargo feature `contract` in your dev-dependencies, and call [`run`] or [`run_database`] from a test. The
//! suites are extended as the library comes to rely on more behavior, so an implementation that passes with one minor
//! version may fail with a later version.
//!
//! ```
//! use std::sync::Arc;
//!
//! use kinesis_stream::{MemoryLeaseStore, contract};
//!
//! # tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(
//! contract::run(Arc::new(MemoryLeaseStore::new()))
//! # );
//! ```

pub use crate::{
    lease::contract::{LostAnswer, run, run_long_mark},
    sinks::database::contract::run_database,
};

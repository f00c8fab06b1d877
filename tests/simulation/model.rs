//! The stream, the service and the lease table as models, and instances on them.
//!
//! - [`kinesis`]: the stream that all instances share.
//! - [`scripted_service`] and [`scripted_table`]: the service and the lease table as one instance sees them. Each has a
//!   [`script`] of faults and a log of its calls.
//! - [`quotas`]: the limits and the latency of reads, for a service that applies them.
//! - [`put_service`]: a service that accepts records as the test plans it.
//! - [`limit`]: the limit of a sink.
//! - [`host`]: a runtime with a separate clock.
//! - [`harness`]: instances, and shorthands for tests.

pub(super) mod clock;
pub(super) mod counted_listings;
pub(super) mod harness;
pub(super) mod host;
pub(super) mod kinesis;
pub(super) mod limit;
mod line;
pub(super) mod network;
pub(super) mod put_service;
pub(super) mod quotas;
pub(super) mod script;
pub(super) mod scripted_service;
pub(super) mod scripted_table;
pub(super) mod spoilable_table;
pub(super) mod stale_reads;

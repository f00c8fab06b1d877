//! The calls to other systems, and the bytes that they carry.
//!
//! - [`kinesis`] makes the calls on Kinesis, and [`wire`] has the formats inside a record.
//! - [`aws`] has the configuration, credentials and connections for Kinesis and DynamoDB.
//! - `postgres` has the connections for the lease store and the sink on PostgreSQL.

pub(crate) mod aws;
pub(crate) mod kinesis;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
pub(crate) mod wire;

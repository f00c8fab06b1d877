//! Information about the external services that one task obtains and all tasks share.
//!
//! For Kinesis, this is the stream's [`key_distribution`], [`retention`], [`service_clock`] and [`fan_out_state`], and
//! this instance's [`read_health`]. For the lease store, it is the timeout for [`lease_reads`], and the [`siblings`]
//! that share these reads.

pub(crate) mod fan_out_state;
pub(crate) mod key_distribution;
pub(crate) mod lease_reads;
pub(crate) mod read_health;
pub(crate) mod retention;
pub(crate) mod service_clock;
pub(crate) mod siblings;

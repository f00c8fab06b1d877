//! What one task learns of the services for all others. Of the stream: its [`distribution`] of keys, [`retention`],
//! [`service_clock`] and [`fan_out_state`], and the [`read_health`] of this instance. Of the lease store: how long
//! [`lease_reads`] take, and which [`siblings`] share them.

pub(crate) mod fan_out_state;
pub(crate) mod key_distribution;
pub(crate) mod lease_reads;
pub(crate) mod read_health;
pub(crate) mod retention;
pub(crate) mod service_clock;
pub(crate) mod siblings;

//! What a subscription is configured with: plain values, and pure decisions on them.
//!
//! - `redelivery`: when a record that was given back is redelivered, and when it becomes a dead letter or an error.
//! - `dead_letter_function`: the function of a user that stores dead letters.
//! - `max_age`: which records are too old to be delivered, and what happens to them.
//! - `position_sink`: which sink stores the positions.
//! - `fan_out`: which consumer of enhanced fan-out a subscription uses.
//! - `settings`: all settings of one subscription, with their defaults.
//! - `timing`: the waits and probes between the stream and the sink.
//! - `stream_arn`: streams that are given by their ARN.
//! - `wire_format`: the format in which records travel.
//! - `limits`: the limits of Kinesis, and the checks that refuse a value before a request is sent.
//!
//! The builders in `subscription`, `publishing` and `broker` make these values and document each setting; the folders
//! above only read them. This folder does no I/O and reads no clock: the caller passes the time. Read `settings` first.

pub(crate) mod dead_letter_function;
pub(crate) mod fan_out;
pub(crate) mod limits;
pub(crate) mod max_age;
pub(crate) mod position_sink;
pub(crate) mod redelivery;
pub(crate) mod settings;
pub(crate) mod stream_arn;
pub(crate) mod timing;
pub(crate) mod wire_format;

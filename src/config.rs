//! The configuration of a subscription: plain values, and pure functions of those values.
//!
//! - `redelivery`: when a nacked record is redelivered, and when it becomes a dead letter or an error.
//! - `dead_letter_function`: a user-provided function that stores dead letters.
//! - `sink_check`: a user-provided function that says whether the sink works.
//! - `max_age`: which records are too old to be delivered, and what happens to them.
//! - `position_sink`: which sink stores the positions.
//! - `fan_out`: which enhanced fan-out consumer a subscription uses.
//! - `settings`: all settings of one subscription, with their defaults.
//! - `timing`: the timeouts, backoffs and probe intervals between the stream and the sink.
//! - `stream_arn`: parsing and validation of stream ARNs.
//! - `wire_format`: the encoding of the Kinesis calls that carry records.
//! - `limits`: the limits of Kinesis, and the checks that reject a value before a request is sent.
//!
//! The builders in `subscription`, `publishing` and `broker` create these values and document each setting. The other
//! higher layers only read them. This module does no I/O and reads no clock: callers pass the time in. Read `settings`
//! first.

pub(crate) mod dead_letter_function;
pub(crate) mod fan_out;
pub(crate) mod limits;
pub(crate) mod max_age;
pub(crate) mod position_sink;
pub(crate) mod redelivery;
pub(crate) mod settings;
pub(crate) mod sink_check;
pub(crate) mod stream_arn;
pub(crate) mod timing;
pub(crate) mod wire_format;

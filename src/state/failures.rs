//! What follows when a function of the user's fails. [`nack`] decides what becomes of the record, unless the
//! [`breaker`] excuses the attempt. The breaker keeps a [`streak`] of failures for each function, looks for
//! [`evidence`] that the function works, and admits only [`probes`] during an outage. All deliveries reach it through
//! the [`shared_breaker`]. [`panics`] decides whether a panic goes on. The retries of `handle` have [`jittered_backoff`].
//! [`failing_shard`] detects an outage that concerns only one shard.

pub(crate) mod breaker;
pub(crate) mod evidence;
pub(crate) mod failing_shard;
pub(crate) mod jittered_backoff;
pub(crate) mod nack;
pub(crate) mod panics;
pub(crate) mod probes;
pub(crate) mod shared_breaker;
pub(crate) mod streak;

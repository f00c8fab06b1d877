//! Handling of failures in the user's functions.
//!
//! - [`nack`] decides what happens to the record, unless the [`breaker`] exempts the attempt from counting.
//! - The breaker tracks a [`streak`] of failures for each function, collects [`evidence`] that the function works, and
//!   admits only [`probes`] during an outage. Deliveries access it through the [`shared_breaker`].
//! - [`evidence_wait`] decides when an acknowledged record is delivered again, because no new record can bring
//!   evidence.
//! - [`panics`] decides whether a panic is rethrown.
//! - [`jittered_backoff`] computes the retry delays of `handle`.
//! - [`failing_shard`] detects an outage that affects only one shard.

pub(crate) mod breaker;
pub(crate) mod evidence;
pub(crate) mod evidence_wait;
pub(crate) mod failing_shard;
pub(crate) mod jittered_backoff;
pub(crate) mod nack;
pub(crate) mod panics;
pub(crate) mod probes;
pub(crate) mod shared_breaker;
pub(crate) mod streak;

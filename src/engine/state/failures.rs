//! Handling of failures in the user's functions.
//!
//! - [`judge`] decides what happens to the record, from the kind of [`nack`] and the answer of the [`breaker`].
//! - The breaker tracks the answers of the user's [`check`], a [`streak`] of failures for each function, and the
//!   [`successes`] that end a streak. It admits only [`probes`] during an outage. Deliveries access it through the
//!   [`shared_breaker`].
//! - [`panics`] decides whether a panic is rethrown.
//! - [`jittered_backoff`] computes the retry delays of `handle`.

pub(crate) mod breaker;
pub(crate) mod check;
pub(crate) mod jittered_backoff;
pub(crate) mod judge;
pub(crate) mod nack;
pub(crate) mod panics;
pub(crate) mod probes;
pub(crate) mod shared_breaker;
pub(crate) mod streak;
pub(crate) mod successes;

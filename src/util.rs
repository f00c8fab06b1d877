//! Small utilities that are independent of Kinesis.
//!
//! - `atomics`: the atomic types, which the interleaving tests replace.
//! - `backoff`: exponential backoff and jitter.
//! - `circuit`: a circuit breaker, which holds back calls after failures.
//! - `clock`: wall-clock time. All other code measures time with tokio's monotonic clock.
//! - `coop_snapshot`: detects whether the current task has yielded since a snapshot was taken.
//! - `count_guard`: adds to a shared count for as long as a value lives.
//! - `escape`: escapes control characters in text from external sources.
//! - `logical_time`: orders events across threads, without reading a clock.
//! - `mutex`: locks a mutex, ignoring poisoning.
//! - `on_drop`: runs a closure at the end of a scope.
//! - `pool_wait`: lets a timeout report that the call was waiting for a pooled connection.
//! - `redacted`: hides payloads and keys in `Debug` output, and removes quoted values from reasons in errors and logs.
//! - `serialized`: serializes `Arc<str>` fields, with the `serde` feature.
//! - `signals`: listens for Ctrl-C and SIGTERM, and their Windows equivalents.
//! - `starvation`: detects whether the current task has run for a long time without yielding.
//! - `stopwatch`: measures the total time during which at least one guard is held.
//! - `surrogates`: repairs JSON that contains unpaired surrogates.
//! - `timer`: a timer for hand-written streams.
//! - `truncate`: truncates text from external sources.
//! - `watched`: a shared value whose changes tasks can wait for. Waiters are woken in FIFO order.
//! - `yielding`: makes a loop that always has work yield to other futures and tasks.
//!
//! This is the lowest folder: it imports nothing from this crate, and every folder may use it.

pub(crate) mod atomics;
pub(crate) mod backoff;
pub(crate) mod circuit;
pub(crate) mod clock;
pub(crate) mod coop_snapshot;
pub(crate) mod count_guard;
pub(crate) mod digest;
pub(crate) mod escape;
pub(crate) mod logical_time;
pub(crate) mod mutex;
pub(crate) mod on_drop;
pub(crate) mod pool_wait;
pub(crate) mod redacted;
#[cfg(feature = "serde")]
pub(crate) mod serialized;
pub(crate) mod signals;
pub(crate) mod starvation;
pub(crate) mod stopwatch;
pub(crate) mod surrogates;
pub(crate) mod timer;
pub(crate) mod truncate;
pub(crate) mod watched;
pub(crate) mod yielding;

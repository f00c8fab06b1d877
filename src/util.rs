//! Small tools that know nothing about Kinesis.
//!
//! - `atomics`: the atomics that the interleaving tests replace.
//! - `backoff`: pauses that double, and jitter.
//! - `circuit`: a circuit breaker, which lets fewer calls through after failures.
//! - `clock`: wall time. Every other part measures time with tokio's monotonic clock.
//! - `cut`: shortens texts that come from outside.
//! - `mutex`: how this crate locks a mutex.
//! - `queued`: how a call that is abandoned tells that it waited for a pool.
//! - `redacted`: what `Debug` shows of payloads and keys, and what errors and logs show of a reason.
//! - `serialized`: how shared texts are serialized, with the feature `serde`.
//! - `signals`: Ctrl-C and SIGTERM, and their like on Windows.
//! - `starvation`: whether the current task has gone on for long without a yield.
//! - `stopwatch`: the total time for which any of several holders was in some state.
//! - `surrogates`: mends JSON that has half a surrogate pair.
//! - `coop_snapshot`: whether the current task has yielded since an earlier moment.
//! - `timer`: a timer for hand-written streams.
//! - `watched`: a shared value. Tasks can wait for a change; the first to wait wakes first.
//! - `yielding`: how a loop that always has work lets others run.
//!
//! This is the lowest folder: it imports nothing from this crate, and every folder may use it.

pub(crate) mod atomics;
pub(crate) mod backoff;
pub(crate) mod circuit;
pub(crate) mod clock;
pub(crate) mod coop_snapshot;
pub(crate) mod mutex;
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

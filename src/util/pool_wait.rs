//! Tracks how long a call waits for a pooled connection, so that a caller that times the call out can report the cause.
//! The wait is passed through a task-local, because the public `LeaseStore` trait sits between the pool and the caller,
//! and has no way to carry it.

use std::cell::Cell;

use futures::future::Either;
use tokio::time::{Duration, Instant, timeout};

tokio::task_local! {
    static POOL_WAIT: Cell<PoolWaitTime>;
}

/// The time that a call has spent waiting for a pooled connection: the `total` of its finished waits, and the start of
/// the current wait, if any.
#[derive(Clone, Copy, Debug, Default)]
struct PoolWaitTime {
    total: Duration,
    since: Option<Instant>,
}

/// The error for a call that exceeded its time limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CallTimedOut {
    pub(crate) limit: Duration,
    /// Whether the call spent at least a third of `limit` waiting for a pooled connection.
    was_queued: bool,
}

impl CallTimedOut {
    /// Returns a hint to append to the error message if the call was delayed by the pool, or else an empty string.
    pub(crate) fn advice(self) -> &'static str {
        if self.was_queued { ", while the call waited for a free connection: raise max_connections()" } else { "" }
    }
}

/// Runs `call` with a timeout of `limit`. On a timeout, the error records whether at least a third of that time was
/// spent waiting for a pooled connection, as measured by `track_pool_wait`. The caller can then advise raising
/// `max_connections`.
pub(crate) fn timeout_with_pool_wait<T>(
    limit: Duration,
    call: impl Future<Output = T> + Send,
) -> impl Future<Output = Result<T, CallTimedOut>> + Send {
    // Box the call, or its size would be added to every future that wraps it.
    let call = Box::pin(call);
    let timed_call = async move {
        timeout(limit, call).await.map_err(|_| {
            let PoolWaitTime { total, since } = POOL_WAIT.try_with(Cell::get).unwrap_or_default();
            CallTimedOut {
                limit,
                was_queued: total + since.map_or(Duration::ZERO, |since| since.elapsed()) >= limit / 3,
            }
        })
    };
    // The store's own timeout is nested inside its caller's timeout, and both need the wait time, so reuse an existing
    // scope.
    if POOL_WAIT.try_with(|_| ()).is_ok() {
        Either::Left(timed_call)
    } else {
        Either::Right(POOL_WAIT.scope(Cell::default(), timed_call))
    }
}

/// Awaits `wait`, and records its duration as time spent waiting for a pooled connection, for any enclosing
/// [`timeout_with_pool_wait`].
#[cfg(any(test, feature = "postgres"))]
pub(crate) async fn track_pool_wait<T>(wait: impl Future<Output = T> + Send) -> T {
    let since = Instant::now();
    _ = POOL_WAIT.try_with(|wait| wait.set(PoolWaitTime { since: Some(since), ..wait.get() }));
    let output = wait.await;
    _ = POOL_WAIT.try_with(|wait| wait.set(PoolWaitTime { total: wait.get().total + since.elapsed(), since: None }));
    output
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_late_call_blames_the_pool_if_it_waited_for_a_third_of_its_time() {
        for (queued, was_queued) in [(0, false), (900, false), (1_000, true), (9_000, true)] {
            let call = async {
                track_pool_wait(sleep(Duration::from_millis(queued))).await;
                sleep(Duration::from_secs(9)).await;
            };
            assert_eq!(
                timeout_with_pool_wait(Duration::from_secs(3), call).await.unwrap_err().was_queued,
                was_queued,
                "{queued}"
            );
        }
    }
}

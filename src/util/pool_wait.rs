//! Lets a call say that it waits for a connection, so that a caller who abandons it can name the cause. The public
//! trait of a lease store stands between the two, and has no place for this.

use std::cell::Cell;

use futures::future::Either;
use tokio::time::{Duration, Instant, timeout};

tokio::task_local! {
    static POOL_WAIT: Cell<PoolWaitTime>;
}

/// The time that a call has waited in the queue of a pool.
#[derive(Clone, Copy, Debug, Default)]
struct PoolWaitTime {
    total: Duration,
    since: Option<Instant>,
}

/// A call took too long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CallTimedOut {
    pub(crate) limit: Duration,
    /// A third of the time or more went into waiting for a pool.
    was_queued: bool,
}

impl CallTimedOut {
    /// What to add to the text of an error.
    pub(crate) fn advice(self) -> &'static str {
        if self.was_queued { ", while the call waited for a free connection: raise max_connections()" } else { "" }
    }
}

/// Abandons a call after this time.
pub(crate) fn timeout_with_pool_wait<T>(
    limit: Duration,
    call: impl Future<Output = T> + Send,
) -> impl Future<Output = Result<T, CallTimedOut>> + Send {
    // Without the box, each future around the call would reserve room for it.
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
    // The store has a limit of its own inside that of its caller, and both need to know of the wait.
    if POOL_WAIT.try_with(|_| ()).is_ok() {
        Either::Left(timed_call)
    } else {
        Either::Right(POOL_WAIT.scope(Cell::default(), timed_call))
    }
}

/// Counts the time of this future as a wait for a pool.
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

//! Timer helpers: a reusable timer for streams, a sleep with an optional deadline, and a callback for slow futures.

use std::{
    future::pending,
    pin::Pin,
    task::{Context, Poll},
};

use tokio::{
    runtime::{self, Handle},
    time::{Duration, Instant, Sleep, sleep_until, timeout},
};

/// A reusable timer whose deadline a stream sets on each poll.
///
/// The first poll on a runtime allocates, and later polls do not. A tokio timer is bound to one runtime, and the stream
/// may be polled on several, so the timer is recreated when the runtime changes.
#[derive(Debug, Default)]
pub(crate) struct Timer(Option<(runtime::Id, Pin<Box<Sleep>>)>);

impl Timer {
    /// Returns `Ready` once `at` has been reached. Otherwise schedules the task to be woken at `at`.
    pub(crate) fn poll(&mut self, at: Instant, cx: &mut Context<'_>) -> Poll<()> {
        self.set(at).poll(cx)
    }

    /// Sets the deadline to `at`, and returns the underlying sleep. Moving a running timer to a later deadline takes no
    /// lock in the runtime.
    pub(crate) fn set(&mut self, at: Instant) -> Pin<&mut Sleep> {
        let current_runtime = Handle::current().id();
        self.0.take_if(|(runtime, _)| *runtime != current_runtime);
        let (_, sleep) = self.0.get_or_insert_with(|| (current_runtime, Box::pin(sleep_until(at))));
        if sleep.deadline() != at {
            sleep.as_mut().reset(at);
        }
        sleep.as_mut()
    }
}

/// Sleeps until `at`, or forever if `at` is `None`.
///
/// # Cancel safety
///
/// This function is cancel safe.
pub(crate) async fn sleep_until_some(at: Option<Instant>) {
    match at {
        Some(at) => sleep_until(at).await,
        None => pending().await,
    }
}

/// Awaits `future` to completion, and calls `on_slow` once if it is still running after `limit`.
pub(crate) async fn notify_if_slow<T: Send>(
    limit: Duration,
    mut future: impl Future<Output = T> + Send + Unpin,
    on_slow: impl FnOnce() + Send,
) -> T {
    if let Ok(output) = timeout(limit, &mut future).await {
        return output;
    }
    on_slow();
    future.await
}

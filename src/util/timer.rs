//! Timers: one that a stream sets anew with each poll, one for an optional time, and one for a late future.

use std::{
    future::pending,
    pin::Pin,
    task::{Context, Poll},
};

use tokio::{
    runtime::{self, Handle},
    time::{Duration, Instant, Sleep, sleep_until, timeout},
};

/// A timer that a stream sets to a time whenever it is polled. The first poll on a runtime allocates; later ones do
/// not. A timer of tokio belongs to one runtime, and the stream may be polled on several.
#[derive(Debug, Default)]
pub(crate) struct Timer(Option<(runtime::Id, Pin<Box<Sleep>>)>);

impl Timer {
    /// Ready once the time has come. Until then the timer wakes the task at that time.
    pub(crate) fn poll(&mut self, at: Instant, cx: &mut Context<'_>) -> Poll<()> {
        self.set(at).poll(cx)
    }

    /// A sleep until this time. Moving a running timer to a later time takes no lock of the runtime.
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

/// Waits until this time; never returns if there is none.
///
/// # Cancel safety
///
/// Cancel safe.
pub(crate) async fn sleep_until_some(at: Option<Instant>) {
    match at {
        Some(at) => sleep_until(at).await,
        None => pending().await,
    }
}

/// Awaits a future to its end, and calls `late` once if that takes longer than `limit`.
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

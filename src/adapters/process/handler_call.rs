//! One call of the handler of `process` or `process_chunks`.

use std::{
    fmt::Display,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use pin_project::pin_project;
use tokio::time::Instant;

use super::{batch_failures::CallAnswer, batch_parts::BatchParts};
use crate::{
    adapters::calls::call_timeout::CallTimeout,
    config::timing::CLONE_RECHECK,
    delivery::step::{WatchedCalls, poll_scope},
    util::timer::Timer,
};

/// One call of the handler, with the batch that it belongs to.
#[pin_project]
pub(super) struct HandlerCall<T, Fut> {
    // The first field, so it is dropped first: the parts need the batch that the handler has. None after it has
    // finished.
    #[pin]
    future: Option<Fut>,
    // None after the call is over.
    parts: Option<BatchParts<T>>,
    timeout: Option<CallTimeout>,
    has_succeeded: bool,
    timer: Timer,
    _watch: Option<WatchedCalls>,
}

/// The batch of a call that is over.
pub(super) struct FinishedCall<T> {
    pub(super) parts: BatchParts<T>,
    /// The call has acknowledged at least one item.
    pub(super) has_succeeded: bool,
}

impl<T, Fut> HandlerCall<T, Fut> {
    /// Begins the call. `call_handler` gives the handler the part that `parts` has chosen.
    pub(super) fn start(
        mut parts: BatchParts<T>,
        call_handler: impl FnOnce() -> Fut,
        timeout: Option<Duration>,
        watch: Option<WatchedCalls>,
    ) -> Self {
        let future = poll_scope::with_cleared_scope(|| catch_unwind(AssertUnwindSafe(call_handler)));
        let future = future.map_err(|panic| parts.panicked(panic)).ok();
        Self {
            future,
            parts: Some(parts),
            timeout: timeout.map(CallTimeout::started),
            has_succeeded: false,
            timer: Timer::default(),
            _watch: watch,
        }
    }
}

impl<T, Fut, R, X> Future for HandlerCall<T, Fut>
where
    Fut: Future<Output = Result<R, X>>,
    R: Into<CallAnswer>,
    X: Display,
{
    type Output = Option<FinishedCall<T>>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut this = self.project();
        if let Some(future) = this.future.as_mut().as_pin_mut() {
            let poll_handler = || match this.timeout.as_mut() {
                Some(timeout) => timeout.poll(future, cx),
                None => future.poll(cx).map(Ok),
            };
            let answer = match catch_unwind(AssertUnwindSafe(poll_handler)) {
                Ok(polled) => Ok(ready!(polled)),
                Err(panic) => Err(panic),
            };
            this.future.set(None);
            match (this.parts.as_mut(), answer) {
                // This drops the answer, which may hold the batch.
                (Some(parts), Ok(Ok(answer))) => *this.has_succeeded = parts.called(answer.map(Into::into)),
                (Some(parts), Ok(Err(limit))) => parts.timed_out(limit),
                (Some(parts), Err(panic)) => parts.panicked(panic),
                (None, _) => {}
            }
        }
        while let Some(pause) = this.parts.as_mut().and_then(BatchParts::settle_call)
            // A longer pause is no part of the call: the next step of the batch waits for it.
            && pause <= CLONE_RECHECK
        {
            ready!(this.timer.poll(Instant::now() + pause, cx));
        }
        Poll::Ready(this.parts.take().map(|parts| FinishedCall { parts, has_succeeded: *this.has_succeeded }))
    }
}

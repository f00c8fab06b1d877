//! The end of a pipeline, which is the same for every step that ends one (B9).
//!
//! Such a step implements [`Calls`], and wraps an [`Ending`]. Whether its calls finish, fail or panic, the ending drops
//! the pipeline, waits until the subscriptions have closed, and only then returns. So `main` may return right after it.

use std::{
    ops::DerefMut,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    pin::Pin,
    task::{Context, Poll, ready},
    thread,
};

use pin_project::{pin_project, pinned_drop};
use tokio::time::Instant;

use crate::{
    delivery::step::{StepInput, cancel_calls},
    error::KinesisError,
};

/// The source and the calls of a step that ends a pipeline.
///
/// The ending drops this value to cancel the calls. Such a drop acknowledges no record, and uses no attempt.
pub(crate) trait Calls<E> {
    /// Returns the input through which the step polls its source.
    fn input(self: Pin<&mut Self>) -> impl DerefMut<Target = StepInput>;

    /// Runs the calls until nothing can proceed. Returns `Ready` once they are finished, or once the input reports that
    /// a deadline has passed. The result is the error that has ended the step, if any.
    fn poll_calls(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), E>>;
}

/// The future of a step that ends a pipeline.
#[pin_project(PinnedDrop)]
pub(crate) struct Ending<C, E> {
    /// `None` once the future only waits for the subscriptions.
    #[pin]
    pub(crate) calls: Option<C>,
    /// The input and the result of the calls, from then until the future completes.
    closing: Option<(StepInput, thread::Result<Result<(), E>>)>,
}

impl<C, E> Ending<C, E> {
    pub(crate) fn new(calls: C) -> Self {
        Self { calls: Some(calls), closing: None }
    }
}

impl<C: Calls<E>, E: From<KinesisError>> Future for Ending<C, E> {
    type Output = Result<(), E>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut this = self.project();
        if let Some(mut calls) = this.calls.as_mut().as_pin_mut() {
            let started_at = Instant::now();
            let polled = catch_unwind(AssertUnwindSafe(|| calls.as_mut().poll_calls(cx)));
            calls.as_mut().input().record_busy_since(started_at);
            let result = match polled {
                Ok(polled) => Ok(ready!(polled)),
                Err(panic) => Err(panic),
            };
            *this.closing = Some((calls.input().abandon(), result));
            cancel_calls(|| this.calls.set(None));
        }
        let Some((input, _)) = this.closing else { return Poll::Pending };
        let outcome = ready!(input.poll_outcome(cx));
        let Some((input, result)) = this.closing.take() else { return Poll::Pending };
        let result = result.unwrap_or_else(|panic| resume_unwind(panic));
        Poll::Ready(input.end_with(result).and_then(|()| Ok(outcome?)))
    }
}

#[pinned_drop]
impl<C, E> PinnedDrop for Ending<C, E> {
    fn drop(self: Pin<&mut Self>) {
        cancel_calls(|| self.project().calls.set(None));
    }
}

//! The future for a single handler call in `process` or `process_chunks`.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use pin_project::pin_project;
use tokio::time::Instant;

use super::{batch_failures::HandlerResponse, sub_batches::SubBatches};
use crate::{
    adapters::{batches::batch::Batch, calls::call_timeout::CallTimeout},
    config::timing::CLONE_RECHECK_INTERVAL,
    delivery::step::{WatchedCalls, poll_scope},
    util::timer::Timer,
};

pub(super) struct Handler<F, Fut: Future> {
    call: F,
    /// A pointer keeps the result's type parameters, which only inference can choose, out of the step's type.
    interpret: fn(Fut::Output) -> HandlerResponse,
    pub(super) timeout: Option<Duration>,
}

impl<F, Fut: Future> Handler<F, Fut> {
    pub(super) fn new(call: F, interpret: fn(Fut::Output) -> HandlerResponse) -> Self {
        Self { call, interpret, timeout: None }
    }

    pub(super) fn start<T>(
        &mut self,
        mut sub_batches: SubBatches<T>,
        sub_batch: Arc<Batch<T>>,
        watch: Option<WatchedCalls>,
    ) -> HandlerCall<T, Fut>
    where
        F: FnMut(Arc<Batch<T>>) -> Fut,
    {
        let future = poll_scope::with_cleared_scope(|| catch_unwind(AssertUnwindSafe(|| (self.call)(sub_batch))));
        let future = future.map_err(|panic| sub_batches.on_panic(panic)).ok();
        HandlerCall {
            future,
            sub_batches: Some(sub_batches),
            interpret: self.interpret,
            timeout: self.timeout.map(CallTimeout::started),
            timer: Timer::default(),
            _watch: watch,
        }
    }
}

/// A running handler call, together with the batch that it belongs to. The future catches panics, applies the timeout,
/// settles the call's records, and returns the batch.
#[pin_project]
pub(super) struct HandlerCall<T, Fut: Future> {
    // The handler's future, or `None` once it has finished. Declared first so that it is dropped first, because
    // dropping `sub_batches` needs sole ownership of the batch that the handler holds.
    #[pin]
    future: Option<Fut>,
    // `None` once the call is over and the batch has been returned.
    sub_batches: Option<SubBatches<T>>,
    interpret: fn(Fut::Output) -> HandlerResponse,
    timeout: Option<CallTimeout>,
    timer: Timer,
    _watch: Option<WatchedCalls>,
}

impl<T, Fut: Future> Future for HandlerCall<T, Fut> {
    type Output = SubBatches<T>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut this = self.project();
        let Some(sub_batches) = this.sub_batches.as_mut() else { return Poll::Pending };
        if let Some(future) = this.future.as_mut().as_pin_mut() {
            let poll_handler = || match this.timeout.as_mut() {
                Some(timeout) => timeout.poll(future, cx),
                None => future.poll(cx).map(Ok),
            };
            let result = match catch_unwind(AssertUnwindSafe(poll_handler)) {
                Ok(polled) => Ok(ready!(polled)),
                Err(panic) => Err(panic),
            };
            this.future.set(None);
            match result {
                // This consumes the result, which may hold a clone of the batch.
                Ok(Ok(result)) => sub_batches.on_handler_result((this.interpret)(result)),
                Ok(Err(limit)) => sub_batches.on_timeout(limit),
                Err(panic) => sub_batches.on_panic(panic),
            }
        }
        while let Some(delay) = sub_batches.settle_call()
            // Wait here only briefly for another task to drop its clone of the batch. A longer wait is not part of the
            // call, and is left to the batch's next step.
            && delay <= CLONE_RECHECK_INTERVAL
        {
            ready!(this.timer.poll(Instant::now() + delay, cx));
        }
        this.sub_batches.take().map_or(Poll::Pending, Poll::Ready)
    }
}

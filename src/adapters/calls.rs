//! Calls a function of the user's for each delivery, and retries the calls that fail (A14). [`RetryingCalls`] runs them in a
//! [`KeyedExecutor`], asks [`handler_error`] what a failure means, and keeps the delivery in its [`retry_queue`].
//! [`map_retrying`] yields what has succeeded, and [`handle`] acknowledges it. Parallel calls run in [`call_tasks`].
//!
//! **The function is cloned for each call, and called as `AsyncFnOnce`.** The future of an `AsyncFn` borrows the
//! function, and the compiler then cannot prove that a pipeline with a borrowing closure is `Send`.
//!
//! **A delivery that waits for its retry takes none of the `n` slots,** or `n` poison records would stop all others. It
//! keeps its key busy. Only the [`refused_items`] of an overloaded sink keep their slots, which slows the step down.

mod call_tasks;
pub(super) mod call_timeout;
pub(crate) mod handle;
pub(crate) mod handler_error;
pub(crate) mod map_retrying;
mod poll_scheduler;
mod refused_items;
mod retry_queue;

use std::{
    future::poll_fn,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::FutureExt;
use tokio::time::Instant;

use self::{
    call_tasks::{CallSpawner, RunningCall},
    call_timeout::{CallTimeout, CallTimeoutPool},
    handler_error::{FailureClass, FunctionError, classify_error},
    refused_items::RefusedItems,
    retry_queue::{DueRetry, QueuedRetry, RetryQueue, should_skip_call},
};
use super::concurrent::{KeyedExecutor, RetryBacklog, key_order::QueueBy, waiting::BusyQueue};
use crate::{
    config::redelivery::NackReason,
    delivery::{
        Delivery,
        step::{
            DeliveryPoll, Nack, PanicPayload, RetryLocation, SavedAttempts, StartPhase, StepCall, StepId,
            StepRetryState, StepRole, admit_start, panic_reason,
        },
    },
};

/// A delivery on its way through a call. Dropping it nacks the delivery, whatever `on_drop` says.
///
/// The future of a call is moved several times for each record. So what only a failure needs is boxed.
struct AttemptGuard<T> {
    delivery: Option<Delivery<T>>,
    /// None in the first call.
    retry_state: Option<Box<StepRetryState>>,
    timeout: Option<Box<CallTimeout>>,
}

impl<T> Drop for AttemptGuard<T> {
    #[inline]
    fn drop(&mut self) {
        if let Some(delivery) = self.delivery.take() {
            delivery.nack_unseen();
        }
    }
}

/// What follows from a failed call, and why.
type CallFailure = Box<(FailureClass, NackReason)>;

/// The end of one call.
#[expect(missing_debug_implementations, reason = "no user gets one")]
pub struct Called<T, U> {
    attempt: AttemptGuard<T>,
    /// None if the call was left out.
    result: Option<Result<(U, StepCall), CallFailure>>,
}

impl<T, U> Called<T, U> {
    /// The end of a call that was dropped, which has nacked its delivery.
    fn cancelled() -> Self {
        Self { attempt: AttemptGuard { delivery: None, retry_state: None, timeout: None }, result: None }
    }
}

fn call<T, U, X: FunctionError<Kind>, Kind>(
    f: impl AsyncFnOnce(&Delivery<T>) -> Result<U, X>,
    delivery: Delivery<T>,
    retry_state: Option<Box<StepRetryState>>,
    step: StepId,
    timeout: Option<Box<CallTimeout>>,
) -> impl Future<Output = Called<T, U>> {
    let was_running = delivery.handle().is_running();
    let mut attempt = AttemptGuard { delivery: Some(delivery), retry_state, timeout };
    async move {
        let Some(delivery) = &attempt.delivery else { return Called { attempt, result: None } };
        // The parts of a record may have waited in `split_each` for long.
        if !admit_start(delivery.handle(), StartPhase::FirstPoll { was_running })
            || delivery.is_part() && should_skip_call(delivery)
        {
            return Called { attempt, result: None };
        }
        let call = delivery.handle().start_call(step);
        // No reference to the delivery is kept across the await: the future would be `Send` only if `T` is `Sync`.
        let call_result = 'called: {
            let future = match catch_unwind(AssertUnwindSafe(move || f(delivery))) {
                Ok(future) => future,
                Err(panic) => break 'called Ok(Err(panic)),
            };
            let future = pin!(future);
            let mut future = AssertUnwindSafe(future).catch_unwind();
            match &mut attempt.timeout {
                Some(timeout) => {
                    timeout.start();
                    poll_fn(move |cx| timeout.poll(Pin::new(&mut future), cx)).await
                }
                None => Ok(future.await),
            }
        };
        let result = match call_result {
            Ok(Ok(Ok(value))) => Some(Ok((value, call))),
            Ok(Ok(Err(error))) => attempt.delivery.as_ref().map(|delivery| {
                let has_dead_letters = delivery.handle().settings().retries.has_dead_letters();
                Err(Box::new(classify_error(&*error.into_error(), has_dead_letters)))
            }),
            Ok(Err(panic)) => attempt.delivery.as_ref().map(|delivery| Err(Box::new(panic_failure(delivery, panic)))),
            Err(limit) => Some(Err(Box::new(timeout_failure(limit)))),
        };
        Called { attempt, result }
    }
}

fn panic_failure<T>(delivery: &Delivery<T>, panic: PanicPayload) -> (FailureClass, NackReason) {
    (FailureClass::Nack(Nack::Panicked), panic_reason(delivery, None, panic))
}

pub(super) fn timeout_failure(limit: Duration) -> (FailureClass, NackReason) {
    let reason =
        NackReason::from_message(format_args!("the call took more than {limit:?}: raise timeout(), or make it faster"));
    (FailureClass::Nack(Nack::TimedOut), reason)
}

/// [`call`], whose future has no name.
type CallFn<T, F, Fut> = fn(F, Delivery<T>, Option<Box<StepRetryState>>, StepId, Option<Box<CallTimeout>>) -> Fut;

/// Makes the calls of one step.
struct CallStarter<T, F, Fut> {
    f: F,
    call: CallFn<T, F, Fut>,
    timeouts: CallTimeoutPool,
    /// Set by `parallel()`.
    spawner: Option<CallSpawner<Fut>>,
    step_id: StepId,
}

impl<T, F: Clone, Fut> CallStarter<T, F, Fut> {
    #[inline]
    fn start(
        &mut self,
        delivery: Delivery<T>,
        retry_state: Option<Box<StepRetryState>>,
        limit: Option<Duration>,
    ) -> RunningCall<Fut> {
        let mut timeout = self.timeouts.take(limit);
        let Some(spawner) = &mut self.spawner else {
            return RunningCall::Inline((self.call)(self.f.clone(), delivery, retry_state, self.step_id, timeout));
        };
        let shard = delivery.handle().clone();
        let queued = timeout.as_mut().map(|timeout| Arc::clone(timeout.queue_time.get_or_insert_default()));
        spawner.spawn((self.call)(self.f.clone(), delivery, retry_state, self.step_id, timeout), shard, queued)
    }
}

/// The running calls of one step, and its retries. Drop it before its source.
pub(super) struct RetryingCalls<T, F, Fut> {
    pub(super) work: KeyedExecutor<T, RunningCall<Fut>>,
    retries: RetryQueue<T>,
    refused: RefusedItems<T>,
    starter: CallStarter<T, F, Fut>,
    /// The last failure was a timeout.
    last_call_timed_out: bool,
}

pub(super) fn retrying_calls<T, U, X, Kind, F>(
    max_items: Option<usize>,
    n: usize,
    f: F,
    role: StepRole,
) -> RetryingCalls<T, F, impl Future<Output = Called<T, U>> + use<T, U, X, Kind, F>>
where
    F: AsyncFnOnce(&Delivery<T>) -> Result<U, X>,
    X: FunctionError<Kind>,
{
    // A single slot keeps the order of a resequencer, although deliveries wait here while one of them fails.
    let queue_by = if role == StepRole::Handle && n <= 1 { QueueBy::ResequencedShard } else { QueueBy::Nothing };
    let work = KeyedExecutor::new(max_items, role, queue_by, n);
    RetryingCalls {
        work,
        retries: RetryQueue::new(),
        refused: RefusedItems::new(),
        starter: CallStarter {
            f,
            call,
            timeouts: CallTimeoutPool::default(),
            spawner: None,
            step_id: StepId::unique(),
        },
        last_call_timed_out: false,
    }
}

impl<T, U, F: Clone, Fut: Future<Output = Called<T, U>>> RetryingCalls<T, F, Fut> {
    /// The next delivery whose call has succeeded, or the next error of the source. `finish` gets the delivery and the
    /// result of its call before its key goes on.
    #[inline]
    pub(super) fn poll_next<R, E>(
        &mut self,
        mut poll_source: impl FnMut(&mut Context<'_>) -> DeliveryPoll<T, E>,
        finish: impl FnOnce(Delivery<T>, U) -> R,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<R, E>>> {
        loop {
            ready!(self.work.yield_point.poll_proceed(cx));
            if self.pending_retries() > 0 {
                self.restart_due();
            }
            let limit = self.work.input.drain_policy.call_timeout;
            let mut call = |delivery, retry_state| self.starter.start(delivery, retry_state, limit);
            match self.work.poll_finished(|_, cx| poll_source(cx), &mut call, cx)? {
                Poll::Ready(Some((Called { mut attempt, result }, queue))) => {
                    if let Some(timeout) = attempt.timeout.take() {
                        self.starter.timeouts.put(timeout);
                    }
                    let Some((result, mut delivery)) =
                        result.and_then(|result| Some((result, attempt.delivery.take()?)))
                    else {
                        drop(attempt);
                        self.work.release_queue(queue);
                        continue;
                    };
                    match result {
                        Ok((value, call)) => {
                            delivery.handle().on_call_success(call);
                            self.on_success(&mut delivery, attempt.retry_state.take());
                            let finished = finish(delivery, value);
                            self.work.release_queue(queue);
                            return Poll::Ready(Some(Ok(finished)));
                        }
                        Err(failure) => self.on_failure(delivery, attempt.retry_state.take(), *failure, queue),
                    }
                }
                Poll::Ready(None) if self.pending_retries() == 0 => return Poll::Ready(None),
                idle => {
                    if idle.is_ready() {
                        self.retries.on_source_end();
                    }
                    if self.pending_retries() == 0 || self.poll_due(cx).is_pending() {
                        let retry_backlog = RetryBacklog {
                            retries: self.retries.len(),
                            refused: self.refused.len(),
                            has_timed_out: self.last_call_timed_out,
                        };
                        ready!(self.work.poll_progress_timeout(retry_backlog, cx));
                        self.retries.nack_all();
                        self.refused.nack_all();
                        return Poll::Ready(None);
                    }
                }
            }
        }
    }

    /// How many deliveries wait for another call.
    #[inline]
    fn pending_retries(&self) -> usize {
        self.retries.len() + self.refused.len()
    }

    /// Waits until one of those deliveries may be due.
    fn poll_due(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.retries.is_empty() && self.retries.poll_due(self.work.has_slot(), cx).is_ready() {
            return Poll::Ready(());
        }
        self.refused.poll_due(cx)
    }

    #[inline]
    fn on_success(&mut self, delivery: &mut Delivery<T>, retry_state: Option<Box<StepRetryState>>) {
        self.retries.on_success();
        self.refused.on_success();
        let Some(retry_state) = retry_state else { return };
        if let Some(saved_attempts) = retry_state.saved_attempts {
            saved_attempts.restore(delivery);
        }
        if let Some(overload) = retry_state.overload {
            overload.on_accepted(Instant::now());
        }
    }

    fn on_failure(
        &mut self,
        delivery: Delivery<T>,
        retry_state: Option<Box<StepRetryState>>,
        (class, reason): (FailureClass, NackReason),
        queue: BusyQueue,
    ) {
        let retry_state = retry_state.map_or_else(StepRetryState::default, |retry_state| *retry_state);
        match class {
            FailureClass::Nack(nack) => self.nack(delivery, retry_state.saved_attempts, (nack, reason), queue),
            FailureClass::Overloaded(retry_after) => {
                let slot = self.work.hold_slot(&delivery, queue);
                self.refused.add(delivery, slot, retry_state, (reason, retry_after));
            }
        }
    }

    fn nack(
        &mut self,
        mut delivery: Delivery<T>,
        saved_attempts: Option<SavedAttempts>,
        (mut nack, reason): (Nack, NackReason),
        queue: BusyQueue,
    ) {
        if self.work.input.role == StepRole::Handle {
            delivery.enable_jitter();
        }
        // `handle` retries only parts in place. No step follows it, so a whole record can be redelivered.
        if self.work.input.role == StepRole::Handle && !delivery.is_part() {
            drop(delivery.nack_in_place(self.starter.step_id, nack, reason, RetryLocation::Stream));
            return self.work.release_queue(queue);
        }
        self.last_call_timed_out = nack == Nack::TimedOut;
        // The end of the input may be a request to stop, which must not turn the records of an outage into dead
        // letters. They are finished if the outage ends within the drain, and otherwise left to the next start.
        if matches!(nack, Nack::Retry(_) | Nack::TimedOut) && self.work.input.is_stopping_in_outage() {
            nack = Nack::Unavailable;
        }
        let saved_attempts = saved_attempts.unwrap_or_else(|| SavedAttempts::save(&mut delivery));
        match delivery.nack_in_place(self.starter.step_id, nack, reason, RetryLocation::Step) {
            Some((delivery, delay)) => self.retries.add(QueuedRetry::new(delivery, saved_attempts, queue), delay),
            None => self.work.release_queue(queue),
        }
    }

    fn restart_due(&mut self) {
        let now = Instant::now();
        let limit = self.work.input.drain_policy.call_timeout;
        let mut call = |delivery, retry_state| self.starter.start(delivery, retry_state, limit);
        self.refused.restart_due(&mut self.work, &mut call);
        while let Some(due) = self.retries.pop_due(self.work.has_slot(), now) {
            match due {
                DueRetry::Restart(delivery, saved_attempts, queue) => {
                    let retry_state = StepRetryState { saved_attempts: Some(saved_attempts), overload: None };
                    self.work.retry(delivery, retry_state, queue, &mut call);
                }
                DueRetry::Nacked(queue) => self.work.release_queue(queue),
            }
        }
    }
}

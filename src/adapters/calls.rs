//! Calls a user function for each delivery, and retries the calls that fail (A14).
//!
//! [`RetryingCalls`] runs the calls in a [`KeyedExecutor`], classifies their errors with [`handler_error`], and keeps
//! failed deliveries in its [`Retries`]. [`map_retrying`] yields the deliveries whose call succeeded, and [`handle`]
//! acknowledges them. [`call_tasks`] spawns the calls of a parallel step.
//!
//! **The function is cloned for each call, and called as `AsyncFnOnce`.** The future of an `AsyncFn` borrows the
//! function, which keeps the compiler from proving that a pipeline with a borrowing closure is `Send`.
//!
//! **A delivery that waits for a retry occupies none of the `n` slots.** Otherwise `n` poison records would block all
//! other records. The delivery does keep its key busy. Only the [`refused_items`] of an overloaded sink keep their
//! slots, in order to slow the step down.

mod call_tasks;
pub(super) mod call_timeout;
pub(crate) mod handle;
pub(crate) mod handler_error;
pub(crate) mod map_retrying;
mod poll_scheduler;
mod refused_items;

use std::{
    future::poll_fn,
    mem,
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
    handler_error::{FailureClass, classify_error},
    refused_items::RefusedItems,
};
use super::{
    concurrent::{
        KeyedExecutor, RetryBacklog,
        key_order::QueueBy,
        waiting::{BusyQueue, StartKind},
    },
    retries::{Retries, should_skip_call},
};
use crate::{
    config::redelivery::NackReason,
    delivery::{
        Delivery,
        step::{
            DeliveryPoll, Nack, PanicPayload, RetryLocation, SavedAttempts, StartPhase, StepId, StepInput,
            StepRetryState, admit_start, panic_reason,
        },
    },
    error::function::FunctionError,
    util::timer::Timer,
};

/// Owns a delivery for the duration of a call. Dropping the guard nacks the delivery.
///
/// A call's future is moved several times per record, so state that only a failure needs is boxed to keep the future
/// small.
struct AttemptGuard<T> {
    delivery: Option<Delivery<T>>,
    /// The state from earlier calls for this delivery. `None` in the first call.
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

type CallFailure = Box<(FailureClass, NackReason)>;

/// The output of one call: the delivery and the result of the user's function.
#[expect(missing_debug_implementations, reason = "no user gets one")]
pub struct Called<T, U> {
    attempt: AttemptGuard<T>,
    /// `None` if the call was skipped or cancelled.
    result: Option<Result<U, CallFailure>>,
}

impl<T, U> Called<T, U> {
    /// Returns the output for a cancelled call. It holds no delivery, because dropping the call has already nacked the
    /// delivery.
    fn cancelled() -> Self {
        Self { attempt: AttemptGuard { delivery: None, retry_state: None, timeout: None }, result: None }
    }
}

/// Returns a future that calls the user's function `f` once for `delivery`, and turns an error, a panic or a timeout
/// into a [`CallFailure`].
///
/// The future skips the call if the work is not wanted by the time of its first poll, for example because the
/// subscription is closing.
fn call<T, U, X: FunctionError<Kind>, Kind>(
    f: impl AsyncFnOnce(&Delivery<T>) -> Result<U, X>,
    delivery: Delivery<T>,
    retry_state: Option<Box<StepRetryState>>,
    timeout: Option<Box<CallTimeout>>,
) -> impl Future<Output = Called<T, U>> {
    let was_running = delivery.handle().is_running();
    let mut attempt = AttemptGuard { delivery: Some(delivery), retry_state, timeout };
    async move {
        let Some(delivery) = &attempt.delivery else { return Called { attempt, result: None } };
        // Check a part again, because it may have waited in `split_each` for a long time.
        if !admit_start(delivery.handle(), StartPhase::FirstPoll { was_running })
            || delivery.is_part() && should_skip_call(delivery)
            || delivery.is_outdated_probe()
            || delivery.handle().refuse_without_sink_check()
        {
            return Called { attempt, result: None };
        }
        // Do not hold a reference to the delivery across the await, or the future would be `Send` only if `T` is
        // `Sync`.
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
            Ok(Ok(Ok(value))) => Some(Ok(value)),
            Ok(Ok(Err(error))) => Some(Err(Box::new(classify_error(&*error.into_error())))),
            Ok(Err(panic)) => attempt.delivery.as_ref().map(|delivery| Err(Box::new(panic_failure(delivery, panic)))),
            Err(limit) => Some(Err(Box::new(timeout_failure(limit)))),
        };
        Called { attempt, result }
    }
}

/// Converts a panic of the user's function into a failed attempt. Resumes unwinding instead if the panic is fatal
/// (A15).
fn panic_failure<T>(delivery: &Delivery<T>, panic: PanicPayload) -> (FailureClass, NackReason) {
    (FailureClass::Nack(Nack::Panicked), panic_reason(delivery, None, panic))
}

pub(super) fn timeout_failure(limit: Duration) -> (FailureClass, NackReason) {
    let reason =
        NackReason::from_message(format_args!("the call took more than {limit:?}: raise timeout(), or make it faster"));
    (FailureClass::Nack(Nack::TimedOut), reason)
}

/// The signature of [`call`]. The future is a type parameter because its type cannot be named.
type CallFn<T, F, Fut> = fn(F, Delivery<T>, Option<Box<StepRetryState>>, Option<Box<CallTimeout>>) -> Fut;

struct CallStarter<T, F, Fut> {
    f: F,
    call: CallFn<T, F, Fut>,
    timeout: Option<Duration>,
    timeouts: CallTimeoutPool,
    /// Spawns each call as a task. `None` unless `parallel()` was called.
    spawner: Option<CallSpawner<Fut>>,
    step_id: StepId,
}

impl<T, F: Clone, Fut> CallStarter<T, F, Fut> {
    /// Creates a call for `delivery` with a clone of the user's function. The call is spawned as a task if the step is
    /// parallel, and is otherwise polled inline.
    #[inline]
    fn start(&mut self, delivery: Delivery<T>, retry_state: Option<Box<StepRetryState>>) -> RunningCall<Fut> {
        let mut timeout = self.timeouts.take(self.timeout);
        let Some(spawner) = &mut self.spawner else {
            return RunningCall::Inline((self.call)(self.f.clone(), delivery, retry_state, timeout));
        };
        let shard = delivery.handle().clone();
        let queue_time = timeout.as_mut().map(|timeout| Arc::clone(timeout.queue_time.get_or_insert_default()));
        spawner.spawn((self.call)(self.f.clone(), delivery, retry_state, timeout), shard, queue_time)
    }
}

/// The running calls and pending retries of one step. Must be dropped before the step's source.
pub(super) struct RetryingCalls<T, F, Fut> {
    pub(super) executor: KeyedExecutor<T, RunningCall<Fut>>,
    /// The failed deliveries, each of which keeps its key busy.
    retries: Retries<T, (SavedAttempts, BusyQueue)>,
    refused: RefusedItems<T>,
    starter: CallStarter<T, F, Fut>,
    last_failure_was_timeout: bool,
    is_source_open: bool,
    timer: Timer,
}

/// Creates the [`RetryingCalls`] for a step that runs up to `n` concurrent calls of `f`.
pub(super) fn retrying_calls<T, U, X, Kind, F>(
    input: StepInput,
    n: usize,
    f: F,
) -> RetryingCalls<T, F, impl Future<Output = Called<T, U>> + use<T, U, X, Kind, F>>
where
    F: AsyncFnOnce(&Delivery<T>) -> Result<U, X>,
    X: FunctionError<Kind>,
{
    // `handle` with a single slot must preserve the order of an upstream resequencer, even while a delivery fails and
    // later deliveries wait here. So resequenced deliveries queue by shard.
    let queue_by = if input.is_ending() && n <= 1 { QueueBy::ResequencedShard } else { QueueBy::Nothing };
    let executor = KeyedExecutor::new(input, queue_by, n);
    RetryingCalls {
        executor,
        retries: Retries::new(),
        refused: RefusedItems::new(),
        starter: CallStarter {
            f,
            call,
            timeout: None,
            timeouts: CallTimeoutPool::default(),
            spawner: None,
            step_id: StepId::unique(),
        },
        last_failure_was_timeout: false,
        is_source_open: true,
        timer: Timer::default(),
    }
}

impl<T, F, Fut> RetryingCalls<T, F, Fut> {
    fn set_timeout(&mut self, timeout: Duration) {
        self.starter.timeout = Some(timeout);
        self.executor.set_timeout(timeout);
    }
}

impl<T, U, F: Clone, Fut: Future<Output = Called<T, U>>> RetryingCalls<T, F, Fut> {
    /// Polls for the next successful call, or the next error of the source. Failed calls are nacked or retried along
    /// the way.
    ///
    /// `finish` maps the delivery and the result of its call to the returned item. It runs before the next delivery
    /// with the same key can start.
    #[inline]
    pub(super) fn poll_next<R, E>(
        &mut self,
        mut poll_source: impl FnMut(&mut Context<'_>) -> DeliveryPoll<T, E>,
        finish: impl FnOnce(Delivery<T>, U) -> R,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<R, E>>> {
        loop {
            ready!(self.executor.yield_point.poll_proceed(cx));
            if self.pending_retries() > 0 {
                self.restart_due();
            }
            let mut call = |delivery, retry_state| self.starter.start(delivery, retry_state);
            match self.executor.poll_finished(|_, cx| poll_source(cx), &mut call, cx)? {
                Poll::Ready(Some((Called { mut attempt, result }, queue))) => {
                    if let Some(timeout) = attempt.timeout.take() {
                        self.starter.timeouts.put(timeout);
                    }
                    let Some((result, mut delivery)) =
                        result.and_then(|result| Some((result, attempt.delivery.take()?)))
                    else {
                        drop(attempt);
                        self.executor.release_queue(queue);
                        continue;
                    };
                    match result {
                        Ok(value) => {
                            delivery.handle().on_call_success(self.starter.step_id);
                            self.on_success(&mut delivery, attempt.retry_state.take());
                            delivery
                                .set_shuffled(queue.is_none() && self.executor.dispatcher.keys.may_reorder(&delivery));
                            let finished = finish(delivery, value);
                            self.executor.release_queue(queue);
                            return Poll::Ready(Some(Ok(finished)));
                        }
                        Err(failure) => self.on_failure(delivery, attempt.retry_state.take(), *failure, queue),
                    }
                }
                Poll::Ready(None) if self.pending_retries() == 0 => return Poll::Ready(None),
                idle => {
                    // The usual cause is that the subscription is closing.
                    if idle.is_ready() && mem::take(&mut self.is_source_open) {
                        self.retries.recheck_now(Instant::now());
                    }
                    if self.pending_retries() == 0 || self.poll_due(cx).is_pending() {
                        let retry_backlog = RetryBacklog {
                            retries: self.retries.len(),
                            refused: self.refused.len(),
                            has_timed_out: self.last_failure_was_timeout,
                        };
                        ready!(self.executor.poll_progress_timeout(retry_backlog, cx));
                        self.retries.nack_all();
                        self.refused.nack_all();
                        return Poll::Ready(None);
                    }
                }
            }
        }
    }

    #[inline]
    fn pending_retries(&self) -> usize {
        self.retries.len() + self.refused.len()
    }

    /// Returns `Ready` once a failed or refused delivery may be due for another call. The step waits on this when it
    /// has nothing else to do, and then calls `restart_due`.
    fn poll_due(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let retry_at = self.retries.next_wake(self.executor.dispatcher.has_slot());
        retry_at.into_iter().chain(self.refused.next_wake()).min().map_or(Poll::Pending, |at| self.timer.poll(at, cx))
    }

    /// Records a successful call. If the call was a retry, also restores the delivery's attempt count, so that failures
    /// in this step do not count against later steps, and ends its overload backoff.
    #[inline]
    fn on_success(&mut self, delivery: &mut Delivery<T>, retry_state: Option<Box<StepRetryState>>) {
        self.retries.on_call_result(true);
        self.refused.on_success();
        let Some(retry_state) = retry_state else { return };
        if let Some(saved_attempts) = retry_state.saved_attempts {
            saved_attempts.restore(delivery);
        }
        if let Some(overload) = retry_state.overload {
            overload.on_accepted(Instant::now());
        }
    }

    /// Handles a failed call. An ordinary failure nacks the delivery. After a refusal by an overloaded sink, the
    /// delivery keeps its slot and waits for another call.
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
                let slot = self.executor.dispatcher.hold_slot(&delivery, queue);
                self.refused.add(delivery, slot, retry_state, (reason, retry_after));
            }
        }
    }

    /// Nacks the delivery of a failed call. If the delivery is to be retried in this step, it moves to the retry queue
    /// and its key stays busy. Otherwise its key queue is released.
    fn nack(
        &mut self,
        mut delivery: Delivery<T>,
        saved_attempts: Option<SavedAttempts>,
        (nack, reason): (Nack, NackReason),
        queue: BusyQueue,
    ) {
        if self.executor.input.is_ending() {
            delivery.enable_jitter();
        }
        // `handle` retries only parts in place. It is the last step, so the subscription can redeliver a whole record.
        if self.executor.input.is_ending() && !delivery.is_part() {
            drop(delivery.nack_in_place(self.starter.step_id, nack, reason, RetryLocation::Subscription));
            return self.executor.release_queue(queue);
        }
        self.last_failure_was_timeout = nack == Nack::TimedOut;
        let saved_attempts = saved_attempts.unwrap_or_else(|| SavedAttempts::save(&mut delivery));
        match delivery.nack_in_place(self.starter.step_id, nack, reason, RetryLocation::CallingStep) {
            Some((delivery, delay)) => {
                self.retries.on_call_result(false);
                self.retries.add(delivery, (saved_attempts, queue), delay);
            }
            None => self.executor.release_queue(queue),
        }
    }

    /// Restarts the calls of refused and failed deliveries whose backoff has elapsed, and releases the key queues of
    /// deliveries that were nacked instead. A failed delivery keeps waiting while no slot is free, or while the circuit
    /// breaker does not admit its retry.
    fn restart_due(&mut self) {
        let now = Instant::now();
        let mut call = |delivery, retry_state| self.starter.start(delivery, retry_state);
        self.refused.restart_due(&mut self.executor, &mut call);
        while let Some((due, (saved_attempts, queue))) = self.retries.pop(self.executor.dispatcher.has_slot(), now) {
            let retry_state = StepRetryState { saved_attempts: Some(saved_attempts), overload: None };
            match due {
                Some(delivery) => {
                    let start = StartKind::Retry(Box::new(retry_state), queue);
                    self.executor.dispatcher.start_or_queue(delivery, start, &mut call);
                }
                None => self.executor.release_queue(queue),
            }
        }
    }
}

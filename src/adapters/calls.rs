//! Calls a function of the user's for each delivery, and retries the calls that fail (A14). [`Calls`] runs them in a
//! [`KeyedWork`], asks [`handler_error`] what a failure means, and keeps the delivery in its [`retry_queue`].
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
mod long_polls;
pub(crate) mod map_retrying;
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
    call_timeout::{CallTimeout, SpareTimeouts},
    handler_error::{FunctionError, Meaning, meaning_of},
    refused_items::RefusedItems,
    retry_queue::{Due, Retry, RetryQueue, is_void},
};
use super::concurrent::{KeptItems, KeyedWork, key_order::QueueBy, waiting::BusyQueue};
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
struct Attempt<T> {
    delivery: Option<Delivery<T>>,
    /// None in the first call.
    earlier: Option<Box<StepRetryState>>,
    timeout: Option<Box<CallTimeout>>,
}

impl<T> Drop for Attempt<T> {
    #[inline]
    fn drop(&mut self) {
        if let Some(delivery) = self.delivery.take() {
            delivery.nack_unseen();
        }
    }
}

/// What follows from a failed call, and why.
type Failure = Box<(Meaning, NackReason)>;

/// The end of one call.
#[expect(missing_debug_implementations, reason = "no user gets one")]
pub struct Called<T, U> {
    attempt: Attempt<T>,
    /// None if the call was left out.
    result: Option<Result<(U, StepCall), Failure>>,
}

impl<T, U> Called<T, U> {
    /// The end of a call that was dropped, which has nacked its delivery.
    fn cancelled() -> Self {
        Self { attempt: Attempt { delivery: None, earlier: None, timeout: None }, result: None }
    }
}

fn call<T, U, X: FunctionError<Kind>, Kind>(
    f: impl AsyncFnOnce(&Delivery<T>) -> Result<U, X>,
    delivery: Delivery<T>,
    earlier: Option<Box<StepRetryState>>,
    step: StepId,
    timeout: Option<Box<CallTimeout>>,
) -> impl Future<Output = Called<T, U>> {
    let was_running = delivery.handle().is_running();
    let mut attempt = Attempt { delivery: Some(delivery), earlier, timeout };
    async move {
        let Some(delivery) = &attempt.delivery else { return Called { attempt, result: None } };
        // The parts of a record may have waited in `split_each` for long.
        if !admit_start(delivery.handle(), StartPhase::FirstPoll { was_running })
            || delivery.is_part() && is_void(delivery)
        {
            return Called { attempt, result: None };
        }
        let call = delivery.handle().start_call(step);
        // No reference to the delivery is kept across the await: the future would be `Send` only if `T` is `Sync`.
        let answer = 'called: {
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
        let result = match answer {
            Ok(Ok(Ok(value))) => Some(Ok((value, call))),
            Ok(Ok(Err(error))) => attempt.delivery.as_ref().map(|delivery| {
                let has_dead_letters = delivery.handle().settings().retries.has_dead_letters();
                Err(Box::new(meaning_of(&*error.into_error(), has_dead_letters)))
            }),
            Ok(Err(panic)) => attempt.delivery.as_ref().map(|delivery| Err(Box::new(panicked(delivery, panic)))),
            Err(limit) => Some(Err(Box::new(too_slow(limit)))),
        };
        Called { attempt, result }
    }
}

fn panicked<T>(delivery: &Delivery<T>, panic: PanicPayload) -> (Meaning, NackReason) {
    (Meaning::Nack(Nack::Panicked), panic_reason(delivery, None, panic))
}

pub(super) fn too_slow(limit: Duration) -> (Meaning, NackReason) {
    let reason =
        NackReason::from_message(format_args!("the call took more than {limit:?}: raise timeout(), or make it faster"));
    (Meaning::Nack(Nack::TimedOut), reason)
}

/// [`call`], whose future has no name.
type Call<T, F, Fut> = fn(F, Delivery<T>, Option<Box<StepRetryState>>, StepId, Option<Box<CallTimeout>>) -> Fut;

/// Makes the calls of one step.
struct Caller<T, F, Fut> {
    f: F,
    call: Call<T, F, Fut>,
    timeouts: SpareTimeouts,
    /// Set by `parallel()`.
    spawner: Option<CallSpawner<Fut>>,
    id: StepId,
}

impl<T, F: Clone, Fut> Caller<T, F, Fut> {
    #[inline]
    fn start(
        &mut self,
        delivery: Delivery<T>,
        earlier: Option<Box<StepRetryState>>,
        limit: Option<Duration>,
    ) -> RunningCall<Fut> {
        let mut timeout = self.timeouts.take(limit);
        let Some(spawner) = &mut self.spawner else {
            return RunningCall::Inline((self.call)(self.f.clone(), delivery, earlier, self.id, timeout));
        };
        let shard = delivery.handle().clone();
        let queued = timeout.as_mut().map(|timeout| Arc::clone(timeout.queued.get_or_insert_default()));
        spawner.spawn((self.call)(self.f.clone(), delivery, earlier, self.id, timeout), shard, queued)
    }
}

/// The running calls of one step, and its retries. Drop it before its source.
pub(super) struct Calls<T, F, Fut> {
    pub(super) work: KeyedWork<T, RunningCall<Fut>>,
    retries: RetryQueue<T>,
    refused: RefusedItems<T>,
    caller: Caller<T, F, Fut>,
    /// The last failure was a timeout.
    has_timed_out: bool,
}

pub(super) fn calls<T, U, X, Kind, F>(
    length: Option<usize>,
    n: usize,
    f: F,
    role: StepRole,
) -> Calls<T, F, impl Future<Output = Called<T, U>> + use<T, U, X, Kind, F>>
where
    F: AsyncFnOnce(&Delivery<T>) -> Result<U, X>,
    X: FunctionError<Kind>,
{
    // A single slot keeps the order of a resequencer, although deliveries wait here while one of them fails.
    let queue_by = if role == StepRole::Handle && n <= 1 { QueueBy::ResequencedShard } else { QueueBy::Nothing };
    let work = KeyedWork::new(length, role, queue_by, n);
    Calls {
        work,
        retries: RetryQueue::new(),
        refused: RefusedItems::new(),
        caller: Caller { f, call, timeouts: SpareTimeouts::default(), spawner: None, id: StepId::unique() },
        has_timed_out: false,
    }
}

impl<T, U, F: Clone, Fut: Future<Output = Called<T, U>>> Calls<T, F, Fut> {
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
            if self.kept() > 0 {
                self.restart_due();
            }
            let limit = self.work.input.drain_policy.call_timeout;
            let mut call = |delivery, earlier| self.caller.start(delivery, earlier, limit);
            match self.work.poll_finished(|_, cx| poll_source(cx), &mut call, cx)? {
                Poll::Ready(Some((Called { mut attempt, result }, queue))) => {
                    if let Some(timeout) = attempt.timeout.take() {
                        self.caller.timeouts.put(timeout);
                    }
                    let Some((result, mut delivery)) =
                        result.and_then(|result| Some((result, attempt.delivery.take()?)))
                    else {
                        drop(attempt);
                        self.work.release(queue);
                        continue;
                    };
                    match result {
                        Ok((value, call)) => {
                            delivery.handle().on_call_success(call);
                            self.succeeded(&mut delivery, attempt.earlier.take());
                            let finished = finish(delivery, value);
                            self.work.release(queue);
                            return Poll::Ready(Some(Ok(finished)));
                        }
                        Err(failure) => self.failed(delivery, attempt.earlier.take(), *failure, queue),
                    }
                }
                Poll::Ready(None) if self.kept() == 0 => return Poll::Ready(None),
                idle => {
                    if idle.is_ready() {
                        self.retries.source_ended();
                    }
                    if self.kept() == 0 || self.poll_due(cx).is_pending() {
                        let kept = KeptItems {
                            retries: self.retries.len(),
                            refused: self.refused.len(),
                            has_timed_out: self.has_timed_out,
                        };
                        ready!(self.work.poll_standstill(kept, cx));
                        self.retries.give_back();
                        self.refused.give_back();
                        return Poll::Ready(None);
                    }
                }
            }
        }
    }

    /// How many deliveries wait for another call.
    #[inline]
    fn kept(&self) -> usize {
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
    fn succeeded(&mut self, delivery: &mut Delivery<T>, earlier: Option<Box<StepRetryState>>) {
        self.retries.succeeded();
        self.refused.succeeded();
        let Some(earlier) = earlier else { return };
        if let Some(before) = earlier.saved_attempts {
            before.restore(delivery);
        }
        if let Some(overload) = earlier.overload {
            overload.on_accepted(Instant::now());
        }
    }

    fn failed(
        &mut self,
        delivery: Delivery<T>,
        earlier: Option<Box<StepRetryState>>,
        (meaning, reason): (Meaning, NackReason),
        queue: BusyQueue,
    ) {
        let earlier = earlier.map_or_else(StepRetryState::default, |earlier| *earlier);
        match meaning {
            Meaning::Nack(nack) => self.nack(delivery, earlier.saved_attempts, (nack, reason), queue),
            Meaning::Overloaded(retry_after) => {
                let slot = self.work.hold_slot(&delivery, queue);
                self.refused.add(delivery, slot, earlier, (reason, retry_after));
            }
        }
    }

    fn nack(
        &mut self,
        mut delivery: Delivery<T>,
        before: Option<SavedAttempts>,
        (mut nack, reason): (Nack, NackReason),
        queue: BusyQueue,
    ) {
        if self.work.input.role == StepRole::Handle {
            delivery.enable_jitter();
        }
        // `handle` retries only parts in place. No step follows it, so a whole record can be redelivered.
        if self.work.input.role == StepRole::Handle && !delivery.is_part() {
            drop(delivery.nack_in_place(self.caller.id, nack, reason, RetryLocation::Stream));
            return self.work.release(queue);
        }
        self.has_timed_out = nack == Nack::TimedOut;
        // The end of the input may be a request to stop, which must not turn the records of an outage into dead
        // letters. They are finished if the outage ends within the drain, and otherwise left to the next start.
        if matches!(nack, Nack::Retry(_) | Nack::TimedOut) && self.work.input.is_stopping_in_outage() {
            nack = Nack::Unavailable;
        }
        let before = before.unwrap_or_else(|| SavedAttempts::save(&mut delivery));
        match delivery.nack_in_place(self.caller.id, nack, reason, RetryLocation::Step) {
            Some((delivery, pause)) => self.retries.add(Retry::new(delivery, before, queue), pause),
            None => self.work.release(queue),
        }
    }

    fn restart_due(&mut self) {
        let now = Instant::now();
        let limit = self.work.input.drain_policy.call_timeout;
        let mut call = |delivery, earlier| self.caller.start(delivery, earlier, limit);
        self.refused.end_pauses(&mut self.work, &mut call);
        while let Some(due) = self.retries.next(self.work.has_slot(), now) {
            match due {
                Due::Again(delivery, before, queue) => {
                    let earlier = StepRetryState { saved_attempts: Some(before), overload: None };
                    self.work.retry(delivery, earlier, queue, &mut call);
                }
                Due::GivenBack(queue) => self.work.release(queue),
            }
        }
    }
}

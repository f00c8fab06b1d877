//! Call timeouts whose timers are reused from one call of a step to the next.
//!
//! `tokio::time::timeout` locks the runtime's timers twice per call, to insert a timer and to remove it. All calls of a
//! step have the same limit, so the next call only has to move an earlier call's timer to a later deadline.

use std::{
    pin::{Pin, pin},
    sync::{Arc, Mutex},
    task::{Context, Poll},
};

use tokio::{
    task::coop::{has_budget_remaining, unconstrained},
    time::{Duration, Instant},
};

use crate::util::{mutex::lock, timer::Timer};

/// A pool of the timeouts that no running call uses. A step never has more timeouts than slots.
#[derive(Debug, Default)]
#[expect(clippy::vec_box, reason = "the box keeps the future of a call small, and is reused")]
pub(super) struct CallTimeoutPool(Vec<Box<CallTimeout>>);

impl CallTimeoutPool {
    /// Returns a timeout of `limit` for the next call, from the pool if possible. Returns `None` if the step has no
    /// limit.
    #[inline]
    pub(super) fn take(&mut self, limit: Option<Duration>) -> Option<Box<CallTimeout>> {
        let limit = limit?;
        let mut timeout = self.0.pop().unwrap_or_default();
        timeout.limit = limit;
        Some(timeout)
    }

    /// Returns the timeout of a finished call to the pool. Its timer keeps running but wakes nothing, because the
    /// call's future is gone.
    #[inline]
    pub(super) fn put(&mut self, timeout: Box<CallTimeout>) {
        self.0.push(timeout);
    }
}

/// The time that a parallel call has spent waiting for a thread, which does not count towards its timeout (B14).
pub(super) type QueueTime = Arc<Mutex<Duration>>;

/// A reusable timeout, which limits one call at a time.
#[derive(Debug, Default)]
pub(in crate::adapters) struct CallTimeout {
    limit: Duration,
    /// `None` if adding `limit` to the current time would overflow.
    deadline: Option<Instant>,
    timer: Timer,
    pub(super) queue_time: Option<QueueTime>,
}

impl CallTimeout {
    /// Creates a timeout for a call that starts now.
    pub(in crate::adapters) fn started(limit: Duration) -> Self {
        let mut timeout = Self { limit, ..Self::default() };
        timeout.start();
        timeout
    }

    /// Restarts the timeout for a call that starts now.
    pub(super) fn start(&mut self) {
        self.deadline = Instant::now().checked_add(self.limit);
        if let Some(queue_time) = &self.queue_time {
            *lock(queue_time) = Duration::ZERO;
        }
    }

    /// Polls the call first and then the timer, as `tokio::time::timeout` does. On a timeout, returns the exceeded
    /// limit as the error.
    #[inline]
    pub(in crate::adapters) fn poll<F: Future>(
        &mut self,
        call: Pin<&mut F>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<F::Output, Duration>> {
        let had_budget = has_budget_remaining();
        match call.poll(cx) {
            Poll::Ready(output) => Poll::Ready(Ok(output)),
            Poll::Pending => self.poll_deadline(had_budget, cx).map(|()| Err(self.limit)),
        }
    }

    /// Returns `Ready` once the deadline of the user function's call has passed. The time that a parallel call waited
    /// for a thread extends the deadline. `had_budget` says whether the task had any of tokio's coop budget left before
    /// the call was polled.
    fn poll_deadline(&mut self, had_budget: bool, cx: &mut Context<'_>) -> Poll<()> {
        let Some(mut deadline) = self.deadline else { return Poll::Pending };
        if let Some(queue_time) = &self.queue_time {
            deadline = deadline.checked_add(*lock(queue_time)).unwrap_or(deadline);
        }
        let sleep = self.timer.set(deadline);
        // A call that exhausts the task's coop budget in every poll must still time out, so poll the timer
        // unconstrained. But a call that had no budget to begin with could not pick up its result, so then the timer
        // has to yield as well.
        if had_budget && !has_budget_remaining() { pin!(unconstrained(sleep)).poll(cx) } else { sleep.poll(cx) }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, poll_fn};

    use tokio::{task::coop::consume_budget, time::sleep};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    async fn run(
        spare: &mut CallTimeoutPool,
        limit: Duration,
        call: impl Future<Output = ()> + Send,
    ) -> Result<(), Duration> {
        let mut timeout = spare.take(Some(limit)).unwrap();
        let mut call = pin!(call);
        timeout.start();
        let result = poll_fn(|cx| timeout.poll(call.as_mut(), cx)).await;
        spare.put(timeout);
        result
    }

    // A14
    #[tokio::test(start_paused = true)]
    async fn each_call_gets_its_whole_limit_whatever_its_timer_did_before() {
        let mut spare = CallTimeoutPool::default();
        // The pause before the call, its limit and its length, in seconds.
        let calls = [(0, 5, 4), (0, 5, 4), (0, 5, 9), (0, 5, 4), (60, 5, 5), (0, 50, 1), (0, 2, 3), (0, 0, 1)];
        for (pause, limit, length) in calls {
            sleep(pause * SECOND).await;
            let began = Instant::now();
            let result = run(&mut spare, limit * SECOND, sleep(length * SECOND)).await;
            assert_eq!(result.err(), (length > limit).then_some(limit * SECOND));
            assert_eq!(began.elapsed(), limit.min(length) * SECOND);
        }
        assert_eq!(run(&mut spare, Duration::MAX, sleep(SECOND)).await, Ok(()));
        assert_eq!(spare.0.len(), 1);
    }

    // A14
    #[tokio::test(start_paused = true)]
    async fn a_late_call_times_out_only_in_a_poll_for_which_it_had_budget() {
        let mut timeout = CallTimeoutPool::default().take(Some(SECOND)).unwrap();
        timeout.start();
        sleep(2 * SECOND).await;
        let mut greedy = pin!(async {
            loop {
                consume_budget().await;
            }
        });
        let check = |cx: &mut Context<'_>| {
            assert!(timeout.poll(greedy.as_mut(), cx).is_ready(), "the call has used up the budget");
            assert!(timeout.poll(pin!(pending::<()>()), cx).is_pending(), "the call had no budget");
            Poll::Ready(())
        };
        poll_fn(check).await;
    }
}

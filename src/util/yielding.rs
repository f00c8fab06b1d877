//! Makes a loop that always has work yield, so that other futures in its task and other tasks can run (B12).

use std::{
    pin::pin,
    task::{Context, Poll},
};

use tokio::{
    runtime::{Handle, RuntimeFlavor},
    task::{self, yield_now},
    time::{Duration, Instant},
};

use super::starvation::StarvationWatch;

/// The maximum time that a subscription, or a single poll of a step, keeps working without returning `Pending`.
pub(crate) const MAX_BUSY_TIME: Duration = Duration::from_millis(10);

/// Schedules the task to be woken after its worker thread has processed timers and sockets. After a plain wake, tokio
/// would first poll the task up to 61 more times.
pub(crate) fn wake_after_others(cx: &mut Context<'_>) {
    _ = pin!(yield_now()).poll(cx);
}

/// Lets the other futures of a combinator go first, if the caller is in `block_on` of a multi-threaded runtime, like
/// the body of `main`. A task that is woken from there starts on another thread immediately. Anywhere else, it starts
/// only once the caller is pending.
pub(crate) async fn yield_outside_of_tasks() {
    let is_multi_threaded = || Handle::try_current().is_ok_and(|it| it.runtime_flavor() == RuntimeFlavor::MultiThread);
    if task::try_id().is_none() && is_multi_threaded() {
        yield_now().await;
    }
}

/// Makes a busy loop return `Pending` periodically.
///
/// Each step needs a separate `YieldPoint`, because it continues to process the items that it holds while its source is
/// pending.
#[derive(Debug)]
pub(crate) struct YieldPoint {
    /// The number of loop iterations since the loop last returned `Pending`.
    rounds: u32,
    rule: YieldRule,
}

#[derive(Debug)]
enum YieldRule {
    /// Yield once the loop has run for `MAX_BUSY_TIME`. `due_at` is set when the clock is first read.
    WithinPoll { due_at: Option<Instant> },
    /// Yield only if the whole task, including the stream's consumer, has not yielded for a long time.
    BetweenItems(StarvationWatch),
}

impl YieldPoint {
    /// Creates a yield point for a loop that runs within a single poll. It yields after [`MAX_BUSY_TIME`].
    #[inline]
    pub(crate) fn within_poll() -> Self {
        Self { rounds: 0, rule: YieldRule::WithinPoll { due_at: None } }
    }

    /// Creates a yield point for a stream that returns an item in each iteration. It yields only if the stream's
    /// consumer does not yield either.
    #[inline]
    pub(crate) fn between_items() -> Self {
        Self { rounds: 0, rule: YieldRule::BetweenItems(StarvationWatch::default()) }
    }

    /// Counts one loop iteration, and returns `Pending` if the loop should yield. In that case it also schedules a
    /// wakeup for the task. Call this in every iteration.
    #[inline]
    pub(crate) fn poll_proceed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.rounds = self.rounds.wrapping_add(1);
        // Reading the clock costs as much as a short iteration. Read it often only in the first iterations, in case
        // they are slow.
        if matches!(self.rounds, 2 | 4 | 8) || self.rounds.is_multiple_of(32) {
            self.poll_clock(cx)
        } else {
            Poll::Ready(())
        }
    }

    /// Resets the iteration count and the timing. Call this when the loop returns `Pending` because it has no work.
    #[inline]
    pub(crate) fn reset(&mut self) {
        *self = match self.rule {
            YieldRule::WithinPoll { .. } => Self::within_poll(),
            YieldRule::BetweenItems(_) => Self::between_items(),
        };
    }

    #[cold]
    fn poll_clock(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let now = Instant::now();
        let is_due = match &mut self.rule {
            YieldRule::WithinPoll { due_at } => now > *due_at.get_or_insert_with(|| now + MAX_BUSY_TIME),
            YieldRule::BetweenItems(watch) => watch.is_starving(now),
        };
        if !is_due {
            return Poll::Ready(());
        }
        self.reset();
        wake_after_others(cx);
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use tokio::time::advance;

    use super::*;

    // B12
    #[tokio::test(start_paused = true)]
    async fn a_loop_yields_after_fewer_rounds_the_longer_they_take() {
        for (micros, expected) in [(100, 128), (2_000, 8), (100_000, 4)] {
            let mut point = YieldPoint::within_poll();
            let mut rounds = 1;
            while point.poll_proceed(&mut Context::from_waker(Waker::noop())).is_ready() {
                advance(Duration::from_micros(micros)).await;
                rounds += 1;
            }
            assert_eq!(rounds, expected, "rounds of {micros} µs");
        }
    }
}

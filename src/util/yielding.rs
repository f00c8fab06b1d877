//! How a loop that always has work lets the other futures of its task, and other tasks, run (B12).

use std::{
    pin::pin,
    task::{Context, Poll},
};

use tokio::{
    task::yield_now,
    time::{Duration, Instant},
};

use super::starvation::StarvationWatch;

/// The longest time for which a subscription, or one poll of a step, works without being pending.
pub(crate) const MAX_BUSY_TIME: Duration = Duration::from_millis(10);

/// Wakes the task once its thread has served timers and sockets. After a plain wake, tokio would first poll the task
/// up to 61 more times.
pub(crate) fn wake_after_others(cx: &mut Context<'_>) {
    _ = pin!(yield_now()).poll(cx);
}

/// Makes a busy loop pending now and then. A step needs its own, because it goes on with the items that it holds while
/// its source is pending.
#[derive(Debug)]
pub(crate) struct YieldPoint {
    /// The rounds of the loop since it was last pending.
    rounds: u32,
    rule: YieldRule,
}

#[derive(Debug)]
enum YieldRule {
    WithinPoll { due_at: Option<Instant> },
    BetweenItems(StarvationWatch),
}

impl YieldPoint {
    /// For a loop that runs within one poll. It is pending after [`MAX_BUSY_TIME`].
    #[inline]
    pub(crate) fn within_poll() -> Self {
        Self { rounds: 0, rule: YieldRule::WithinPoll { due_at: None } }
    }

    /// For a stream that returns an item in each round. It is pending only if its consumer does not yield either.
    #[inline]
    pub(crate) fn between_items() -> Self {
        Self { rounds: 0, rule: YieldRule::BetweenItems(StarvationWatch::default()) }
    }

    /// Call this in each round of the loop. If it is pending, it wakes the task.
    #[inline]
    pub(crate) fn poll_proceed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.rounds = self.rounds.wrapping_add(1);
        // The clock costs as much as a short round, so only the first rounds, which may be long, read it often.
        if matches!(self.rounds, 2 | 4 | 8) || self.rounds.is_multiple_of(32) {
            self.poll_clock(cx)
        } else {
            Poll::Ready(())
        }
    }

    /// Notes that the loop is pending because it has nothing to do.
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

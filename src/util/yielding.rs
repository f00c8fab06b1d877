//! How a loop that always has work lets the other futures of its task, and other tasks, run (B12).

use std::{
    pin::pin,
    task::{Context, Poll},
};

use tokio::{
    task::yield_now,
    time::{Duration, Instant},
};

/// The longest time for which a subscription or a step works without being pending.
pub(crate) const LONGEST_BUSY: Duration = Duration::from_millis(10);

/// Wakes the task once its thread has served timers and sockets. After a plain wake, tokio would first poll the task
/// up to 61 more times.
pub(crate) fn wake_after_others(cx: &mut Context<'_>) {
    _ = pin!(yield_now()).poll(cx);
}

/// Makes a loop pending once it has been busy for [`LONGEST_BUSY`]. A step needs its own, because it goes on with the
/// items that it holds while its source is pending.
#[derive(Debug, Default)]
pub(crate) struct YieldPoint {
    /// The rounds of the loop since it was last pending.
    rounds: u32,
    due_at: Option<Instant>,
}

impl YieldPoint {
    /// Call this in each round of the loop. If it is pending, it wakes the task.
    #[inline]
    pub(crate) fn poll_proceed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.rounds = self.rounds.wrapping_add(1);
        // The clock costs as much as a short round, so only the first rounds, which may be long, read it often.
        if self.rounds <= 4 || self.rounds.is_multiple_of(32) { self.poll_clock(cx) } else { Poll::Ready(()) }
    }

    /// Notes that the loop is pending because it has nothing to do.
    #[inline]
    pub(crate) fn note_idle(&mut self) {
        *self = Self::default();
    }

    #[cold]
    fn poll_clock(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.rounds.is_multiple_of(2) {
            return Poll::Ready(());
        }
        let now = Instant::now();
        if now <= *self.due_at.get_or_insert_with(|| now + LONGEST_BUSY) {
            return Poll::Ready(());
        }
        self.note_idle();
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
        for (micros, expected) in [(100, 128), (2_000, 32), (100_000, 4)] {
            let mut point = YieldPoint::default();
            let mut rounds = 1;
            while point.poll_proceed(&mut Context::from_waker(Waker::noop())).is_ready() {
                advance(Duration::from_micros(micros)).await;
                rounds += 1;
            }
            assert_eq!(rounds, expected, "rounds of {micros} µs");
        }
    }
}

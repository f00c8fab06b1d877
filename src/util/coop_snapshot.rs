//! Detects whether the current task has yielded or completed a tokio operation since a snapshot was taken.
//!
//! This uses tokio's cooperative scheduling budget. The budget is only refilled when the task is polled again, and each
//! tokio operation that completes consumes part of it.

use std::task::{Context, Poll, Waker};

use tokio::task::coop::{RestoreOnPending, has_budget_remaining, poll_proceed};

/// The limit at which counting the budget stops, because the budget may be unlimited. Tokio gives a task 128 units.
const MAX_COUNTED_BUDGET: u32 = 256;

/// A snapshot of the current task's remaining cooperative budget.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CoopSnapshot(u32);

impl CoopSnapshot {
    /// Takes a snapshot of the current task's budget. Returns `None` if the budget is unlimited, because the snapshot
    /// would then stay current forever.
    ///
    /// This consumes an eighth of the budget, so that a refill is detectable even after the next poll has completed a
    /// few operations.
    pub(crate) fn try_capture() -> Option<Self> {
        let budget = remaining_budget();
        (budget < MAX_COUNTED_BUDGET).then(|| Self(budget - spend_budget(budget / 8)))
    }

    /// Returns whether the budget is unchanged since the snapshot, which indicates that the task has neither yielded
    /// nor completed a tokio operation.
    pub(crate) fn is_current(self) -> bool {
        remaining_budget() == self.0
    }
}

/// Returns the task's remaining cooperative budget, up to [`MAX_COUNTED_BUDGET`], and leaves the budget unchanged.
///
/// The budget is counted by consuming it. Dropping the guard for the first unit then restores the original budget.
fn remaining_budget() -> u32 {
    let Some(_restores) = take_unit() else { return 0 };
    1 + spend_budget(MAX_COUNTED_BUDGET - 1)
}

/// Consumes up to `max_units` of the task's tokio cooperative budget, and returns the number of units consumed. Tokio
/// does not expose the remaining budget, so this is how it is counted. It also lowers the budget for a snapshot, so
/// that the refill after a yield is detectable.
fn spend_budget(max_units: u32) -> u32 {
    let mut spent = 0;
    while spent < max_units
        && let Some(unit) = take_unit()
    {
        unit.made_progress();
        spent += 1;
    }
    spent
}

/// Takes one unit of the task's cooperative budget, or returns `None` if the budget is exhausted. Dropping the returned
/// guard restores the budget, unless `made_progress` was called on it.
fn take_unit() -> Option<RestoreOnPending> {
    // Check first, because `poll_proceed` would queue a wakeup in the scheduler if the budget is exhausted.
    if !has_budget_remaining() {
        return None;
    }
    match poll_proceed(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(unit) => Some(unit),
        Poll::Pending => None,
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::{coop, yield_now};

    use super::*;

    #[tokio::test]
    async fn a_mark_is_current_until_an_operation_or_a_yield() {
        let mark = CoopSnapshot::try_capture().unwrap();
        assert!(mark.is_current());
        coop::consume_budget().await;
        assert!(!mark.is_current());
        yield_now().await;
        coop::consume_budget().await;
        assert!(!mark.is_current());
    }

    #[tokio::test]
    async fn marks_never_exhaust_the_budget() {
        for _ in 0..1_000 {
            CoopSnapshot::try_capture().unwrap();
        }
        assert!(has_budget_remaining());
    }

    #[test]
    fn without_a_budget_there_is_no_mark() {
        assert!(CoopSnapshot::try_capture().is_none());
    }
}

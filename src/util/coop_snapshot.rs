//! Tells whether the current task has yielded, or has done anything, since an earlier moment.
//!
//! Tokio's cooperative budget shows that: only a new poll of the task refills it, and each operation of tokio that
//! completes spends some.

use std::task::{Context, Poll, Waker};

use tokio::task::coop::{RestoreOnPending, has_budget_remaining, poll_proceed};

/// Where counting stops, because the budget may be unlimited. Tokio gives a task 128 units.
const MAX_COUNTED_BUDGET: u32 = 256;

/// The budget that the task had left at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CoopSnapshot(u32);

impl CoopSnapshot {
    /// Spends an eighth of the budget, so that a refill shows even after a few operations of the next poll.
    pub(crate) fn capture() -> Self {
        Self::try_capture().unwrap_or(Self(MAX_COUNTED_BUDGET))
    }

    /// Like [`set`](Self::capture). None in a task without a budget, where a mark would stay current for ever.
    pub(crate) fn try_capture() -> Option<Self> {
        let budget = remaining_budget();
        (budget < MAX_COUNTED_BUDGET).then(|| Self(budget - spend_budget(budget / 8)))
    }

    /// Whether the task shows no yield and no operation since the mark.
    pub(crate) fn is_current(self) -> bool {
        remaining_budget() == self.0
    }
}

/// Counts the budget by spending it. Dropping the first unit restores the budget to what it was before.
fn remaining_budget() -> u32 {
    let Some(_restores) = take_unit() else { return 0 };
    1 + spend_budget(MAX_COUNTED_BUDGET - 1)
}

/// Spends up to so many units, and returns their number.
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

fn take_unit() -> Option<RestoreOnPending> {
    // A refused request would queue a wake in the scheduler.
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

    // A2
    #[tokio::test]
    async fn a_mark_is_current_until_an_operation_or_a_yield() {
        let mark = CoopSnapshot::capture();
        assert!(mark.is_current());
        coop::consume_budget().await;
        assert!(!mark.is_current());
        yield_now().await;
        coop::consume_budget().await;
        assert!(!mark.is_current());
    }

    // A2
    #[tokio::test]
    async fn marks_never_exhaust_the_budget() {
        for _ in 0..1_000 {
            CoopSnapshot::capture();
        }
        assert!(has_budget_remaining());
    }

    // A2
    #[test]
    fn without_a_budget_a_mark_stays_current() {
        let mark = CoopSnapshot::capture();
        assert!(mark.is_current());
    }
}
